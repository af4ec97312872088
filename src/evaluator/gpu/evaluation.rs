//! Translates between the node's generic requests and a GPU worker process, for one run of a
//! [`GpuProgram`]. The device's queue uses it before and after the run.
//!
//! [`Evaluation::new`] checks a [`Job`] (a request with the bytes of its program and inputs) and
//! builds the worker's command. [`Evaluation::reply`] turns the output buffers into a [`Reply`].
//!
//! Requests and replies are shaped like those of a process, with stdin, stdout and files. Buffers
//! map to them by name: `stdin` and `stdout` are those streams, and any other name is a file.
//! A `Binding` is the program's declaration of one buffer.

use std::sync::LazyLock;
use std::time::Duration;

use bytes::Bytes;
use smol_str::SmolStr;

use super::limits::{GpuLimits, MAX_STEPS};
use super::program::{Binding, GpuProgram};
use super::shader::check_nesting;
use super::worker::protocol::Command;
use crate::compact::SortCompact;
use crate::error::{EvalError, LimitHit, Refusal};
use crate::evaluator::Job;
use crate::limits::MAX_PAYLOAD;
use crate::reply::{Facts, OutputFile, Payload, Reply, Status};
use crate::request::{Class, Slot};

/// The platform that is recorded in a reply's metadata, for example `x86_64-linux`.
static PLATFORM: LazyLock<SmolStr> = LazyLock::new(|| {
    smol_str::format_smolstr!("{}-{}", std::env::consts::ARCH, std::env::consts::OS)
});

/// A request that was checked against its program and the limits.
pub(super) struct Evaluation {
    /// The command for the worker.
    pub(super) command: Command,
    /// The data sent with the command: the encoded program, then the inputs in binding order.
    pub(super) payloads: Vec<Bytes>,
    /// The bindings that are outputs, with their sizes in bytes.
    outputs: Vec<(Binding, u64)>,
}

impl Evaluation {
    /// Checks a request, and prepares what its worker needs.
    pub(super) fn new(job: &Job, limits: &GpuLimits) -> Result<Self, EvalError> {
        let program = GpuProgram::decode(&job.code)?;
        // A cheap check, so that text that would overflow the parser's stack never reaches a
        // worker.
        check_nesting(&program.shader)?;
        let is_input = |name: &str| {
            program
                .bindings
                .iter()
                .any(|binding| binding.is_input() && binding.name.as_str() == name)
        };
        let names = job.inputs.iter().map(|(slot, _)| binding_name(slot).unwrap_or("(not a file)"));
        if let Some(name) = names.into_iter().find(|name| !is_input(name)) {
            let why = "the program has no such input".to_owned();
            return Err(Refusal::Binding { name: name.to_owned(), why }.into());
        }
        // The size of every buffer, in binding order. It may depend on the lengths of the inputs.
        let sizes = program.sizes(|wanted| input(job, wanted).map(|bytes| bytes.len() as u64))?;
        let options = &job.request.options;
        let memory = sizes.iter().copied().fold(0, u64::saturating_add);
        let bound = options.memory.unwrap_or(u64::MAX).min(limits.memory);
        if memory > bound {
            return Err(LimitHit::DeviceMemory { bound }.into());
        }
        let inputs = program.bindings.iter().filter(|binding| binding.is_input());
        let inputs = inputs.filter_map(|binding| input(job, binding.name.as_str()).cloned());
        let payloads = [job.code.clone()].into_iter().chain(inputs).collect();
        let outputs = program.bindings.into_iter().zip(sizes);
        let outputs = outputs.filter(|(binding, _)| binding.is_output()).collect();
        // The budget of loop iterations for each invocation of the shader.
        let steps = options.steps.and_then(|steps| u32::try_from(steps).ok()).unwrap_or(MAX_STEPS);
        // A portable request must give identical results on every device, which the worker
        // enforces.
        let portable = job.request.class == Class::Portable;
        let command = Command::Run { portable, max_steps: steps.min(MAX_STEPS) };
        let evaluation = Self { command, payloads, outputs };
        let bound = options.output.unwrap_or(MAX_PAYLOAD).min(MAX_PAYLOAD);
        if evaluation.output_bytes() > bound {
            return Err(LimitHit::Output { bound }.into());
        }
        Ok(evaluation)
    }

    /// Bytes of all outputs together.
    pub(super) fn output_bytes(&self) -> u64 {
        self.outputs.iter().map(|(_, size)| size).sum()
    }

    /// Builds the reply from the worker's outputs, which are in binding order. `duration` and
    /// `evaluator` (its version and the kind of GPU) only go into `Facts`, the reply's metadata.
    pub(super) fn reply(
        &self,
        outputs: Vec<Bytes>,
        duration: Duration,
        evaluator: &SmolStr,
    ) -> Result<Reply, EvalError> {
        let sizes = self.outputs.iter().map(|(_, size)| *size);
        if !sizes.eq(outputs.iter().map(|output| output.len() as u64)) {
            return Err(EvalError::Failed(
                "the GPU worker returned outputs of other sizes".to_owned(),
            ));
        }
        let facts =
            Facts { duration, fuel: None, host: PLATFORM.clone(), evaluator: evaluator.clone() };
        let mut reply =
            Reply { status: Status::Exit(0), stdout: None, stderr: None, files: Vec::new(), facts };
        for ((binding, _), output) in self.outputs.iter().zip(outputs) {
            let (path, data) = (binding.name.clone(), Payload::Inline(output));
            if path.as_str() == "stdout" {
                reply.stdout = Some(data);
            } else {
                reply.files.push(OutputFile { path, executable: false, data });
            }
        }
        reply.files.sort_compact_by(|one, other| one.path.cmp(&other.path));
        Ok(reply)
    }
}

/// The bytes of the input for the binding named `wanted`.
fn input<'a>(job: &'a Job, wanted: &str) -> Option<&'a Bytes> {
    job.inputs.iter().find(|(slot, _)| binding_name(slot) == Some(wanted)).map(|(_, bytes)| bytes)
}

/// The binding name for the destination of an input. `None` for kinds of input that GPU programs do
/// not support.
fn binding_name(slot: &Slot) -> Option<&str> {
    match slot {
        Slot::Stdin => Some("stdin"),
        Slot::File(path) => Some(path.as_str()),
        Slot::Directory(_) | Slot::Name => None,
    }
}
