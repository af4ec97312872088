//! Turns a shader and typed arrays into a request, and its reply back into arrays. The command line
//! and the JSON API share this.
//!
//! Arguments are named after the shader's variables, and members of structures as `params.width`.
//! The *elements* of a variable are those of its outermost array: a `(480, 640, 4)` array for
//! `array<vec4f>` has the element shape `(480, 640)`.
//!
//! Invariant: numbers are never reinterpreted, and the request is an ordinary [`GpuProgram`] with
//! plain buffers. So shapes and types are no part of any protocol.

mod grid;
mod layout;
pub(crate) mod npy;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;

pub(crate) use self::grid::Grid;
pub(crate) use super::interface::{Interface, Scalar, Variable};
use super::limits::MAX_CACHED_PROGRAMS;
use super::worker::Worker;
use super::{Binding, Dispatch, GpuProgram, Groups, Kind, Size, Stage};
use crate::compact::SortCompact;
use crate::error::{EvalError, Refusal};
use crate::id::Digest;
use crate::reply::{Payload, Reply};
use crate::request::{Name, RelPath, Request, Slot, Source};

/// The class that a user asks for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ClassArg {
    Portable,
    /// The class of the node's best device, or else that of a peer.
    BestDevice,
    Device(Name),
}

impl FromStr for ClassArg {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "portable" => Ok(Self::Portable),
            "device" => Ok(Self::BestDevice),
            name if name.starts_with("gpu:") => {
                name.parse().map(Self::Device).map_err(|error| format!("{error}"))
            }
            _ => Err("use `portable`, `device`, or the name of a class, which begins with `gpu:`"
                .to_owned()),
        }
    }
}

/// Numbers in row-major order, little-endian and without gaps.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Array {
    /// The name of the type in numpy, such as `float32`. Literals have the type `number`: doubles
    /// that take the type of their variable if they fit it.
    pub(crate) dtype: String,
    pub(crate) shape: Vec<usize>,
    pub(crate) data: Bytes,
}

/// An input.
pub(crate) enum Value {
    Array(Array),
    /// A whole buffer, as the shader sees it.
    Raw(Payload),
}

/// How large an output is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Extent {
    /// The shape of the returned array. For structures, the element shape.
    Shape(Vec<usize>),
    /// The element shape of another variable.
    Like(String),
    /// As `Like`, where the caller may also mean equal bytes. Both must come to the same.
    SameSize(String),
    Bytes(u64),
}

/// What a caller gives for one dispatch.
#[derive(Default)]
pub(crate) struct Arguments {
    pub(crate) inputs: BTreeMap<String, Value>,
    pub(crate) outputs: BTreeMap<String, Extent>,
    /// The writable variables that are not returned.
    pub(crate) discarded: BTreeSet<String>,
    /// By default the only entry point, or else `main`.
    pub(crate) entry: Option<String>,
    pub(crate) grid: Grid,
}

/// A portable request, and how to read its reply.
pub(crate) struct Plan {
    pub(crate) request: Request,
    pub(crate) outputs: Vec<Output>,
}

/// A buffer of a reply.
pub(crate) struct Output {
    pub(crate) buffer: RelPath,
    pub(crate) variable: Variable,
    pub(crate) elements: Vec<usize>,
}

impl Output {
    pub(crate) fn payload<'a>(&self, reply: &'a Reply) -> Option<&'a Payload> {
        if self.buffer.as_str() == "stdout" {
            return reply.stdout.as_ref();
        }
        reply.files.iter().find(|file| file.path == self.buffer).map(|file| &file.data)
    }

    /// One array, or one for each member of a structure, with their names.
    pub(crate) fn arrays(&self, buffer: &Bytes) -> Result<Vec<(String, Array)>, Refusal> {
        self.variable.unpack(buffer, &self.elements)
    }
}

/// The interface of a shader. Blocks while a worker parses it, the first time.
pub(crate) fn describe(shader: &str) -> Result<Arc<Interface>, EvalError> {
    static KNOWN: Mutex<BTreeMap<Digest, Arc<Interface>>> = Mutex::new(BTreeMap::new());
    let known = || KNOWN.lock().unwrap_or_else(PoisonError::into_inner);
    let digest = Digest::of(shader.as_bytes());
    if let Some(interface) = known().get(&digest) {
        return Ok(Arc::clone(interface));
    }
    let interface = Arc::new(Worker::describe(shader)?);
    let mut known = known();
    if known.len() >= MAX_CACHED_PROGRAMS {
        known.clear();
    }
    known.insert(digest, Arc::clone(&interface));
    Ok(interface)
}

/// A variable with what the arguments say of it.
struct Bound<'a> {
    variable: &'a Variable,
    elements: Vec<usize>,
    /// `None` if it starts as zeros.
    content: Option<Payload>,
    is_returned: bool,
}

impl Interface {
    /// Checks the arguments against the shader, whose interface this is.
    pub(crate) fn plan(&self, shader: String, arguments: &Arguments) -> Result<Plan, EvalError> {
        let bound = self.bind(arguments)?;
        let entry = self.entry(arguments.entry.as_deref())?;
        let groups = Groups::Fixed(arguments.grid.workgroups(entry, &bound)?);
        let mut bindings = Vec::new();
        let mut inputs = BTreeMap::new();
        let mut outputs = Vec::new();
        for Bound { variable, elements, content, is_returned } in bound {
            let name: RelPath = match variable.name.as_str() {
                // As names of buffers, these would mean the streams.
                name @ ("stdin" | "stdout") => format!("{name}.buffer").parse()?,
                name => name.parse()?,
            };
            let size = Size::Bytes(variable.buffer_len(&elements)? as u64);
            let kind = match (&content, is_returned) {
                (Some(_), true) => Kind::InOut,
                (Some(_), false) => Kind::Input,
                (None, true) => Kind::Output(size),
                (None, false) => Kind::Scratch(size),
            };
            if let Some(content) = content {
                inputs.insert(Slot::File(name.clone()), Source::Payload(content));
            }
            if is_returned {
                outputs.push(Output { buffer: name.clone(), variable: variable.clone(), elements });
            }
            bindings.push(Binding { group: variable.group, binding: variable.binding, name, kind });
        }
        let dispatches = vec![Dispatch { entry: entry.name.clone(), groups }];
        let program =
            GpuProgram { shader, bindings, stages: vec![Stage { repeat: 1, dispatches }] };
        Ok(Plan { request: Request { inputs, ..program.request()? }, outputs })
    }

    /// The variable that a path such as `params.width` begins with.
    pub(crate) fn named(&self, path: &str) -> Result<&Variable, Refusal> {
        let name = path.split('.').next().unwrap_or_default();
        let found = self.variables.iter().find(|variable| variable.name == name);
        found.ok_or_else(|| self.no_variable(path, "of this name"))
    }

    /// The variable that a buffer is bound to.
    pub(crate) fn at(&self, buffer: &Binding) -> Result<&Variable, Refusal> {
        let Binding { group, binding, ref name, .. } = *buffer;
        let found = self.variables.iter().find(|it| (it.group, it.binding) == (group, binding));
        let place = format!("at @group({group}) @binding({binding})");
        found.ok_or_else(|| self.no_variable(name.as_str(), &place))
    }

    fn no_variable(&self, name: &str, which: &str) -> Refusal {
        let listed = |it: &Variable| format!("`{}` in line {}", it.name, it.line);
        let all: Vec<_> = self.variables.iter().map(listed).collect();
        let all = if all.is_empty() { "none at all".to_owned() } else { all.join(", ") };
        let why = format!("the shader has no variable {which}; it has {all}");
        Refusal::Binding { name: name.to_owned(), why }
    }

    fn entry(&self, name: Option<&str>) -> Result<&super::interface::EntryPoint, Refusal> {
        if let (None, [only]) = (name, &self.entries[..]) {
            return Ok(only);
        }
        let name = name.unwrap_or("main");
        self.entries.iter().find(|entry| entry.name == name).ok_or_else(|| {
            let all: Vec<_> = self.entries.iter().map(|entry| entry.name.as_str()).collect();
            let why = format!("the shader has `{}`", all.join("`, `"));
            Refusal::Entry { entry: name.to_owned(), why }
        })
    }

    /// Binds every variable, in their order.
    fn bind(&self, arguments: &Arguments) -> Result<Vec<Bound<'_>>, Refusal> {
        let mut given: BTreeMap<&str, Vec<_>> = BTreeMap::new();
        for (path, value) in &arguments.inputs {
            given.entry(&self.named(path)?.name).or_default().push((path.as_str(), value));
        }
        for name in arguments.outputs.keys() {
            let variable = self.named(name)?;
            let why = if *name != variable.name {
                "an output is a whole variable, not one of its members"
            } else if !variable.is_writable {
                "the shader only reads it: say `var<storage, read_write>`"
            } else if given.contains_key(name.as_str()) {
                "it is an input already; a writable input is returned, so leave out the output"
            } else {
                continue;
            };
            return Err(variable.refuse(name, why));
        }
        // An output that is like another variable comes after it.
        let mut variables: Vec<_> = self.variables.iter().collect();
        variables.sort_compact_by_key(|it| {
            matches!(arguments.outputs.get(&it.name), Some(Extent::Like(_) | Extent::SameSize(_)))
        });
        let mut bound = Vec::new();
        for variable in variables {
            let name = variable.name.as_str();
            let (content, elements) = match given.get(name) {
                Some(values) => variable.pack(values).map(|(content, it)| (Some(content), it))?,
                None => (None, output_elements(variable, arguments.outputs.get(name), &bound)?),
            };
            variable.buffer_len(&elements)?;
            let is_returned = variable.is_writable && !arguments.discarded.contains(name);
            bound.push(Bound { variable, elements, content, is_returned });
        }
        bound.sort_compact_by_key(|it| (it.variable.group, it.variable.binding));
        Ok(bound)
    }
}

/// The element shape of a variable that has no input.
fn output_elements(
    variable: &Variable,
    extent: Option<&Extent>,
    others: &[Bound<'_>],
) -> Result<Vec<usize>, Refusal> {
    let refuse = |why: &str| Err(variable.refuse(&variable.name, why));
    match extent {
        None if !variable.is_writable => refuse("the shader reads it, and it has no input"),
        None if variable.tail.is_some() => refuse("give it an input, or the shape of an output"),
        None => variable.elements_in(variable.bytes as u64),
        Some(Extent::Bytes(len))
            if variable.tail.is_none() && *len > variable.bytes.next_multiple_of(4) as u64 =>
        {
            refuse(&format!("it has {len} bytes, the shader's type {}", variable.bytes))
        }
        Some(Extent::Bytes(len)) if !len.is_multiple_of(4) => {
            refuse("its bytes must be a multiple of 4; for an odd number of `f16`, give a shape")
        }
        Some(Extent::Bytes(len)) => variable.elements_in(*len),
        Some(Extent::Shape(shape)) => variable.elements_of_output(shape),
        Some(extent @ (Extent::Like(name) | Extent::SameSize(name))) => {
            let Some(other) = others.iter().find(|it| it.variable.name == *name) else {
                return refuse(&format!("it is to be like `{name}`, which is no input"));
            };
            if other.variable.lacks_elements() && !variable.lacks_elements() {
                return refuse(&format!("`{name}` is a structure of a fixed size: give a shape"));
            }
            if other.elements.is_empty() && variable.is_array && matches!(extent, Extent::Like(_)) {
                return refuse(&format!(
                    "`{name}` is a single number: give its value as the shape"
                ));
            }
            let elements = other.elements.clone();
            if matches!(extent, Extent::SameSize(_))
                && variable.buffer_len(&elements)? != other.variable.buffer_len(&elements)?
            {
                return refuse(&format!(
                    "`{name}` has elements of another size: give bytes, or `npy:{name}` for as many"
                ));
            }
            Ok(elements)
        }
    }
}

/// A shape as numpy writes it.
fn show(shape: &[usize]) -> String {
    let lengths: Vec<_> = shape.iter().map(usize::to_string).collect();
    format!("({}{})", lengths.join(", "), if shape.len() == 1 { "," } else { "" })
}

/// How many items a shape has. An overflow gives a number that exceeds every limit.
fn count(shape: &[usize]) -> usize {
    shape.iter().copied().fold(1, usize::saturating_mul)
}

/// Calls `visit` with the offset of each item of a strided array, in row-major order. An axis is a
/// length and a stride.
fn for_each_offset(axes: &[(usize, usize)], start: usize, visit: &mut dyn FnMut(usize)) {
    let Some((&(len, stride), inner)) = axes.split_first() else { return visit(start) };
    for index in 0..len {
        for_each_offset(inner, start + index * stride, visit);
    }
}
