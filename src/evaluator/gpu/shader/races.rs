//! A dynamic data race detector for *portable* shaders, which must give identical results on every
//! GPU. Two invocations race if they access the same memory, at least one of them writes, and no
//! barrier separates them.
//!
//! Each scalar (*cell*) of a shared, written variable has a *shadow word* that records its last
//! access. The *runtime*, `races.wgsl`, is prepended to the shader, and `instrument` inserts a call
//! to it after every access. The shadow of workgroup variables is in workgroup memory. The shadow
//! of storage buffers is in the *control buffer*, an extra binding through which the runtime also
//! reports a race to the host, as a nonzero *race code*. This file picks the variables and lays out
//! their shadow. The parent module calls it while it prepares a shader.
//!
//! One race-free run proves that every run with the same inputs gives the same result, under any
//! schedule: portable shaders may not use the results of atomic updates, so invocations can
//! influence each other only through the checked accesses.

mod instrument;

use naga::valid::{GlobalUse, ModuleInfo};
use naga::{
    AddressSpace, ArraySize, Barrier, Function, GlobalVariable, Handle, Module, Statement,
    StorageAccess, Type, TypeInner,
};

pub(super) use self::instrument::instrument_module;
use crate::compact::SortCompact;
use crate::error::Refusal;
use crate::evaluator::gpu::comments::comment_end;

/// The WGSL source of the runtime.
const RUNTIME_WGSL: &str = include_str!("races.wgsl");
/// The race code that the runtime reports when its barrier count no longer fits a shadow word.
const TOO_MANY_BARRIERS: u32 = u32::MAX;

/// The variables that one shader checks for races, and the shadow memory that this needs.
#[derive(Debug, Default)]
pub(in crate::evaluator::gpu) struct RaceDetector {
    /// Storage buffers first, then workgroup variables. The runtime identifies a variable by its
    /// index here.
    variables: Vec<CheckedVariable>,
    /// Whether the shader has storage barriers, so that invocations of a workgroup may exchange
    /// data through buffers.
    has_storage_barriers: bool,
    /// The length of the shadow array in workgroup memory: the maximum over all entry points.
    workgroup_shadow_words: u32,
    /// Bytes of workgroup memory for the checked variables and their shadow.
    workgroup_bytes: u64,
}

#[derive(Debug)]
struct CheckedVariable {
    handle: Handle<GlobalVariable>,
    name: String,
    /// Group and binding of a buffer; `None` in workgroup memory.
    buffer: Option<(u32, u32)>,
    /// For a workgroup variable, its offset in the workgroup shadow array. 0 for a buffer, whose
    /// offset depends on buffer sizes and is passed at run time.
    shadow_offset: u32,
}

/// The workgroup memory that one entry point needs.
#[derive(Clone, Copy, Default)]
struct WorkgroupUsage {
    shadow_words: u32,
    variable_bytes: u64,
}

impl RaceDetector {
    /// Selects the storage and workgroup variables that any entry point writes to, and lays out the
    /// shadow of the workgroup variables.
    pub(super) fn new(module: &Module, info: &ModuleInfo) -> Self {
        let cells = cells_per_type(module);
        let mut detector = Self::default();
        // Entry points never run together, so the shadows of their workgroup variables may overlap.
        let mut usage_by_entry = vec![WorkgroupUsage::default(); module.entry_points.len()];
        let is_written = |handle: Handle<GlobalVariable>| {
            let mut entries =
                (0..module.entry_points.len()).map(|index| info.get_entry_point(index));
            entries.any(|entry| entry[handle].contains(GlobalUse::WRITE))
        };
        for (handle, variable) in
            module.global_variables.iter().filter(|(handle, _)| is_written(*handle))
        {
            let buffer = match (variable.space, variable.binding) {
                (AddressSpace::WorkGroup, _) => None,
                (AddressSpace::Storage { access }, Some(slot))
                    if access.contains(StorageAccess::STORE) =>
                {
                    Some((slot.group, slot.binding))
                }
                _ => continue,
            };
            let name = variable.name.clone().unwrap_or_default();
            let mut shadow_offset = 0;
            if buffer.is_none() {
                let mut users: Vec<_> = usage_by_entry
                    .iter_mut()
                    .enumerate()
                    .filter(|(entry, _)| !info.get_entry_point(*entry)[handle].is_empty())
                    .map(|(_, usage)| usage)
                    .collect();
                // The lowest offset that is free in every entry point that uses the variable.
                shadow_offset = users.iter().map(|usage| usage.shadow_words).max().unwrap_or(0);
                let size = module.types[variable.ty].inner.size(module.to_ctx());
                for usage in &mut users {
                    usage.shadow_words = shadow_offset.saturating_add(cells[variable.ty.index()]);
                    usage.variable_bytes += u64::from(size);
                }
            }
            detector.variables.push(CheckedVariable { handle, name, buffer, shadow_offset });
        }
        detector.workgroup_shadow_words =
            usage_by_entry.iter().map(|usage| usage.shadow_words).max().unwrap_or(0);
        let bytes = usage_by_entry.iter().map(|usage| usage.variable_bytes).max().unwrap_or(0);
        detector.workgroup_bytes = bytes + u64::from(detector.workgroup_shadow_words) * 4;
        // Buffers come first, so that a buffer's index also indexes the offsets in the control
        // buffer.
        detector.variables.sort_compact_by_key(|variable| variable.buffer.is_none());
        let functions = module.functions.iter().map(|(_, function)| function);
        let entries = module.entry_points.iter().map(|entry| &entry.function);
        for function in functions.chain(entries) {
            super::operands::walk(&function.body, &mut |statement| {
                detector.has_storage_barriers |= matches!(statement,
                    Statement::ControlBarrier(barrier) if barrier.contains(Barrier::STORAGE));
            });
        }
        detector
    }

    /// The `@group` and `@binding` of each checked buffer, in the order of their shadow offsets.
    pub(in crate::evaluator::gpu) fn buffers(&self) -> impl Iterator<Item = (u32, u32)> {
        self.variables.iter().filter_map(|variable| variable.buffer)
    }

    /// The shadow words for each cell of a buffer. A storage barrier orders accesses only within a
    /// workgroup, so with such barriers a second word tracks accesses between workgroups.
    pub(in crate::evaluator::gpu) fn shadow_words_per_cell(&self) -> u64 {
        if self.has_storage_barriers { 2 } else { 1 }
    }

    /// Fails if the variables and their shadow exceed `bound`, the device's bytes of workgroup
    /// memory.
    pub(in crate::evaluator::gpu) fn check_workgroup_memory(
        &self,
        bound: u32,
    ) -> Result<(), Refusal> {
        let (found, bound) = (self.workgroup_bytes, u64::from(bound));
        if found <= bound {
            return Ok(());
        }
        let rule = "bytes of workgroup memory, including race detection".to_owned();
        Err(Refusal::TooLarge { rule, found, bound })
    }

    /// The error for a race code from the control buffer. The code is the variable's index plus
    /// one, or [`TOO_MANY_BARRIERS`].
    ///
    /// A request's *class* is its claim of reproducibility, here "portable". The *device class*
    /// that the message suggests claims identical results only within one set of similar GPUs.
    pub(in crate::evaluator::gpu) fn race_error(&self, code: u32) -> Refusal {
        let name = self.variables.get(code.wrapping_sub(1) as usize).map(|found| &found.name);
        Refusal::ClassNotProven(match name {
            Some(name) => format!(
                "invocations race for `{}`: one writes an element that another one accesses, \
                 and no barrier is between them (a buffer needs `storageBarrier`; an \
                 out-of-bounds read accesses the last element). \
                 Let each write elements of its own, or ask for a device class",
                super::truncate_for_error(name)
            ),
            None if code == TOO_MANY_BARRIERS => {
                "its invocations pass too many barriers to see whether they race".to_owned()
            }
            None => "its invocations race".to_owned(),
        })
    }
}

/// Prepends the runtime to the text of a valid shader. `None` if there is no variable to check.
pub(super) fn prepend_runtime(
    text: &str,
    module: &Module,
    info: &ModuleInfo,
) -> Result<Option<String>, Refusal> {
    let detector = RaceDetector::new(module, info);
    if detector.variables.is_empty() {
        return Ok(None);
    }
    // WGSL has no arrays of length 0.
    let runtime = RUNTIME_WGSL
        .replace("WORKGROUP_SHADOW_WORDS", &detector.workgroup_shadow_words.max(1).to_string());
    Ok(Some(format!("{runtime}\n{}", strip_directives(text)?)))
}

/// The entry point of the runtime, which is removed after parsing.
pub(super) const KEEPING_ENTRY: &str = "evalmesh_keep";

/// Strips the leading directives (`enable`, `requires`, `diagnostic`) of a valid shader. WGSL
/// allows none after the runtime's declarations, and a portable shader does not depend on them.
fn strip_directives(mut text: &str) -> Result<&str, Refusal> {
    let mut in_directive = false;
    while let Some(next) = text.chars().next() {
        if let Some(comment_len) = comment_end(text, 0)? {
            text = &text[comment_len..];
            continue;
        }
        // WGSL also counts the two text direction marks as blank.
        let is_blank = next.is_whitespace() || matches!(next, '\u{200e}' | '\u{200f}');
        if in_directive {
            in_directive = next != ';';
        } else if ["enable", "requires", "diagnostic"].iter().any(|word| text.starts_with(word)) {
            in_directive = true;
        } else if !is_blank {
            break;
        }
        text = &text[next.len_utf8()..];
    }
    Ok(text)
}

/// Whether a function of a shader made by [`prepend_runtime`] belongs to the runtime. A user
/// function cannot pose as one: the duplicate name would fail to parse.
pub(super) fn is_runtime_function(function: &Function) -> bool {
    let mut declared =
        RUNTIME_WGSL.lines().filter_map(|line| line.strip_prefix("fn ")?.split('(').next());
    function.name.as_deref().is_some_and(|name| declared.any(|fn_name| fn_name == name))
}

/// The control buffer of a shader made by [`prepend_runtime`].
pub(super) fn control_buffer(module: &Module) -> Option<Handle<GlobalVariable>> {
    let mut variables = module.global_variables.iter();
    let found =
        variables.find(|(_, variable)| variable.name.as_deref() == Some("evalmesh_control"));
    found.map(|(handle, _)| handle)
}

/// The number of cells in each type, by type index. A runtime-sized array counts as one element.
fn cells_per_type(module: &Module) -> Vec<u32> {
    let mut cells: Vec<u32> = Vec::with_capacity(module.types.len());
    for (_, ty) in module.types.iter() {
        let cells_of = |ty: Handle<Type>| cells.get(ty.index()).copied().unwrap_or(0);
        cells.push(match &ty.inner {
            TypeInner::Vector { size, .. } => *size as u32,
            TypeInner::Array { base, size: ArraySize::Constant(length), .. } => {
                cells_of(*base).saturating_mul(length.get())
            }
            TypeInner::Array { base, .. } => cells_of(*base),
            TypeInner::Struct { members, .. } => {
                members.iter().map(|member| cells_of(member.ty)).fold(0, u32::saturating_add)
            }
            _ => 1,
        });
    }
    cells
}
