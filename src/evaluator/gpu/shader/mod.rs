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
mod cost;
mod nesting;
mod operands;
mod portable;
mod races;
mod rewrite;
#[cfg(test)]
mod tests;

use naga::valid::{Capabilities, ModuleInfo, ValidationFlags, Validator};
use naga::{AddressSpace, ArraySize, Module, StorageAccess, TypeInner};

pub(super) use self::nesting::check_nesting;
pub(super) use self::races::RaceDetector;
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
    pub(super) group: u32,
    pub(super) binding: u32,
    pub(super) access: Access,
    /// The minimum size of its buffer. A runtime-sized array needs one element.
    pub(super) bytes: u64,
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

/// Checks and rewrites a shader. `has_subgroups` says whether the device has them, `portable`
/// whether results must be equal on every device. Needs a stack of `limits::PARSER_STACK_BYTES`.
pub(super) fn prepare(
    text: &str,
    has_subgroups: bool,
    portable: bool,
) -> Result<PreparedShader, Refusal> {
    check_nesting(text)?;
    let mut module = parse(text)?;
    if !module.overrides.is_empty() {
        return Err(Refusal::Shader(
            "`override` is not supported: use `const`, or a uniform".to_owned(),
        ));
    }
    let info = validate(&module, has_subgroups)?;
    // Limits the inlined code size and the memory use, and returns the entry points.
    let entries = cost::check(&module, &info)?;
    // All invocations of a workgroup must reach each barrier together.
    barriers::check(&module)?;
    let resources = resources(&module)?;
    if portable {
        portable::check(&module, &info).map_err(|why| {
            Refusal::ClassNotProven(format!("this shader is not portable: {why}"))
        })?;
        // The race detector's runtime is WGSL source that is prepended to the text, so the text is
        // parsed again. The runtime declares the control buffer.
        if let Some(new_text) = races::prepend_runtime(text, &module, &info)? {
            let mut new_module = parse(&new_text)?;
            let new_info = validate(&new_module, has_subgroups)?;
            let (control, race_detector) =
                (races::control_buffer(&new_module), RaceDetector::new(&new_module, &new_info));
            rewrite::rewrite(&mut new_module, &new_info, control)?;
            // `new_info` predates the rewriting, but only its use of global variables is read,
            // which has not changed.
            races::instrument_module(&mut new_module, &new_info, &race_detector)?;
            return Ok(PreparedShader {
                module: new_module,
                resources,
                entries,
                race_detector: Some(race_detector),
            });
        }
    }
    // `None`: there is no control buffer yet, so `rewrite` declares one.
    rewrite::rewrite(&mut module, &info, None)?;
    Ok(PreparedShader { module, resources, entries, race_detector: None })
}

fn parse(text: &str) -> Result<Module, Refusal> {
    naga::front::wgsl::parse_str(text).map_err(|error| {
        let location = error
            .location(text)
            .map_or_else(String::new, |location| format!(" in line {}", location.line_number));
        Refusal::Shader(truncate_for_error(&format!("{}{location}", error.message())))
    })
}

fn validate(module: &Module, has_subgroups: bool) -> Result<ModuleInfo, Refusal> {
    let capabilities = if has_subgroups {
        Capabilities::SUBGROUP | Capabilities::SUBGROUP_BARRIER
    } else {
        Capabilities::empty()
    };
    let mut validator = Validator::new(ValidationFlags::all(), capabilities);
    if has_subgroups {
        validator.subgroup_stages(naga::valid::ShaderStages::COMPUTE);
        validator.subgroup_operations(naga::valid::SubgroupOperationSet::all());
    }
    validator.validate(module).map_err(|error| {
        let mut text = error.to_string();
        let mut source = std::error::Error::source(error.as_inner());
        while let Some(error) = source {
            text = format!("{text}: {error}");
            source = error.source();
        }
        Refusal::Shader(truncate_for_error(&text))
    })
}

/// The variables of a shader that buffers are bound to.
fn resources(module: &Module) -> Result<Vec<Resource>, Refusal> {
    let mut layouter = naga::proc::Layouter::default();
    layouter
        .update(module.to_ctx())
        .map_err(|error| Refusal::Shader(truncate_for_error(&error.to_string())))?;
    let mut resources = Vec::new();
    for (_, variable) in module.global_variables.iter() {
        let Some(location) = variable.binding else { continue };
        let name = || {
            variable
                .name
                .clone()
                .unwrap_or_else(|| format!("{}.{}", location.group, location.binding))
        };
        let refuse = |why: &str| Refusal::Binding { name: name(), why: why.to_owned() };
        let access = match variable.space {
            AddressSpace::Uniform => Access::Uniform,
            AddressSpace::Storage { access } if access == StorageAccess::LOAD => Access::Read,
            AddressSpace::Storage { .. } => Access::ReadWrite,
            _ => {
                return Err(refuse(
                    "only storage and uniform buffers can be bound, no textures and no samplers",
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
