//! Derives the workgroups of a dispatch from the shapes of arrays.
//!
//! Too few invocations leave zeros in an output, and nobody notices. So the caller must say how
//! many run, unless the shader is known to have one for each element of its outputs.

use super::{Bound, count, show};
use crate::error::Refusal;
use crate::evaluator::gpu::interface::{EntryPoint, OwnIndex};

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

const NOT_OWN: &str = "the shader is not seen to write just one element for each invocation";
const ADVICE: &str = "give a `grid`: the invocations in x, y and z, or the array to cover";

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
                Some(array) => covering(entry, array)?,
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
        let why = "it has no output: make a variable `var<storage, read_write>`";
        return Err(Refusal::Shader(why.to_owned()));
    };
    let name = &first.variable.name;
    let refuse = |why: &str| Err(first.variable.refuse(name, &format!("{why}; {ADVICE}")));
    let Some(OwnIndex(factors)) = entry.own_index else {
        // Further workgroups would only repeat the work of the first.
        if !entry.takes_ids && !bound.iter().any(is_atomic) {
            return Ok(vec![1]);
        }
        return refuse(NOT_OWN);
    };
    let grid = covering(entry, first)?;
    let has_each_axis = (0..3).all(|axis| factors[axis].is_some() == (axis < grid.len()));
    if !has_each_axis || !factors.contains(&Some(0)) {
        return refuse(NOT_OWN);
    }
    // Axes of the same length may be swapped.
    let is_in_order = |outer: usize| {
        (0..outer).all(|inner| factors[inner] < factors[outer] || grid[inner] == grid[outer])
    };
    if !(0..grid.len()).all(is_in_order) {
        return refuse(
            "the shader is not seen to take x as its last axis, and y as the one before",
        );
    }
    for other in bound.iter().filter(|it| it.variable.is_writable) {
        if covering(entry, other)? != grid {
            return refuse(&format!("the output `{}` has another shape", other.variable.name));
        }
    }
    Ok(grid)
}

/// One invocation for each element. The last axis, along which elements are adjacent, is x.
fn covering(entry: &EntryPoint, array: &Bound<'_>) -> Result<Vec<usize>, Refusal> {
    let Bound { variable, elements, .. } = array;
    if variable.lacks_elements() {
        let why = "it is a structure of a fixed size: give a `grid` of invocations in x, y and z";
        return Err(variable.refuse(&variable.name, why));
    }
    if elements.len() == entry.dimensions {
        return Ok(elements.iter().rev().copied().collect());
    }
    if entry.dimensions == 1 && !entry.uses_whole_id {
        return Ok(vec![count(elements)]);
    }
    let why = format!(
        "its elements have the shape {}, and `{}` runs in {}{} dimensions; {ADVICE}",
        show(elements),
        entry.name,
        entry.dimensions,
        if entry.uses_whole_id { " or more" } else { "" },
    );
    Err(variable.refuse(&variable.name, &why))
}
