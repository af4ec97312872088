//! Turns untrusted WGSL text into a naga [`Module`] that is safe to run. [`prepare`] parses,
//! validates and rewrites it. That happens in a worker process, since parsers can crash; only the
//! cheap [`check_nesting`] also runs in the main process. A `Refusal` is the error that says why a
//! shader may not run.
//!
//! Every rewritten shader gets one extra binding, the *control buffer*, through which the host
//! passes a budget of *steps* (loop iterations) and reads back error flags.
//!
//! A *portable* shader must give identical results on every device. It gets additional static
//! checks (`portable`), and detects its own data races while it runs (`races`).
//!
//! Invariant: a [`PreparedShader`] terminates, and accesses no memory outside of its buffers.

mod barriers;
mod branches;
mod cost;
mod describe;
mod exits;
mod miscompiled;
mod nesting;
mod operands;
mod portable;
mod races;
mod rewrite;
mod source;
mod stores;
#[cfg(test)]
mod tests;
mod tiles;
mod zeros;

use naga::{AddressSpace, ArraySize, Module, StorageAccess, TypeInner};

pub(super) use self::branches::check_branches;
pub(super) use self::describe::describe;
pub(super) use self::nesting::check_nesting;
pub(super) use self::races::RaceDetector;
pub(super) use self::source::Features;
use self::source::{Source, parse, validate};
pub(super) use self::tiles::run_in_tiles;
use super::limits;
use crate::error::Refusal;

/// A shader that passed all checks and was rewritten.
pub(super) struct PreparedShader {
    /// The rewritten shader.
    pub(super) module: Module,
    /// The variables that buffers are bound to.
    pub(super) resources: Vec<Resource>,
    /// The compute entry points with their workgroup sizes.
    pub(super) entries: Vec<(String, [u32; 3])>,
    /// The variables that the shader checks for data races. `None` if it need not be portable, or
    /// writes no shared memory.
    pub(super) race_detector: Option<RaceDetector>,
}

/// A variable that a buffer is bound to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Resource {
    pub(super) name: String,
    /// The line of its declaration.
    pub(super) line: u32,
    pub(super) group: u32,
    pub(super) binding: u32,
    pub(super) access: Access,
    /// The minimum size of its buffer. A runtime-sized array needs one element.
    pub(super) bytes: u64,
}

impl std::fmt::Display for Resource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "`{}` in line {}", truncate_for_error(&self.name), self.line)
    }
}

/// What a shader does with a buffer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    Uniform,
    Read,
    ReadWrite,
}

/// The bind group of the control buffer. Its binding is 0.
pub(super) const CONTROL_GROUP: u32 = limits::MAX_BIND_GROUPS;
/// The binding of the tile buffer in that group; see `tiles`.
pub(super) const TILE_BINDING: u32 = 1;
/// The length of the control buffer's header in 32-bit words. The race detector's *shadow memory*
/// follows it, which records the last access to each scalar of the checked buffers.
pub(super) const CONTROL_HEADER_WORDS: usize = 12;

/// Indices of the words in the control buffer's header. `races.wgsl` declares the same layout.
pub(super) mod control_word {
    /// Input: the steps that each invocation may take.
    pub(crate) const MAX_STEPS: u32 = 0;
    /// Output: nonzero if an invocation needed more steps.
    pub(crate) const OUT_OF_STEPS: u32 = 1;
    /// Output: nonzero if a race was detected. The value identifies the variable.
    pub(crate) const RACE_CODE: u32 = 2;
    /// Input: the first of eight offsets, at which the shadow memory of each buffer begins.
    pub(crate) const SHADOW_OFFSETS: u32 = 4;
}

const USE_DEVICE_CLASS: &str = "give it the class `device`, as with `--class device`";

/// Checks and rewrites a shader. `features` are those of the device, and `portable` says
/// whether results must be equal on every device. Needs a stack of `limits::PARSER_STACK_BYTES`.
pub(super) fn prepare(
    text: &str,
    features: Features,
    portable: bool,
) -> Result<PreparedShader, Refusal> {
    let source = Source::read(text, features)?;
    let resources = resources(&source)?;
    let Source { text, mut module, info } = source;
    // Limits the inlined code size and the memory use, and returns the entry points.
    let entries = cost::check(&module, &info)?;
    // All invocations of a workgroup must reach each barrier together.
    barriers::check(&module)?;
    if portable {
        portable::check(&module, &info, &text).map_err(|why| {
            Refusal::ClassNotProven(format!(
                "this shader is not portable: {why}; {USE_DEVICE_CLASS}"
            ))
        })?;
        // The race detector's runtime is WGSL source that is prepended to the text, so the text is
        // parsed again. The runtime declares the control buffer.
        if let Some(new_text) = races::prepend_runtime(&text, &module, &info)? {
            let mut new_module = parse(&new_text)?;
            new_module.entry_points.retain(|entry| entry.name != races::KEEPING_ENTRY);
            let new_info = validate(&new_module, &new_text, features)?;
            let (control, race_detector) =
                (races::control_buffer(&new_module), RaceDetector::new(&new_module, &new_info));
            let steps_left = rewrite::rewrite(&mut new_module, &new_info, control)?;
            // `new_info` predates the rewriting, but only its use of global variables is read,
            // which has not changed.
            races::instrument_module(&mut new_module, &new_info, &race_detector)?;
            exits::hide(&mut new_module, steps_left);
            return Ok(PreparedShader {
                module: new_module,
                resources,
                entries,
                race_detector: Some(race_detector),
            });
        }
    }
    // `None`: there is no control buffer yet, so `rewrite` declares one.
    let steps_left = rewrite::rewrite(&mut module, &info, None)?;
    // In a device class it could change the rounding of floats, which older nodes share.
    if portable {
        exits::hide(&mut module, steps_left);
    }
    Ok(PreparedShader { module, resources, entries, race_detector: None })
}

/// The variables of a shader that buffers are bound to.
fn resources(source: &Source) -> Result<Vec<Resource>, Refusal> {
    let module = &source.module;
    let mut layouter = naga::proc::Layouter::default();
    layouter
        .update(module.to_ctx())
        .map_err(|error| Refusal::Shader(truncate_for_error(&error.to_string())))?;
    let mut resources = Vec::new();
    for (handle, variable) in module.global_variables.iter() {
        let Some(location) = variable.binding else { continue };
        let name = || {
            variable
                .name
                .clone()
                .unwrap_or_else(|| format!("{}.{}", location.group, location.binding))
        };
        let line = source.line(module.global_variables.get_span(handle));
        let refuse =
            |why: &str| Refusal::Binding { name: name(), why: format!("{why} (line {line})") };
        let access = match variable.space {
            AddressSpace::Uniform => Access::Uniform,
            AddressSpace::Storage { access } if access == StorageAccess::LOAD => Access::Read,
            AddressSpace::Storage { .. } => Access::ReadWrite,
            _ => {
                return Err(refuse(
                    "textures and samplers cannot be bound: use a storage or uniform buffer",
                ));
            }
        };
        if location.group >= limits::MAX_BIND_GROUPS {
            return Err(refuse(&format!("groups go up to {}", limits::MAX_BIND_GROUPS - 1)));
        }
        let size = u64::from(layouter[variable.ty].size);
        let element_size = match &module.types[variable.ty].inner {
            TypeInner::Array { size: ArraySize::Dynamic, stride, .. } => u64::from(*stride),
            TypeInner::BindingArray { .. } => {
                return Err(refuse("arrays of buffers cannot be bound"));
            }
            _ => 0,
        };
        resources.push(Resource {
            name: name(),
            line,
            group: location.group,
            binding: location.binding,
            access,
            bytes: size.max(element_size).max(4), // Buffers hold at least one word.
        });
    }
    Ok(resources)
}

/// Truncates untrusted text for use in an error message.
pub(super) fn truncate_for_error(text: &str) -> String {
    const MAX_BYTES: usize = 500;
    text[..text.floor_char_boundary(MAX_BYTES)].to_owned()
}

/// The error for a bug in the rewriting passes.
fn internal_error() -> Refusal {
    Refusal::Shader("internal error of the shader rewriting".to_owned())
}
