//! Requests: the questions that nodes answer, and their ids.
//!
//! A request is a program with its inputs. An *evaluator* runs it, and the node *records* the
//! result (the *reply*, or answer) under the request's id, for reuse by itself and its peers. A
//! `Payload` is a byte string, given by value or as a `BlobRef`: its digest and length.
//!
//! The id of a request is the hash of its canonical bytes. These contain everything that can change
//! the answer: engine, ABI, program, entry point, arguments, environment, capabilities, class and
//! scope. They contain inputs by digest, so it makes no difference how a payload is given.
//! They do not contain the [`Options`]. `tests/it/request_id.rs` checks this for every field.

mod label;
#[cfg_attr(
    not(all(feature = "cli", feature = "wasm")),
    expect(dead_code, reason = "it connects the command line with the evaluator")
)]
pub(crate) mod mounts;
mod options;
mod text;
mod wasm_abi;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub(crate) use self::label::{Label, Tenure};
pub(crate) use self::options::Terms;
pub use self::options::{Accept, AnswerFrom, Options};
pub use self::text::{Name, RelPath};
pub(crate) use self::wasm_abi::WasmAbi;
use crate::id::ContentId;
use crate::limits::{MAX_INPUTS, MAX_REQUEST_TEXT};
use crate::payload::{BlobRef, Payload};

/// The version byte of the canonical bytes.
const CANONICAL_V1: u8 = 1;

/// Why a request is malformed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum RequestError {
    /// A path is not a [`RelPath`].
    #[error("`{0}` is not a relative path without `.`, `..`, empty components or NUL")]
    Path(String),
    /// A capability, scope or device class is not a [`Name`].
    #[error("`{0}` is not a name of lower-case letters, digits and `-_./:`")]
    Name(String),
    /// An argument or variable contains a NUL, or the name of a variable is empty or contains `=`.
    #[error("argument or variable `{0}` holds a NUL or `=`, or is empty")]
    Text(String),
    /// Something is too large.
    #[error("{what} is {found}, the bound is {bound}")]
    TooLarge {
        /// What is too large.
        what: String,
        /// How large it is.
        found: u64,
        /// How large it may be.
        bound: u64,
    },
    /// An input is the output of a request that was not evaluated yet.
    #[error("an input is the output of another request that is not resolved yet")]
    Unresolved,
    /// The request that an input comes from does not have this output.
    #[error("the request that an input comes from has no output `{0}`")]
    NoSuchOutput(String),
    /// The request cannot be encoded.
    #[error("not a canonical request: {0}")]
    Encoding(String),
}

/// The kind of evaluator. Part of every id, so new ones must be added at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Engine {
    /// WebAssembly modules.
    Wasm,
    /// GPU compute shaders.
    Gpu,
    /// Functions that the embedding process has registered, and replies that it computed by other
    /// means and passed to `Node::record`.
    Host,
    /// Tools: functions that the caller runs itself on a cache miss, such as an agent's file
    /// search. The request includes hashes of the files that they read.
    Tool,
}

impl fmt::Display for Engine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Wasm => "wasm",
            Self::Gpu => "gpu",
            Self::Host => "host",
            Self::Tool => "tool",
        })
    }
}

/// How reproducible the answer is. Part of every id, so new ones must be added at the end.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Class {
    /// Every node computes the same bytes.
    Portable,
    /// All devices of this class compute the same bytes.
    Device(Name),
    /// Not reproducible, but recorded and reused: for example a web page or the response of a
    /// language model. Of several recorded answers the latest is used.
    Observed,
    /// Never recorded or shared: evaluated again for each caller.
    Volatile,
    /// An evaluation with side effects. It runs once for each caller, and is recorded only for
    /// history.
    Effectful,
}

impl Class {
    /// Whether a recorded reply may be returned again.
    #[must_use]
    pub fn is_memoised(&self) -> bool {
        matches!(self, Self::Portable | Self::Device(_) | Self::Observed)
    }

    /// Whether the same bytes can be computed again.
    #[must_use]
    pub fn is_reproducible(&self) -> bool {
        matches!(self, Self::Portable | Self::Device(_))
    }
}

impl fmt::Display for Class {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Portable => f.write_str("portable"),
            Self::Device(name) => write!(f, "device:{name}"),
            Self::Observed => f.write_str("observed"),
            Self::Volatile => f.write_str("volatile"),
            Self::Effectful => f.write_str("effectful"),
        }
    }
}

/// The code of a program.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Code {
    /// A module or shader, by value or by digest.
    Bytes(Payload),
    /// Code that nodes do not have as bytes: a function of the embedding process, a tool, or a
    /// reply that was passed to `Node::record`.
    Opaque {
        /// Tells apart programs of the same kind. Empty if there is only one.
        key: Bytes,
        /// Its kind, for example the name of the function or tool.
        kind: Name,
        /// Must be increased when its behaviour changes.
        version: u32,
    },
}

/// A program.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Program {
    /// The evaluator that runs it.
    pub engine: Engine,
    /// The version of the interface between program and evaluator. The constructors set it. It
    /// is part of the id, so raising it keeps old answers from being reused.
    pub abi: u32,
    /// The code.
    pub code: Code,
    /// The entry point. Empty for the engine's default.
    pub entry: String,
}

impl Program {
    /// A WebAssembly module, or a component. It gets the oldest ABI that serves its imports, so
    /// that older nodes and their answers stay usable.
    #[must_use]
    pub fn wasm(module: impl Into<Bytes>) -> Self {
        let module = module.into();
        let abi = WasmAbi::for_program(&module) as u32;
        let code = Code::Bytes(Payload::Inline(module));
        Self { engine: Engine::Wasm, abi, code, entry: String::new() }
    }

    /// A GPU program, encoded by
    /// [`GpuProgram::encode`](crate::evaluator::gpu::GpuProgram::encode).
    #[must_use]
    pub fn gpu(program: impl Into<Bytes>) -> Self {
        let code = Code::Bytes(Payload::Inline(program.into()));
        Self { engine: Engine::Gpu, abi: 2, code, entry: String::new() }
    }

    /// A function that the embedding process has registered under `name`.
    pub fn host(name: &str, version: u32) -> Result<Self, RequestError> {
        let code = Code::Opaque { key: Bytes::new(), kind: name.parse()?, version };
        Ok(Self { engine: Engine::Host, abi: 1, code, entry: String::new() })
    }

    /// Sets the entry point.
    #[must_use]
    pub fn entry(mut self, entry: impl Into<String>) -> Self {
        self.entry = entry.into();
        self
    }
}

/// How an input is presented to the program. Part of every id, so new variants must be added at the
/// end.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Slot {
    /// Standard input.
    Stdin,
    /// The file with this path.
    File(RelPath),
    /// A directory with this path, which may be empty. Its input has no bytes.
    Directory(RelPath),
    /// The name by which the program is called, `argv[0]`.
    Name,
}

/// Where an input comes from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Source {
    /// Bytes, by value or by digest.
    Payload(Payload),
    /// The output of another request, which is evaluated first.
    Output(Box<Request>, OutputName),
}

/// The name of an output.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum OutputName {
    /// Standard output.
    Stdout,
    /// The file with this path.
    File(RelPath),
}

/// A question: a program with its inputs. `Eval::eval` answers it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// The program.
    pub program: Program,
    /// Its inputs.
    pub inputs: BTreeMap<Slot, Source>,
    /// Its arguments, without the name of the program.
    pub args: Vec<String>,
    /// Its environment variables.
    pub env: BTreeMap<String, String>,
    /// Permissions that the program needs, for example to make nested requests. A node refuses the
    /// request unless it grants them all.
    pub capabilities: BTreeSet<Name>,
    /// How reproducible the answer is.
    pub class: Class,
    /// A namespace. Requests in different scopes never share an answer.
    pub scope: Option<Name>,
    /// Resource limits and other settings that are not part of the id.
    pub options: Options,
}

impl Request {
    /// The payloads of the program and the inputs. Skips opaque code, and inputs that are outputs
    /// of other requests.
    pub(crate) fn payloads(&self) -> impl Iterator<Item = &Payload> {
        let code = match &self.program.code {
            Code::Bytes(payload) => Some(payload),
            Code::Opaque { .. } => None,
        };
        let inputs = self.inputs.values().filter_map(|source| match source {
            Source::Payload(payload) => Some(payload),
            Source::Output(..) => None,
        });
        code.into_iter().chain(inputs)
    }

    /// As [`Self::payloads`], but mutable.
    #[cfg(feature = "node")]
    pub(crate) fn payloads_mut(&mut self) -> impl Iterator<Item = &mut Payload> {
        let code = match &mut self.program.code {
            Code::Bytes(payload) => Some(payload),
            Code::Opaque { .. } => None,
        };
        let inputs = self.inputs.values_mut().filter_map(|source| match source {
            Source::Payload(payload) => Some(payload),
            Source::Output(..) => None,
        });
        code.into_iter().chain(inputs)
    }

    /// Whether the caller accepts an answer that was recorded earlier.
    #[must_use]
    pub fn accepts_recorded(&self) -> bool {
        self.class.is_memoised() && self.options.answer_from != AnswerFrom::ComputedOnly
    }

    /// A request without inputs. Its class is `Observed` for host functions, else `Portable`.
    #[must_use]
    pub fn new(program: Program) -> Self {
        let class = if program.engine == Engine::Host { Class::Observed } else { Class::Portable };
        Self {
            program,
            inputs: BTreeMap::new(),
            args: Vec::new(),
            env: BTreeMap::new(),
            capabilities: BTreeSet::new(),
            class,
            scope: None,
            options: Options::default(),
        }
    }

    /// Adds an argument.
    #[must_use]
    pub fn arg(mut self, arg: impl Into<String>) -> Self {
        self.args.push(arg.into());
        self
    }

    /// Sets an environment variable.
    #[must_use]
    pub fn env(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.env.insert(name.into(), value.into());
        self
    }

    /// Sets the standard input. A wasm program that reads it, but was given none, ends with
    /// [`TrapCode::NoInput`](crate::reply::TrapCode::NoInput).
    #[must_use]
    pub fn stdin(self, bytes: impl Into<Bytes>) -> Self {
        self.input(Slot::Stdin, Source::Payload(Payload::Inline(bytes.into())))
    }

    /// Adds an input file.
    pub fn file(self, path: &str, bytes: impl Into<Bytes>) -> Result<Self, RequestError> {
        Ok(self.input(Slot::File(path.parse()?), Source::Payload(Payload::Inline(bytes.into()))))
    }

    /// Sets an input.
    #[must_use]
    pub fn input(mut self, slot: Slot, source: Source) -> Self {
        self.inputs.insert(slot, source);
        self
    }

    /// Adds a capability.
    #[must_use]
    pub fn capability(mut self, capability: Name) -> Self {
        self.capabilities.insert(capability);
        self
    }

    /// Sets the class.
    #[must_use]
    pub fn class(mut self, class: Class) -> Self {
        self.class = class;
        self
    }

    /// Sets the scope.
    #[must_use]
    pub fn scope(mut self, scope: Name) -> Self {
        self.scope = Some(scope);
        self
    }

    /// Sets how long the caller waits.
    #[must_use]
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.options.timeout = Some(timeout);
        self
    }

    /// Sets where the answer may come from.
    #[must_use]
    pub fn answer_from(mut self, answer_from: AnswerFrom) -> Self {
        self.options.answer_from = answer_from;
        self
    }

    /// Sets whose recorded answers are accepted.
    #[must_use]
    pub fn accept(mut self, accept: Accept) -> Self {
        self.options.accept = Some(accept);
        self
    }

    /// The label by which recorded answers are listed and counted: the `kind` of opaque code, else
    /// the name of the engine.
    #[must_use]
    pub fn kind(&self) -> Name {
        match &self.program.code {
            Code::Opaque { kind, .. } => kind.clone(),
            Code::Bytes(_) => Name(smol_str::ToSmolStr::to_smolstr(&self.program.engine)),
        }
    }

    /// The id of this question.
    pub fn id(&self) -> Result<ContentId, RequestError> {
        Ok(ContentId::of(&self.canonical()?))
    }

    /// The canonical bytes: a version byte and the encoding of everything that can change the
    /// answer. Fails if an input is the output of another request that was not evaluated yet.
    pub fn canonical(&self) -> Result<Vec<u8>, RequestError> {
        self.check()?;
        let inputs = self.inputs.iter().map(|(slot, source)| match source {
            Source::Payload(payload) => Ok((slot, payload.blob_ref())),
            Source::Output(..) => Err(RequestError::Unresolved),
        });
        let canonical = CanonicalV1 {
            engine: self.program.engine,
            abi: self.program.abi,
            code: match &self.program.code {
                Code::Bytes(payload) => CanonicalCode::Bytes(payload.blob_ref()),
                Code::Opaque { key, kind, version } => {
                    CanonicalCode::Opaque { key, kind, version: *version }
                }
            },
            entry: &self.program.entry,
            inputs: inputs.collect::<Result<_, _>>()?,
            args: &self.args,
            env: &self.env,
            capabilities: &self.capabilities,
            class: &self.class,
            scope: self.scope.as_ref(),
        };
        // Most requests are shorter, and are encoded without growing the buffer.
        let mut bytes = Vec::with_capacity(256);
        bytes.push(CANONICAL_V1);
        postcard::to_extend(&canonical, &mut bytes)
            .map_err(|error| RequestError::Encoding(error.to_string()))?;
        Ok(bytes)
    }

    /// Rejects NULs, invalid variable names, too much text and too many inputs.
    fn check(&self) -> Result<(), RequestError> {
        let variable_is_bad = |name: &String| name.is_empty() || name.contains(['=', '\0']);
        let texts = self.args.iter().chain(self.env.values()).chain([&self.program.entry]);
        if let Some(bad) = texts.clone().find(|text| text.contains('\0')) {
            return Err(RequestError::Text(bad.clone()));
        }
        if let Some(bad) = self.env.keys().find(|name| variable_is_bad(name)) {
            return Err(RequestError::Text(bad.clone()));
        }
        let text_bytes: usize = texts.chain(self.env.keys()).map(String::len).sum();
        let bounds = [
            ("argument and environment text", text_bytes, MAX_REQUEST_TEXT),
            ("number of inputs", self.inputs.len(), MAX_INPUTS),
        ];
        match bounds.into_iter().find(|(_, found, bound)| found > bound) {
            Some((what, found, bound)) => Err(RequestError::TooLarge {
                what: what.to_owned(),
                found: found as u64,
                bound: bound as u64,
            }),
            None => Ok(()),
        }
    }
}

/// The content of the canonical bytes. Never change it: a new format needs a new version byte.
#[derive(Serialize)]
struct CanonicalV1<'a> {
    engine: Engine,
    abi: u32,
    code: CanonicalCode<'a>,
    entry: &'a str,
    inputs: Vec<(&'a Slot, BlobRef)>,
    args: &'a [String],
    env: &'a BTreeMap<String, String>,
    capabilities: &'a BTreeSet<Name>,
    class: &'a Class,
    scope: Option<&'a Name>,
}

#[derive(Serialize)]
enum CanonicalCode<'a> {
    Bytes(BlobRef),
    Opaque { key: &'a Bytes, kind: &'a Name, version: u32 },
}
