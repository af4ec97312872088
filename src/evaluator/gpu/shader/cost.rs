//! Limits the size of a shader with all calls inlined, and the memory of its workgroups and
//! invocations.
//!
//! Drivers inline calls, so code size can be exponential: a chain of 30 short functions, each of
//! which calls the next twice, exhausts a driver's time and memory. Such shaders are rejected
//! before a driver sees them. The parent module calls `check` once naga, the shader compiler, has
//! parsed and validated the shader.

use std::collections::BTreeMap;

use naga::valid::ModuleInfo;
use naga::{AddressSpace, Function, Handle, Module, Statement};

use super::operands::walk;
use crate::error::Refusal;
use crate::evaluator::gpu::limits;

/// What one function costs with all calls inlined.
#[derive(Debug, Clone, Copy, Default)]
struct Cost {
    /// Statements and expressions.
    size: u64,
    /// Bytes of local variables.
    local_bytes: u64,
}

/// Refuses a shader that is too large, or has an empty workgroup.
/// Returns the names of its entry points with their workgroup sizes.
pub(super) fn check(
    module: &Module,
    info: &ModuleInfo,
) -> Result<Vec<(String, [u32; 3])>, Refusal> {
    let type_size =
        |handle: Handle<naga::Type>| u64::from(module.types[handle].inner.size(module.to_ctx()));
    let mut costs = BTreeMap::new();
    // naga orders callees before their callers, and rejects recursion.
    for (handle, function) in module.functions.iter() {
        costs.insert(handle.index(), cost(function, &costs, type_size));
    }
    // Bytes of the global variables in one address space that an entry point uses.
    let global_bytes =
        |space: AddressSpace, used: &dyn Fn(Handle<naga::GlobalVariable>) -> bool| -> u64 {
            let of_space = module
                .global_variables
                .iter()
                .filter(|(handle, variable)| variable.space == space && used(*handle));
            of_space.map(|(_, variable)| type_size(variable.ty)).sum()
        };
    let mut entries = Vec::new();
    for (index, entry) in module.entry_points.iter().enumerate() {
        let entry_info = info.get_entry_point(index);
        // Indexing yields the set of ways (read, write, ...) in which the variable is used.
        let used = |handle: Handle<naga::GlobalVariable>| !entry_info[handle].is_empty();
        let total = cost(&entry.function, &costs, type_size);
        check_limit(
            "size of an entry point with its calls inlined",
            total.size,
            limits::MAX_INLINED_SIZE,
        )?;
        check_limit(
            "bytes of local and private variables",
            total.local_bytes + global_bytes(AddressSpace::Private, &used),
            limits::MAX_PRIVATE_BYTES,
        )?;
        check_limit(
            "bytes of workgroup memory",
            global_bytes(AddressSpace::WorkGroup, &used),
            limits::MAX_WORKGROUP_BYTES,
        )?;
        let [x, y, z] = entry.workgroup_size.map(u64::from);
        let invocations = x.saturating_mul(y).saturating_mul(z);
        check_limit(
            "invocations of a workgroup",
            invocations,
            u64::from(limits::MAX_WORKGROUP_INVOCATIONS),
        )?;
        check_limit("depth of a workgroup", z, limits::MAX_WORKGROUP_SIZE_Z)?;
        if invocations == 0 {
            return Err(Refusal::Shader(format!("`{}` has an empty workgroup", entry.name)));
        }
        entries.push((entry.name.clone(), entry.workgroup_size));
    }
    Ok(entries)
}

/// The cost of a function. `callee_costs` has the costs of its callees, by function index.
fn cost(
    function: &Function,
    callee_costs: &BTreeMap<usize, Cost>,
    type_size: impl Fn(Handle<naga::Type>) -> u64,
) -> Cost {
    let mut cost = Cost { size: function.expressions.len() as u64, local_bytes: 0 };
    cost.local_bytes = function
        .local_variables
        .iter()
        .map(|(_, variable)| type_size(variable.ty))
        .fold(0, u64::saturating_add);
    walk(&function.body, &mut |statement| {
        cost.size = cost.size.saturating_add(1);
        if let Statement::Call { function, .. } = statement {
            let callee = callee_costs.get(&function.index()).copied().unwrap_or_default();
            cost.size = cost.size.saturating_add(callee.size);
            cost.local_bytes = cost.local_bytes.saturating_add(callee.local_bytes);
        }
    });
    cost
}

/// Fails if `found` exceeds `bound`. `rule` names the quantity in the error message.
fn check_limit(rule: &str, found: u64, bound: u64) -> Result<(), Refusal> {
    if found <= bound {
        Ok(())
    } else {
        Err(Refusal::TooLarge { rule: rule.to_owned(), found, bound })
    }
}
