//! Host functions for *nested requests*: requests that a running wasm program sends to its node.
//!
//! A *request* names a program, its inputs and its *capabilities* (permissions). The *node*, this
//! evalmesh instance, evaluates it or finds it in a cache. The *reply* is the exit status and the
//! outputs. The *outer* request is that of the running program.
//!
//! The program starts a draft request with `program` or `program_self`, sets its fields one call at
//! a time, and submits it with `ask`. That blocks and returns a handle to the reply, which the
//! program reads with `status` and `output_*` and frees with `forget`. Each function returns a WASI
//! errno and writes any other result to `result_ptr`. `docs/reference/wasm.md` specifies them.
//!
//! If a nested evaluation fails with an error, the outer one does too. Errors such as timeouts
//! differ between nodes, so a deterministic program must not see them. A trap or a nonzero exit
//! status is not an error, but an ordinary reply.
//!
//! Invariant: a program gains nothing by nesting. A nested request has at most the capabilities of
//! the outer one, and only the time, memory and output that the outer one has left.

use std::sync::Arc;

use bytes::Bytes;
use wasmtime::{Caller, Linker};

use super::budget::{Budget, Usage};
use super::deadline::{Deadline, millis};
use super::host_call::{Dispatch, Errno, GuestMemory, HostError, HostResult};
use super::limits::{MAX_NESTED_REQUESTS, RunLimits};
use super::termination::Stop;
use crate::error::{EvalError, LimitHit, Refusal};
use crate::eval::{Answer, Origin};
use crate::evaluator::{Asker, Job, NESTING};
use crate::record::Upstream;
use crate::reply::{OutputFile, Payload, Reply, Status};
use crate::request::{Name, Program, RelPath, Request, Slot, Source, mounts};
use crate::thread_pool::ThreadPool;

/// The module from which programs import these functions.
pub(super) const MODULE: &str = "evalmesh";

/// The nested requests of one evaluation.
pub(super) struct NestedRequests {
    /// The node, which answers nested requests like any others.
    asker: Arc<dyn Asker>,
    /// The pool on which the outer evaluation runs.
    pool: ThreadPool,
    /// The request of the running program.
    outer: Arc<Request>,
    /// The wasm bytes of the running program, for `program_self`.
    code: Bytes,
    /// The full limits of the outer request, regardless of how much is used.
    limits: RunLimits,
    deadline: Deadline,
    /// The part of its memory limit that the program has not used. Updated before each host call.
    pub(super) remaining_memory: u64,
    /// The request under construction, and what has been charged to `budget` for it.
    draft: Option<(Request, Usage)>,
    /// The replies, indexed by handle. A freed reply leaves `None`, and handles are not reused.
    replies: Vec<Option<Reply>>,
    /// Limits the host memory that the evaluation uses, including the draft and the replies.
    budget: Budget,
    /// The id of each distinct nested request and the digest of its reply. They are recorded as the
    /// dependencies of the outer result.
    pub(super) upstream: Vec<Upstream>,
}

impl NestedRequests {
    /// Fails unless the request has the capability [`NESTING`] and `job`, the outer evaluation,
    /// runs on a node. An evaluator that is used on its own has nobody to ask.
    pub(super) fn new(
        job: &Job,
        pool: &ThreadPool,
        limits: &RunLimits,
        deadline: &Deadline,
        budget: &Budget,
    ) -> Result<Self, Refusal> {
        let granted =
            job.request.capabilities.iter().any(|capability| capability.as_str() == NESTING);
        let asker = job.asker.clone().filter(|_| granted);
        Ok(Self {
            asker: asker.ok_or_else(|| Refusal::Capability(NESTING.to_owned()))?,
            pool: pool.clone(),
            outer: Arc::clone(&job.request),
            code: job.code.clone(),
            limits: limits.clone(),
            deadline: deadline.clone(),
            remaining_memory: 0,
            draft: None,
            replies: Vec::new(),
            budget: budget.clone(),
            upstream: Vec::new(),
        })
    }

    /// Creates a request for `program`, or for the running program if `None`. It inherits the class
    /// (where the reply is reproducible) and scope (cache namespace) of the outer request.
    pub(super) fn new_request(&self, program: Option<Bytes>) -> Request {
        let mut request = Request::new(Program::wasm(program.unwrap_or_else(|| self.code.clone())));
        // The outer answer must be the same on a node that knows no later ABI.
        request.program.abi = request.program.abi.min(self.outer.program.abi);
        request.class = self.outer.class.clone();
        request.scope.clone_from(&self.outer.scope);
        request
    }

    /// Parses the path of an input file. `None` if it is invalid or reserved.
    pub(super) fn input_path(&self, path: &str) -> Option<RelPath> {
        path.parse().ok().filter(|path| !mounts::is_table(&self.outer, path))
    }

    /// Evaluates a request, stores the reply, and returns its handle. A `LimitHit` or a `Stop`
    /// ends the outer program, whereas an `Errno` is returned to it.
    fn evaluate(&mut self, mut request: Request) -> Result<u32, HostError> {
        if self.replies.len() >= MAX_NESTED_REQUESTS {
            return Err(LimitHit::FanOut { bound: MAX_NESTED_REQUESTS as u64 }.into());
        }
        if let Some(capability) = request.capabilities.difference(&self.outer.capabilities).next() {
            return Err(
                Stop::Error(Box::new(Refusal::Capability(capability.to_string()).into())).into()
            );
        }
        let options = &mut request.options;
        options.timeout = Some(self.deadline.remaining());
        options.cpu = self.deadline.remaining_cpu();
        options.memory = Some(self.remaining_memory);
        options.output = Some(self.budget.remaining());
        options.files = Some(self.limits.files);
        let (asker, deadline) = (Arc::clone(&self.asker), self.deadline.clone());
        let check_deadline = move || Ok(deadline.check()?);
        // The pool runs another task while this one blocks, so nesting cannot deadlock it.
        // `blocking` itself can fail, hence the two layers of `Result`.
        let answered = self
            .pool
            .blocking(move || asker.ask(request, &check_deadline))
            .and_then(|answer| answer);
        let Answer { id, reply, origin, .. } =
            answered.map_err(|error| Stop::Error(Box::new(self.restate_limit(error))))?;
        // A reply from a cache costs no CPU time.
        if origin == Origin::Computed {
            self.deadline.charge_nested(reply.facts.duration);
        }
        self.budget.charge(Usage::reply(&reply))?;
        let upstream = Upstream { request: id, answer: reply.answer() };
        if !self.upstream.contains(&upstream) {
            self.upstream.push(upstream);
        }
        self.replies.push(Some(reply));
        u32::try_from(self.replies.len() - 1).map_err(|_| Errno::Inval.into())
    }

    /// Restates a limit error of a nested evaluation with the limit of the outer request. The
    /// nested limit was only the unused remainder, a number that the user never set.
    fn restate_limit(&self, error: EvalError) -> EvalError {
        let EvalError::Limit(hit) = error else { return error };
        let RunLimits { memory, output, files, cpu, .. } = self.limits;
        EvalError::Limit(match hit {
            LimitHit::Memory { .. } => LimitHit::Memory { bound: memory },
            LimitHit::Output { .. } => LimitHit::Output { bound: output },
            LimitHit::Files { .. } => LimitHit::Files { bound: files },
            LimitHit::CpuTime { ms: remaining } => {
                LimitHit::CpuTime { ms: cpu.map_or(remaining, millis) }
            }
            hit => hit,
        })
    }

    /// Evaluates a request and returns the reply by value, for programs of the wasm component
    /// model, which use no handles. The caller must refund the reply to the budget.
    #[cfg(feature = "component")]
    pub(super) fn evaluate_and_take(&mut self, request: Request) -> Result<Reply, HostError> {
        let handle = self.evaluate(request)?;
        self.replies[handle as usize].take().ok_or_else(|| Errno::Badf.into())
    }

    fn reply(&self, handle: u32) -> Result<&Reply, Errno> {
        self.replies.get(handle as usize).and_then(Option::as_ref).ok_or(Errno::Badf)
    }

    /// An output of a reply: standard output if the path is empty, else a file.
    fn find_output(
        &self,
        memory: &GuestMemory<'_>,
        handle: u32,
        path_ptr: u32,
        path_len: u32,
    ) -> Result<&Bytes, HostError> {
        let path = memory.path(path_ptr, path_len)?;
        let reply = self.reply(handle)?;
        let named = |file: &&OutputFile| file.path.as_str() == path;
        let data = match path {
            "" => reply.stdout.as_ref(),
            _ => reply.files.iter().find(named).map(|file| &file.data),
        };
        data.and_then(Payload::bytes).ok_or_else(|| Errno::Noent.into())
    }

    /// Charges the budget for a field of `len` bytes and applies `change` to the draft.
    fn edit_draft(&mut self, len: u32, change: impl FnOnce(&mut Request)) -> HostResult {
        let (request, charged) = self.draft.as_mut().ok_or(Errno::Inval)?;
        let field = Usage::contents(len.into()) + Usage::entry_overhead();
        self.budget.charge(field)?;
        *charged += field;
        change(request);
        Ok(())
    }

    /// Replaces the draft by a new request for this program. `None` means the running one.
    fn start_draft(&mut self, program: Option<&[u8]>) -> HostResult {
        if let Some((_, charged)) = self.draft.take() {
            self.budget.refund(charged);
        }
        let charged = Usage::contents(program.map_or(0, <[u8]>::len) as u64);
        self.budget.charge(charged)?;
        self.draft = Some((self.new_request(program.map(Bytes::copy_from_slice)), charged));
        Ok(())
    }
}

/// The host functions, under the names by which programs import them.
impl NestedRequests {
    fn program(&mut self, memory: &mut GuestMemory<'_>, ptr: u32, len: u32) -> HostResult {
        self.start_draft(Some(memory.bytes(ptr, len)?))
    }

    fn program_self(&mut self, _: &mut GuestMemory<'_>) -> HostResult {
        self.start_draft(None)
    }

    /// Sets the name of the entry point.
    fn entry(&mut self, memory: &mut GuestMemory<'_>, ptr: u32, len: u32) -> HostResult {
        let entry = memory.text(ptr, len)?;
        self.edit_draft(len, |request| entry.clone_into(&mut request.program.entry))
    }

    fn argument(&mut self, memory: &mut GuestMemory<'_>, ptr: u32, len: u32) -> HostResult {
        let argument = memory.text(ptr, len)?;
        self.edit_draft(len, |request| request.args.push(argument.to_owned()))
    }

    /// Sets an environment variable.
    fn variable(
        &mut self,
        memory: &mut GuestMemory<'_>,
        name_ptr: u32,
        name_len: u32,
        ptr: u32,
        len: u32,
    ) -> HostResult {
        let (name, value) = (memory.text(name_ptr, name_len)?, memory.text(ptr, len)?);
        self.edit_draft(name_len.saturating_add(len), |request| {
            request.env.insert(name.to_owned(), value.to_owned());
        })
    }

    /// Sets standard input.
    fn input(&mut self, memory: &mut GuestMemory<'_>, ptr: u32, len: u32) -> HostResult {
        let input = memory.bytes(ptr, len)?;
        self.edit_draft(len, |request| {
            drop(request.inputs.insert(Slot::Stdin, inline_source(input)))
        })
    }

    /// Adds an input file.
    fn file(
        &mut self,
        memory: &mut GuestMemory<'_>,
        path_ptr: u32,
        path_len: u32,
        ptr: u32,
        len: u32,
    ) -> HostResult {
        let path = self.input_path(memory.path(path_ptr, path_len)?).ok_or(Errno::Inval)?;
        let bytes = memory.bytes(ptr, len)?;
        self.edit_draft(path_len.saturating_add(len), |request| {
            request.inputs.insert(Slot::File(path), inline_source(bytes));
        })
    }

    /// Adds a capability. `ask` fails if the outer request lacks it.
    fn capability(&mut self, memory: &mut GuestMemory<'_>, ptr: u32, len: u32) -> HostResult {
        let capability: Name = memory.text(ptr, len)?.parse().map_err(|_| Errno::Inval)?;
        self.edit_draft(len, |request| {
            request.capabilities.insert(capability);
        })
    }

    /// Evaluates the draft and writes the handle of the reply.
    fn ask(&mut self, memory: &mut GuestMemory<'_>, result_ptr: u32) -> HostResult {
        // Trap on a bad pointer before doing any work.
        memory.write_u32(result_ptr, 0)?;
        let (request, charged) = self.draft.take().ok_or(Errno::Inval)?;
        let handle = self.evaluate(request);
        self.budget.refund(charged);
        memory.write_u32(result_ptr, handle?)
    }

    /// Writes two `u32`s: 0 and the exit status, or 1 and the trap's code.
    fn status(&mut self, memory: &mut GuestMemory<'_>, handle: u32, result_ptr: u32) -> HostResult {
        let (kind, code) = match self.reply(handle)?.status {
            Status::Exit(code) => (0, code.cast_unsigned()),
            Status::Trap(code) => (1, code as u32),
        };
        memory.write_u32(result_ptr, kind)?;
        memory.write_u32(result_ptr.wrapping_add(4), code)
    }

    /// Writes the length of an output as a `u64`. An empty path means standard output.
    fn output_len(
        &mut self,
        memory: &mut GuestMemory<'_>,
        handle: u32,
        path_ptr: u32,
        path_len: u32,
        result_ptr: u32,
    ) -> HostResult {
        let len = self.find_output(memory, handle, path_ptr, path_len)?.len();
        memory.write_u64(result_ptr, len as u64)
    }

    /// Copies up to `len` bytes of an output, from `offset` on, to `buffer_ptr`, and writes how
    /// many it copied.
    #[expect(clippy::too_many_arguments, reason = "programs import this signature")]
    fn output_read(
        &mut self,
        memory: &mut GuestMemory<'_>,
        handle: u32,
        path_ptr: u32,
        path_len: u32,
        offset: u64,
        buffer_ptr: u32,
        len: u32,
        result_ptr: u32,
    ) -> HostResult {
        let data = self.find_output(memory, handle, path_ptr, path_len)?;
        let offset = usize::try_from(offset).unwrap_or(usize::MAX).min(data.len());
        let piece = &data[offset..data.len().min(offset.saturating_add(len as usize))];
        memory.check_range(buffer_ptr, len)?;
        memory.write(buffer_ptr, piece)?;
        memory.write_len(result_ptr, piece.len())
    }

    fn forget(&mut self, _: &mut GuestMemory<'_>, handle: u32) -> HostResult {
        let reply =
            self.replies.get_mut(handle as usize).and_then(Option::take).ok_or(Errno::Badf)?;
        self.budget.refund(Usage::reply(&reply));
        Ok(())
    }
}

/// An input whose bytes are contained in the request.
fn inline_source(bytes: &[u8]) -> Source {
    Source::Payload(Payload::Inline(Bytes::copy_from_slice(bytes)))
}

/// Generates `FUNCTION_NAMES` and `add_to_linker` from one list of signatures.
macro_rules! functions {
    ($($name:ident($($arg:ident: $ty:ty),*);)+) => {
        const FUNCTION_NAMES: &[&str] = &[$(stringify!($name)),+];

        /// Adds all functions to a linker.
        pub(super) fn add_to_linker<T: Dispatch<NestedRequests>>(
            linker: &mut Linker<T>,
        ) -> wasmtime::Result<()> {
            $(
                let function = |caller: Caller<'_, T>, $($arg: $ty),*| {
                    // Finds this state and the program's memory in the wasmtime store.
                    T::dispatch(caller, |nested, memory| nested.$name(memory, $($arg),*))
                };
                linker.func_wrap(MODULE, stringify!($name), function)?;
            )+
            Ok(())
        }
    };
}

functions! {
    program(ptr: u32, len: u32);
    program_self();
    entry(ptr: u32, len: u32);
    argument(ptr: u32, len: u32);
    variable(name_ptr: u32, name_len: u32, ptr: u32, len: u32);
    input(ptr: u32, len: u32);
    file(path_ptr: u32, path_len: u32, ptr: u32, len: u32);
    capability(ptr: u32, len: u32);
    ask(result_ptr: u32);
    status(handle: u32, result_ptr: u32);
    output_len(handle: u32, path_ptr: u32, path_len: u32, result_ptr: u32);
    output_read(
        handle: u32, path_ptr: u32, path_len: u32, offset: u64,
        buffer_ptr: u32, len: u32, result_ptr: u32
    );
    forget(handle: u32);
}

/// Whether [`MODULE`] has a function of this name.
pub(super) fn provides(name: &str) -> bool {
    FUNCTION_NAMES.contains(&name)
}
