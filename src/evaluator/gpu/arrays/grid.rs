//! Derives the workgroups of a dispatch from the shapes of arrays.
//!
//! Too few invocations leave zeros in an output, and nobody notices. So the caller must say how
//! many run, unless the shader is known to have one for each element of its outputs.

use super::{Bound, count, show};
use crate::compact::SortCompact;
use crate::error::Refusal;
use crate::evaluator::gpu::interface::{EntryPoint, Factor, OwnIndex};

/// How many invocations run. Lists are in the order x, y, z.
#[derive(Debug, Clone, Default)]
pub(crate) enum Grid {
    /// One for each element of the outputs.
    #[default]
    OfOutputs,
    /// One for each element of this variable.
    Like(String),
    Invocations(Vec<usize>),
    Workgroups(Vec<usize>),
}

const NOT_OWN: &str =
    "the shader is not seen to write just one element of this shape in each invocation";
const ADVICE: &str = "give a `grid`: the invocations in x, y and z, or the array to cover with \
                      one for each element; or `groups`, if each element takes a whole workgroup";

impl Grid {
    pub(super) fn workgroups(
        &self,
        entry: &EntryPoint,
        bound: &[Bound<'_>],
    ) -> Result<[u32; 3], Refusal> {
        let refuse =
            |why: String| Refusal::Shader(format!("the dispatch of `{}`: {why}", entry.name));
        let counts = match self {
            Self::OfOutputs => of_outputs(entry, bound)?,
            Self::Like(name) => match bound.iter().find(|it| it.variable.name == *name) {
                Some(array) => of_named(entry, array, bound)?,
                None => return Err(refuse(format!("the grid is `{name}`, which is no variable"))),
            },
            Self::Invocations(counts) | Self::Workgroups(counts) => counts.clone(),
        };
        let malformed =
            || refuse(format!("{} is not one to three counts from 1 to 2^32 - 1", show(&counts)));
        if !(1..=3).contains(&counts.len()) || counts.contains(&0) {
            return Err(malformed());
        }
        let size = if matches!(self, Self::Workgroups(_)) { [1; 3] } else { entry.workgroup_size };
        let mut groups = [1; 3];
        for (axis, count) in counts.iter().enumerate() {
            groups[axis] = u32::try_from(*count).map_err(|_| malformed())?.div_ceil(size[axis]);
        }
        Ok(groups)
    }
}

fn of_outputs(entry: &EntryPoint, bound: &[Bound<'_>]) -> Result<Vec<usize>, Refusal> {
    let is_atomic = |it: &Bound<'_>| it.variable.fields.iter().any(|field| field.is_atomic);
    let Some(first) = bound.iter().find(|it| it.is_returned) else {
        let why =
            "it has no output: it needs a `var<storage, read_write>` that is not bound as `in`";
        return Err(Refusal::Shader(why.to_owned()));
    };
    let name = &first.variable.name;
    let refuse = |why: &str| Err(first.variable.refuse(name, &format!("{why}; {ADVICE}")));
    let Some(OwnIndex(factors)) = &entry.own_index else {
        // Further workgroups would only repeat the work of the first.
        if !entry.takes_ids && !bound.iter().any(is_atomic) {
            return Ok(vec![1]);
        }
        return refuse(NOT_OWN);
    };
    let grid = covering(entry, first)?;
    for other in bound.iter().filter(|it| it.variable.is_writable) {
        if covering(entry, other)? != grid {
            return refuse(&format!("the output `{}` has another shape", other.variable.name));
        }
    }
    along_strides(factors, &grid, bound).map_or_else(|| refuse(NOT_OWN), Ok)
}

/// Covers an array. Some shaders take x for the row and some for the column, so where that matters
/// the shader's index must show it.
fn of_named(
    entry: &EntryPoint,
    array: &Bound<'_>,
    bound: &[Bound<'_>],
) -> Result<Vec<usize>, Refusal> {
    if array.elements.is_empty() && !array.variable.lacks_elements() {
        let why = "it is a single number, and no array: give the `grid` its value";
        return Err(array.variable.refuse(&array.variable.name, why));
    }
    let grid = covering(entry, array)?;
    let mut unread = grid.iter().zip(entry.workgroup_size).skip(entry.read_dimensions);
    if !entry.uses_whole_id && unread.any(|(len, size)| *len > size as usize) {
        let why = "the shader does not read its ids along all of these axes; give `groups`";
        return Err(array.variable.refuse(&array.variable.name, why));
    }
    if grid.iter().all(|len| *len == grid[0]) {
        return Ok(grid);
    }
    let sorted = |lengths: &[usize]| {
        let mut lengths: Vec<_> = lengths.iter().copied().filter(|len| *len > 1).collect();
        lengths.sort_compact();
        lengths
    };
    let ordered =
        |output| along_strides(&entry.own_index.as_ref()?.0, &covering(entry, output).ok()?, bound);
    let mut grids = bound.iter().filter(|it| it.variable.is_writable).filter_map(ordered);
    grids.find(|it| sorted(it) == sorted(&grid)).ok_or_else(|| {
        let why = format!(
            "the shader does not show which of its axes is x; give a `grid` of numbers, which is \
             {} if x is the last axis",
            show(&grid)
        );
        array.variable.refuse(&array.variable.name, &why)
    })
}

/// Gives each of x, y and z the length of the axis along which it steps. `lengths` begins with the
/// innermost axis. `None` unless the index then reaches each element once.
fn along_strides(
    factors: &[Option<Vec<Factor>>; 3],
    lengths: &[usize],
    bound: &[Bound<'_>],
) -> Option<Vec<usize>> {
    struct Step<'a> {
        stride: usize,
        factors: &'a [Factor],
        direction: usize,
    }

    let mut steps = Vec::new();
    for (direction, factors) in factors.iter().enumerate() {
        let Some(factors) = factors else { continue };
        let stride = factors
            .iter()
            .try_fold(1_usize, |stride, it| stride.checked_mul(value_of(*it, bound)?))?;
        steps.push(Step { stride, factors, direction });
    }
    steps.sort_compact_by_key(|step| (step.stride, step.factors.len()));
    // Around an axis of length 1 the strides are equal, and only their factors tell which is outer.
    let is_ambiguous = steps.array_windows().any(|[inner, outer]| {
        let is_multiple = inner.factors.len() < outer.factors.len()
            && inner.factors.iter().all(|it| outer.factors.contains(it));
        inner.stride == outer.stride && !is_multiple
    });
    if is_ambiguous || steps.len() != lengths.len() {
        return None;
    }
    let mut grid = vec![1; 3];
    for (axis, Step { stride, direction, .. }) in steps.into_iter().enumerate() {
        if stride != count(&lengths[..axis]) {
            return None;
        }
        grid[direction] = lengths[axis];
    }
    Some(grid)
}

#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "it is checked")]
fn value_of(factor: Factor, bound: &[Bound<'_>]) -> Option<usize> {
    match factor {
        Factor::Constant(value) => Some(value as usize),
        Factor::Input { group, binding, offset, is_float } => {
            let buffer = bound
                .iter()
                .find(|it| (it.variable.group, it.variable.binding) == (group, binding))?;
            let bytes = *buffer.content.as_ref()?.bytes()?.get(offset as usize..)?.first_chunk()?;
            if !is_float {
                return Some(u32::from_le_bytes(bytes) as usize);
            }
            let float = f32::from_le_bytes(bytes);
            (float > 0.0 && float.fract() == 0.0).then_some(float as usize)
        }
    }
}

/// One invocation for each element. The last axis, along which elements are adjacent, is x.
fn covering(entry: &EntryPoint, array: &Bound<'_>) -> Result<Vec<usize>, Refusal> {
    let Bound { variable, elements, .. } = array;
    if variable.lacks_elements() {
        let why = "it is a structure of a fixed size: give a `grid` of invocations in x, y and z";
        return Err(variable.refuse(&variable.name, why));
    }
    // A function that gets the whole id may read a direction that has no invocations.
    if entry.uses_whole_id && entry.dimensions < 3 {
        let why = "the shader uses the whole id, and so does not show how many dimensions it has: \
                   give a `grid` of numbers, the invocations in x, y and z";
        return Err(variable.refuse(&variable.name, why));
    }
    if elements.len() == entry.dimensions {
        return Ok(elements.iter().rev().copied().collect());
    }
    if entry.dimensions == 1 {
        return Ok(vec![count(elements)]);
    }
    let why = format!(
        "its elements have the shape {}, and `{}` runs in {} dimensions; {ADVICE}",
        show(elements),
        entry.name,
        entry.dimensions,
    );
    Err(variable.refuse(&variable.name, &why))
}
