//! Derives the workgroups of a dispatch from the shapes of arrays.
//!
//! Too few invocations leave zeros in an output, and nobody notices. So where the shader or the
//! shapes suggest that there is not one invocation for each output element, the caller must say.

use super::{Bound, count, show};
use crate::error::Refusal;
use crate::evaluator::gpu::interface::EntryPoint;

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
    let grid = covering(entry, first)?;
    for other in bound {
        let name = &other.variable.name;
        let is_array = other.variable.is_array || other.variable.tail.is_some();
        let is_larger = is_array && count(&other.elements) > count(&first.elements);
        let why = if other.is_returned && is_atomic(other) {
            format!("`{name}` is atomic, so its size does not say how many invocations write it")
        } else if other.is_returned && covering(entry, other)? != grid {
            format!("the output `{name}` has another shape")
        } else if is_larger && entry.uses_workgroup && entry.dimensions == 1 {
            format!("it is smaller than `{name}`, and a whole workgroup may compute one element")
        } else if entry.is_transposed && grid.iter().any(|len| *len != grid[0]) {
            "the shader does not take x as its last axis".to_owned()
        } else if entry.uses_only_workgroup_id && entry.workgroup_size != [1; 3] {
            "the shader goes by `workgroup_id`, so a workgroup may compute any part".to_owned()
        } else {
            continue;
        };
        return Err(first.variable.refuse(&first.variable.name, &format!("{why}; {ADVICE}")));
    }
    Ok(grid)
}

/// One invocation for each element. The last axis, along which elements are adjacent, is x.
fn covering(entry: &EntryPoint, array: &Bound<'_>) -> Result<Vec<usize>, Refusal> {
    let Bound { variable, elements, .. } = array;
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
