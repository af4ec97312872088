//! [`GpuProgram`]: a WGSL shader with its buffers and dispatches, and its serialized form.
//!
//! Results are cached under the hash of a [`Request`], which contains the serialized program. So
//! the encoding is *canonical*: each program has exactly one. Input data belongs to the request and
//! not to the program, so a program is compiled once for all inputs. Output buffers become the
//! files of the *reply*, the request's result.
//!
//! Invariant: a decoded program is within its `limits`, and all binding indices in it are valid.
//! The shader text is not parsed here. A `Refusal` is the error that says why a program may not
//! run.

use serde::{Deserialize, Serialize};

use super::limits;
use crate::error::{EvalError, Refusal};
use crate::request::{Program, RelPath, Request};

/// The format version, which is the first byte of the encoding.
const PROGRAM_V1: u8 = 1;
/// The same form, for shaders that version 0.1 may compile wrongly. Those nodes refuse it, and
/// their answers have other ids.
const PROGRAM_V2: u8 = 2;

/// A WGSL compute program.
///
/// The encoding depends on the order of fields and variants in this and the nested types. They are
/// therefore *append-only*: never reorder, remove or insert any.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GpuProgram {
    /// The WGSL text.
    pub shader: String,
    /// Its buffers, one for each `@binding` of the shader.
    pub bindings: Vec<Binding>,
    /// What runs, in order. Each dispatch sees what earlier ones wrote.
    pub stages: Vec<Stage>,
}

/// One buffer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Binding {
    /// The shader's `@group`.
    pub group: u32,
    /// The shader's `@binding`.
    pub binding: u32,
    /// The name of the request's input file or the reply's output file; `stdin` and `stdout` mean
    /// those streams.
    pub name: RelPath,
    /// What it is used for.
    pub kind: Kind,
}

/// What a buffer is used for. Append-only.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Kind {
    /// Filled from an input, padded with zeros to a multiple of four bytes.
    Input,
    /// Zeros at first; an output of the reply.
    Output(Size),
    /// Filled from an input as `Input` is; an output of the reply.
    InOut,
    /// Zeros at first; not part of the reply.
    Scratch(Size),
}

/// The size of a buffer. Append-only.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Size {
    /// A number of bytes.
    Bytes(u64),
    /// The size of another buffer, times `times`, divided by `over`, rounded up to a multiple of
    /// four. For example, `times: 1, over: 2` gives 12 bytes if the other buffer has 20.
    Of {
        /// The other buffer's index in [`GpuProgram::bindings`]. It must be an input or have a
        /// fixed size.
        binding: u32,
        /// The factor.
        times: u32,
        /// The divisor.
        over: u32,
    },
}

/// Dispatches that are repeated together.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stage {
    /// How many times the dispatches run. At least 1.
    pub repeat: u32,
    /// The dispatches of one repetition, in order.
    pub dispatches: Vec<Dispatch>,
}

/// One dispatch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dispatch {
    /// The shader's entry point.
    pub entry: String,
    /// How many workgroups.
    pub groups: Groups,
}

/// How many workgroups run. Append-only.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Groups {
    /// Numbers in x, y and z.
    Fixed([u32; 3]),
    /// Enough workgroups along x to give one invocation to every `stride` bytes of a buffer.
    Cover {
        /// The buffer's index in [`GpuProgram::bindings`].
        binding: u32,
        /// Bytes of one element.
        stride: u32,
    },
}

/// A part of a program, by its index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Part {
    Shader,
    Binding(usize),
    Stage(usize),
    /// The index of the stage, and that of the dispatch in it.
    Dispatch(usize, usize),
}

impl GpuProgram {
    /// A request to run this program, to which the caller adds the inputs. It is marked `Portable`,
    /// which lets other machines reuse its reply, so the shader must give identical results on
    /// every device.
    pub fn request(&self) -> Result<Request, EvalError> {
        Ok(Request::new(Program::gpu(self.encode()?)))
    }

    /// The canonical bytes: a version byte, then the postcard form.
    pub fn encode(&self) -> Result<Vec<u8>, EvalError> {
        self.check()?;
        let is_suspect = super::suspect::may_be_miscompiled(&self.shader);
        postcard::to_vec(&(if is_suspect { PROGRAM_V2 } else { PROGRAM_V1 }, self))
            .map_err(|error| EvalError::Failed(error.to_string()))
    }

    /// Decodes a program from its canonical bytes.
    pub fn decode(bytes: &[u8]) -> Result<Self, EvalError> {
        let malformed = |why: &str| Refusal::Shader(format!("not a GPU program: {why}"));
        check_limit("bytes of the program", bytes.len(), limits::MAX_PROGRAM_BYTES)?;
        let (&version, body) = bytes.split_first().ok_or_else(|| malformed("it is empty"))?;
        if ![PROGRAM_V1, PROGRAM_V2].contains(&version) {
            return Err(malformed(&format!("format version {version} is not supported")).into());
        }
        let (program, rest) = postcard::take_from_bytes::<Self>(body)
            .map_err(|error| malformed(&error.to_string()))?;
        if !rest.is_empty() {
            return Err(malformed("there are bytes after its end").into());
        }
        program.check()?;
        // Postcard accepts overlong varints, which would give one program several hashes.
        if program.encode()?[1..] != *body {
            return Err(malformed("its encoding is not canonical").into());
        }
        Ok(program)
    }

    /// The size in bytes of each binding's buffer. `input_len` returns the length of the input with
    /// a given name.
    pub fn sizes(&self, input_len: impl Fn(&str) -> Option<u64>) -> Result<Vec<u64>, EvalError> {
        let refuse = |binding: &Binding, why: &str| Refusal::Binding {
            name: binding.name.as_str().to_owned(),
            why: why.to_owned(),
        };
        let independent_size = |binding: &Binding| match &binding.kind {
            Kind::Input | Kind::InOut => {
                let len = input_len(binding.name.as_str())
                    .ok_or_else(|| refuse(binding, "the request has no such input"))?;
                let padded = len.checked_next_multiple_of(4).filter(|len| *len > 0);
                padded.map(Some).ok_or_else(|| refuse(binding, "an input may not be empty"))
            }
            Kind::Output(Size::Bytes(bytes)) | Kind::Scratch(Size::Bytes(bytes)) => {
                Ok(Some(*bytes))
            }
            Kind::Output(Size::Of { .. }) | Kind::Scratch(Size::Of { .. }) => Ok(None),
        };
        // First the sizes that do not depend on another buffer's, then the others.
        let independent_sizes =
            self.bindings.iter().map(independent_size).collect::<Result<Vec<_>, Refusal>>()?;
        let size = |(binding, independent): (&Binding, &Option<u64>)| {
            let Some(&Size::Of { binding: base, times, over }) = binding.declared_size() else {
                return independent.ok_or_else(|| refuse(binding, "it has no size"));
            };
            let base_size = independent_sizes.get(base as usize).copied().flatten().unwrap_or(0);
            base_size
                .checked_mul(u64::from(times))
                .map(|bytes| bytes.div_ceil(u64::from(over.max(1))))
                .and_then(|bytes| bytes.checked_next_multiple_of(4))
                .filter(|bytes| *bytes > 0)
                .ok_or_else(|| refuse(binding, "its size is zero or too large"))
        };
        Ok(self
            .bindings
            .iter()
            .zip(&independent_sizes)
            .map(size)
            .collect::<Result<_, Refusal>>()?)
    }

    /// The entry points in use, each once.
    pub fn entries(&self) -> impl Iterator<Item = &str> {
        let dispatches = || {
            self.stages
                .iter()
                .flat_map(|stage| &stage.dispatches)
                .map(|dispatch| dispatch.entry.as_str())
        };
        dispatches()
            .enumerate()
            .filter(move |(index, entry)| {
                !dispatches().take(*index).any(|earlier| earlier == *entry)
            })
            .map(|(_, entry)| entry)
    }

    /// Checks the invariant of this module.
    fn check(&self) -> Result<(), EvalError> {
        self.check_parts().map_err(|(_, error)| error)
    }

    /// Like `check`, and also says where the mistake is. If something is missing or there is too
    /// much of it, that is the last part of its kind.
    pub(crate) fn check_parts(&self) -> Result<(), (Part, EvalError)> {
        let at = |part| move |error| (part, error);
        let refuse = |part, why: &str| Err((part, Refusal::Shader(why.to_owned()).into()));
        let last_binding = Part::Binding(self.bindings.len().saturating_sub(1));
        let last_stage = Part::Stage(self.stages.len().saturating_sub(1));
        check_limit("bytes of the shader", self.shader.len(), limits::MAX_SHADER_BYTES)
            .map_err(at(Part::Shader))?;
        check_limit("bindings", self.bindings.len(), limits::MAX_BINDINGS)
            .map_err(at(last_binding))?;
        // The `+ 1` counts the stage itself.
        let count = self.stages.iter().map(|stage| stage.dispatches.len() + 1).sum::<usize>();
        check_limit("stages and dispatches", count, limits::MAX_STAGES_AND_DISPATCHES)
            .map_err(at(last_stage))?;
        for (index, binding) in self.bindings.iter().enumerate() {
            self.check_binding(binding, &self.bindings[..index])
                .map_err(at(Part::Binding(index)))?;
        }
        if !self.bindings.iter().any(Binding::is_output) {
            return refuse(last_binding, "it has no output");
        }
        if self.stages.iter().all(|stage| stage.dispatches.is_empty()) {
            return refuse(last_stage, "it has no dispatch");
        }
        let mut total_dispatches = 0;
        for (index, stage) in self.stages.iter().enumerate() {
            if stage.repeat == 0 {
                return refuse(Part::Stage(index), "a stage has `repeat = 0`");
            }
            total_dispatches += u64::from(stage.repeat) * stage.dispatches.len() as u64;
            for (position, dispatch) in stage.dispatches.iter().enumerate() {
                self.check_dispatch(dispatch).map_err(at(Part::Dispatch(index, position)))?;
            }
        }
        check_limit("dispatches", total_dispatches, limits::MAX_DISPATCHES).map_err(at(last_stage))
    }

    fn check_binding(&self, binding: &Binding, earlier: &[Binding]) -> Result<(), EvalError> {
        let name = binding.name.as_str();
        let refuse =
            |why: &str| Err(Refusal::Binding { name: name.to_owned(), why: why.to_owned() }.into());
        if binding.group >= limits::MAX_BIND_GROUPS
            || binding.binding >= limits::BINDING_NUMBER_LIMIT
        {
            return refuse(&format!(
                "groups go up to {}, bindings to {}",
                limits::MAX_BIND_GROUPS - 1,
                limits::BINDING_NUMBER_LIMIT - 1
            ));
        }
        if earlier
            .iter()
            .any(|other| (other.group, other.binding) == (binding.group, binding.binding))
        {
            return refuse("another binding has the same group and number");
        }
        if earlier.iter().any(|other| other.name == binding.name) {
            return refuse("another binding has the same name");
        }
        if (name == "stdin" && binding.is_output()) || (name == "stdout" && binding.is_input()) {
            return refuse("`stdin` is an input, `stdout` an output");
        }
        match &binding.kind {
            Kind::Input | Kind::InOut => Ok(()),
            Kind::Output(Size::Bytes(bytes)) | Kind::Scratch(Size::Bytes(bytes)) => {
                if *bytes == 0 || !bytes.is_multiple_of(4) {
                    refuse("its size is not a positive multiple of four")
                } else {
                    Ok(())
                }
            }
            Kind::Output(Size::Of { binding: other, over, .. })
            | Kind::Scratch(Size::Of { binding: other, over, .. }) => {
                let is_independent =
                    |other: &Binding| !matches!(other.declared_size(), Some(Size::Of { .. }));
                let has_base = self.bindings.get(*other as usize).is_some_and(is_independent);
                if has_base && *over > 0 {
                    Ok(())
                } else {
                    refuse("its size refers to a binding that is no input and has no fixed size")
                }
            }
        }
    }

    fn check_dispatch(&self, dispatch: &Dispatch) -> Result<(), EvalError> {
        let refuse = |why: &str| {
            Err(Refusal::Entry { entry: dispatch.entry.clone(), why: why.to_owned() }.into())
        };
        match dispatch.groups {
            Groups::Fixed(groups) if groups.contains(&0) => {
                refuse("workgroups go from 1 upwards in each direction")
            }
            Groups::Cover { stride: 0, .. } => refuse("its `stride` is zero"),
            Groups::Cover { binding, .. } if binding as usize >= self.bindings.len() => {
                refuse("it covers a binding that does not exist")
            }
            Groups::Fixed(_) | Groups::Cover { .. } => Ok(()),
        }
    }
}

impl Binding {
    /// Whether it is filled from an input of the request.
    #[must_use]
    pub fn is_input(&self) -> bool {
        matches!(self.kind, Kind::Input | Kind::InOut)
    }

    /// Whether it is an output of the reply.
    #[must_use]
    pub fn is_output(&self) -> bool {
        matches!(self.kind, Kind::Output(_) | Kind::InOut)
    }

    /// The size that the program declares. `None` if the size is that of an input.
    fn declared_size(&self) -> Option<&Size> {
        match &self.kind {
            Kind::Input | Kind::InOut => None,
            Kind::Output(size) | Kind::Scratch(size) => Some(size),
        }
    }
}

/// Fails if `found` exceeds `bound`. `rule` names the quantity in the error message.
pub(super) fn check_limit(
    rule: &str,
    found: impl TryInto<u64>,
    bound: impl TryInto<u64>,
) -> Result<(), EvalError> {
    let (found, bound) =
        (found.try_into().unwrap_or(u64::MAX), bound.try_into().unwrap_or(u64::MAX));
    if found > bound {
        Err(Refusal::TooLarge { rule: rule.to_owned(), found, bound }.into())
    } else {
        Ok(())
    }
}
