//! The Rust counterparts of the types in `wit/evalmesh.wit`.
//!
//! A WebAssembly component exports `evaluate(question) -> answer`, where the question holds its
//! inputs and the answer its outputs. While it runs, it may call the host's `ask(request) -> reply`
//! to have another program evaluated, which is called a nested request.
//!
//! Types whose names start with `Guest` come from the component. Their strings and lists still
//! point into its memory, so that the host can check sizes before it copies anything. All other
//! types are passed to the component.

use wasmtime::component::{ComponentType, Lift, Lower, WasmList, WasmStr};

use crate::evaluator::Job;
use crate::reply::{Payload, Reply, Status};
use crate::request::{Slot, mounts};

/// The argument of `evaluate`.
#[derive(ComponentType, Lower)]
#[component(record)]
pub(super) struct Question<'a> {
    arguments: &'a [String],
    variables: Vec<Variable<'a>>,
    /// Standard input.
    input: Option<&'a [u8]>,
    files: Vec<File<'a>>,
}

/// An environment variable.
#[derive(ComponentType, Lower)]
#[component(record)]
pub(super) struct Variable<'a> {
    name: &'a str,
    value: &'a str,
}

#[derive(ComponentType, Lower)]
#[component(record)]
pub(super) struct File<'a> {
    path: &'a str,
    data: &'a [u8],
}

/// The result of `evaluate`: exit status, standard output and output files.
#[derive(ComponentType, Lift)]
#[component(record)]
pub(super) struct GuestAnswer {
    pub(super) status: i32,
    pub(super) output: WasmList<u8>,
    pub(super) files: WasmList<GuestFile>,
}

#[derive(ComponentType, Lift)]
#[component(record)]
pub(super) struct GuestFile {
    pub(super) path: WasmStr,
    pub(super) data: WasmList<u8>,
}

#[derive(ComponentType, Lift)]
#[component(record)]
pub(super) struct GuestVariable {
    pub(super) name: WasmStr,
    pub(super) value: WasmStr,
}

/// The inputs of a nested request.
#[derive(ComponentType, Lift)]
#[component(record)]
pub(super) struct GuestQuestion {
    pub(super) arguments: WasmList<WasmStr>,
    pub(super) variables: WasmList<GuestVariable>,
    pub(super) input: Option<WasmList<u8>>,
    pub(super) files: WasmList<GuestFile>,
}

/// The argument of `ask`.
#[derive(ComponentType, Lift)]
#[component(record)]
pub(super) struct GuestRequest {
    /// The wasm program to run. `None` means the calling component itself.
    pub(super) program: Option<WasmList<u8>>,
    /// The name of the entry point. Empty for the default one.
    pub(super) entry: WasmStr,
    /// The permissions of the nested program, which must be a subset of the caller's.
    pub(super) capabilities: WasmList<WasmStr>,
    pub(super) question: GuestQuestion,
}

/// How a nested program ended: with an exit status, or with the number of a `TrapCode`.
#[derive(ComponentType, Lower)]
#[component(variant)]
pub(super) enum Ending {
    #[component(name = "exit")]
    Exit(i32),
    #[component(name = "trap")]
    Trap(u8),
}

/// The result of `ask`.
#[derive(ComponentType, Lower)]
#[component(record)]
pub(super) struct NestedReply {
    ending: Ending,
    output: Vec<u8>,
    files: Vec<ReplyFile>,
}

#[derive(ComponentType, Lower)]
#[component(record)]
pub(super) struct ReplyFile {
    path: String,
    data: Vec<u8>,
}

impl NestedReply {
    /// Converts the nested program's result for the component. Its stderr is dropped.
    pub(super) fn new(reply: Reply) -> Self {
        let content = |payload: Payload| payload.bytes().map_or_default(|bytes| bytes.to_vec());
        NestedReply {
            ending: match reply.status {
                Status::Exit(code) => Ending::Exit(code),
                Status::Trap(code) => Ending::Trap(code as u8),
            },
            output: reply.stdout.map_or_default(content),
            files: reply
                .files
                .into_iter()
                .map(|file| ReplyFile { path: file.path.into(), data: content(file.data) })
                .collect(),
        }
    }
}

impl<'a> Question<'a> {
    /// Borrows the inputs of a job, which is one evaluation of a program. Components get no empty
    /// directories and no program name (`argv[0]`).
    pub(super) fn new(job: &'a Job) -> Self {
        let request = &job.request;
        let files = job.inputs.iter().filter_map(|(slot, bytes)| match slot {
            Slot::File(path) if mounts::is_table(request, path) => None,
            Slot::File(path) => Some(File { path: path.as_str(), data: bytes }),
            Slot::Stdin | Slot::Directory(_) | Slot::Name => None,
        });
        Question {
            arguments: &request.args,
            variables: request.env.iter().map(|(name, value)| Variable { name, value }).collect(),
            input: job.stdin().map(|stdin| &stdin[..]),
            files: files.collect(),
        }
    }
}
