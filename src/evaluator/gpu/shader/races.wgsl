// The runtime of the data race detector. `races.rs` prepends it to a shader, fills in the length
// of the workgroup shadow array, and inserts calls after each barrier and shared memory access.
//
// Each scalar ("cell") of shared memory has a shadow word that describes its last access. From the
// high bits to the low bits:
//
//   phase     the number of barriers passed, plus one; accesses in different phases do not race
//   written   one bit: whether the cell was written in this phase
//   accessor  the id of who accessed it; all ones means several readers
//
// Within a workgroup the fields have 22, 1 and 9 bits. Across workgroups, which no barrier orders,
// they have 1, 1 and 30 bits, and the phase is always 1. Thanks to the order of the fields,
// `atomicMax` lets a read replace an older phase, but never a write of the current phase.

struct evalmesh_Control {
    max_steps: u32,                 // loop iterations that each invocation may take
    out_of_steps: u32,              // nonzero if an invocation needed more
    race_code: u32,                 // the index of a variable with a race, plus one
    unused: u32,
    shadow_offsets: array<u32, 8>,  // where each buffer's part of `shadow` begins
    shadow: array<atomic<u32>>,
}

const evalmesh_PHASE_SHIFT = 10u;
const evalmesh_MAX_PHASE = 0x3fffffu;
const evalmesh_LOCAL_ID_MASK = 0x1ffu;
const evalmesh_GLOBAL_PHASE = 0x80000000u;
const evalmesh_GLOBAL_ID_MASK = 0x3fffffffu;
const evalmesh_MAX_WORKGROUP_SIZE = 256u;
// The race code for a phase that no longer fits.
const evalmesh_TOO_MANY_BARRIERS = 0xffffffffu;

@group(3) @binding(0) var<storage, read_write> evalmesh_control: evalmesh_Control;
var<workgroup> evalmesh_shadow: array<atomic<u32>, WORKGROUP_SHADOW_WORDS>;

// The ids of this invocation's workgroup, and of the invocation within it. Both start at 1.
var<private> evalmesh_workgroup_id: u32;
var<private> evalmesh_local_id: u32;
// How many barriers this invocation has passed.
var<private> evalmesh_workgroup_barriers: u32;
var<private> evalmesh_storage_barriers: u32;

fn evalmesh_begin(group: vec3u, groups: vec3u, local_index: u32) {
    evalmesh_workgroup_id = (group.z * groups.y + group.y) * groups.x + group.x + 1u;
    evalmesh_local_id = local_index + 1u;
}

fn evalmesh_pass_workgroup_barrier() {
    evalmesh_workgroup_barriers += 1u;
    evalmesh_check_barrier_count(evalmesh_workgroup_barriers);
}

fn evalmesh_pass_storage_barrier() {
    evalmesh_storage_barriers += 1u;
    evalmesh_check_barrier_count(evalmesh_storage_barriers);
}

fn evalmesh_check_barrier_count(barriers: u32) {
    if (barriers >= evalmesh_MAX_PHASE) { evalmesh_control.race_code = evalmesh_TOO_MANY_BARRIERS; }
}

// Updates a shadow word in workgroup memory. Returns whether the access races with an earlier one.
fn evalmesh_update_workgroup(index: u32, is_write: bool) -> bool {
    let phase = (evalmesh_workgroup_barriers + 1u) << evalmesh_PHASE_SHIFT;
    let id = evalmesh_local_id;
    let id_mask = evalmesh_LOCAL_ID_MASK;
    let written = id_mask + 1u;
    if (is_write) {
        // A write races with any access by another invocation in this phase.
        let before = atomicExchange(&evalmesh_shadow[index], phase | written | id);
        return before >= phase && (before & id_mask) != id;
    }
    let before = atomicMax(&evalmesh_shadow[index], phase | id);
    if (before < phase || (before & id_mask) == id) { return false; }
    // Another invocation came first: record "several readers". It is a race if that one wrote.
    return (atomicMax(&evalmesh_shadow[index], phase | id_mask) & written) != 0u;
}

// The same for a shadow word in the control buffer, in either layout. `phase` is already shifted.
fn evalmesh_update_storage(index: u32, phase: u32, id_mask: u32, id: u32, is_write: bool) -> bool {
    let written = id_mask + 1u;
    if (is_write) {
        let before = atomicExchange(&evalmesh_control.shadow[index], phase | written | id);
        return before >= phase && (before & id_mask) != id;
    }
    let before = atomicMax(&evalmesh_control.shadow[index], phase | id);
    if (before < phase || (before & id_mask) == id) { return false; }
    return (atomicMax(&evalmesh_control.shadow[index], phase | id_mask) & written) != 0u;
}

// Records an access to `cells` cells of a workgroup variable, starting at `first`.
fn evalmesh_record_workgroup_access(variable: u32, first: u32, cells: u32, is_write: bool) {
    for (var cell = first; cell < first + cells; cell++) {
        if (evalmesh_update_workgroup(cell, is_write)) {
            evalmesh_control.race_code = variable + 1u;
        }
    }
}

// The same for a buffer, in a shader without storage barriers. Each cell has one shadow word, with
// an invocation id that is unique in the dispatch.
fn evalmesh_record_storage_access(variable: u32, first: u32, cells: u32, is_write: bool) {
    let start = evalmesh_control.shadow_offsets[variable];
    let id = (evalmesh_workgroup_id - 1u) * evalmesh_MAX_WORKGROUP_SIZE + evalmesh_local_id;
    for (var cell = first; cell < first + cells; cell++) {
        if (evalmesh_update_storage(
            start + cell, evalmesh_GLOBAL_PHASE, evalmesh_GLOBAL_ID_MASK, id, is_write
        )) {
            evalmesh_control.race_code = variable + 1u;
        }
    }
}

// The same in a shader with storage barriers. Each cell has two shadow words: the first detects
// races between workgroups, the second between the invocations of one workgroup.
fn evalmesh_record_storage_access_between_barriers(
    variable: u32, first: u32, cells: u32, is_write: bool
) {
    let start = evalmesh_control.shadow_offsets[variable];
    let phase = (evalmesh_storage_barriers + 1u) << evalmesh_PHASE_SHIFT;
    for (var cell = first; cell < first + cells; cell++) {
        let index = start + cell * 2u;
        if (evalmesh_update_storage(
            index, evalmesh_GLOBAL_PHASE, evalmesh_GLOBAL_ID_MASK, evalmesh_workgroup_id, is_write
        ) || evalmesh_update_storage(
            index + 1u, phase, evalmesh_LOCAL_ID_MASK, evalmesh_local_id, is_write
        )) {
            evalmesh_control.race_code = variable + 1u;
        }
    }
}

// Never runs. It keeps the functions above when unused code is dropped with a shader's other
// stages.
@compute @workgroup_size(1) fn evalmesh_keep() {
    evalmesh_begin(vec3u(), vec3u(), 0u);
    evalmesh_pass_workgroup_barrier();
    evalmesh_pass_storage_barrier();
    evalmesh_record_workgroup_access(0u, 0u, 0u, false);
    evalmesh_record_storage_access(0u, 0u, 0u, false);
    evalmesh_record_storage_access_between_barriers(0u, 0u, 0u, false);
}
