//! Runs WebAssembly components, and provides the host functions that they import.
//!
//! A component is a WASI preview 2 command, which exports `wasi:cli/run`, or a program of our own
//! world. Both may import WASI (`wasi::preview2`).
//!
//! A component of the world in `wit/evalmesh.wit` exports `evaluate`, which takes a
//! *question* (arguments, environment, standard input, files) and returns an *answer* (exit status,
//! output, files). It may import a log, a clock and random numbers, which reuse the deterministic
//! [`Wasi`] state of core modules. It may also import `ask`, with which it makes a *nested*
//! request: it has another program evaluated and waits for the reply.
//!
//! A component that breaks a rule of this interface gets a `contract_violation`: a trap, which is
//! cached like any other result. Exceeding a limit of this node (`LimitHit`) is an error instead.
//! Host functions raise both as a `Stop` inside a wasmtime error.
//!
//! Invariant: data is charged to the evaluation's budget of host memory before it is copied out of
//! the component, so a hostile component cannot exhaust the host's memory.

mod missing;
mod types;

use bytes::Bytes;
use wasmtime::component::{
    Component, ComponentExportIndex, InstancePre, Lift, Linker, WasmList, WasmStr,
};
use wasmtime::{
    AsContextMut, Engine, Error, GcHeapOutOfMemory, PoolConcurrencyLimitError, Result, Store,
    StoreContextMut, Trap,
};

use self::types::{GuestAnswer, GuestFile, GuestRequest, NestedReply, Question};
use super::budget::Usage;
use super::host_call::HostError;
use super::limits::{MAX_RANDOM_BYTES, MAX_UNTYPED_CALL_BYTES, RunLimits};
use super::nested::NestedRequests;
use super::store_data::StoreData;
use super::termination::{Stop, Termination, contract_violation, is_known_trap};
use super::wasi::{Wasi, preview2};
use crate::compact::SortCompact;
use crate::error::{LimitHit, Refusal};
use crate::evaluator::Job;
use crate::evaluator::output::Stream;
use crate::limits::{MAX_INPUTS, MAX_OUTPUT_FILES, MAX_PATH};
use crate::reply::{OutputFile, Payload, Status};
use crate::request::{Request, Slot, Source};

/// The function that a component of our world exports.
pub(super) const EVALUATE: &str = "evaluate";
/// The interface with the shared record types.
const TYPES_INTERFACE: &str = "evalmesh:guest/types@1.0.0";
/// The interface with `log`, `now` and `random`.
const HOST_INTERFACE: &str = "evalmesh:guest/host@1.0.0";
/// The interface with `ask`.
pub(super) const FABRIC_INTERFACE: &str = "evalmesh:guest/fabric@1.0.0";

/// Whether the host implements an interface of this name.
pub(super) fn provides(name: &str) -> bool {
    [TYPES_INTERFACE, HOST_INTERFACE, FABRIC_INTERFACE].contains(&name) || preview2::provides(name)
}

/// A component that is ready to be instantiated.
pub(super) struct LinkedComponent {
    pre: InstancePre<StoreData>,
    /// `run` of a command, else `evaluate`.
    function: ComponentExportIndex,
    pub(super) is_command: bool,
    /// How many bytes wasmtime may copy for one call of the host.
    max_call_bytes: usize,
}

impl LinkedComponent {
    /// Resolves the component's imports and finds the function to call.
    pub(super) fn link(
        linker: &Linker<StoreData>,
        component: &Component,
    ) -> std::result::Result<Self, Refusal> {
        let malformed = |error: Error| Refusal::Malformed(format!("{error:#}"));
        let with_sockets = preview2::with_sockets(linker, component).map_err(malformed)?;
        let linker = with_sockets.as_ref().unwrap_or(linker);
        let with_traps = missing::with_traps(linker, component).map_err(malformed)?;
        let linker = with_traps.as_ref().unwrap_or(linker);
        let pre = linker.instantiate_pre(component).map_err(malformed)?;
        let evaluate = component.get_export_index(None, EVALUATE);
        let run = || {
            let interface = component.get_export_index(None, preview2::RUN_INTERFACE)?;
            component.get_export_index(Some(&interface), "run")
        };
        let function = evaluate.or_else(run).ok_or_else(|| Refusal::Entry {
            entry: EVALUATE.to_owned(),
            why: "the component does not export it, and is no command of `wasi:cli` 0.2".to_owned(),
        })?;
        // Typed functions need no limit of wasmtime, since they check all that they copy.
        let max_call_bytes =
            with_sockets.or(with_traps).map_or(usize::MAX, |_| MAX_UNTYPED_CALL_BYTES);
        Ok(Self { pre, function, is_command: evaluate.is_none(), max_call_bytes })
    }

    /// The size of the native code.
    pub(super) fn compiled_bytes(&self) -> u64 {
        let image = self.pre.component().image_range();
        (image.end as usize).saturating_sub(image.start as usize) as u64
    }

    /// Instantiates the component and runs it.
    pub(super) fn evaluate(
        &self,
        store: &mut Store<StoreData>,
        job: &Job,
        limits: &RunLimits,
    ) -> Result<Termination> {
        store.set_hostcall_fuel(self.max_call_bytes);
        let instance = self.pre.instantiate(&mut *store)?;
        if self.is_command {
            let run =
                instance.get_typed_func::<(), (Result<(), ()>,)>(&mut *store, self.function)?;
            let (result,) = run.call(store, ()).map_err(trap_on_abi_error)?;
            return Ok(Termination::new(Status::Exit(result.is_err().into())));
        }
        let evaluate = instance
            .get_typed_func::<(Question<'_>,), (GuestAnswer,)>(&mut *store, self.function)?;
        let (answer,) =
            evaluate.call(&mut *store, (Question::new(job),)).map_err(trap_on_abi_error)?;
        read_answer(store, &answer, limits).map_err(trap_on_abi_error)
    }
}

/// Copies the answer out of the component's memory. Its paths must be distinct and *clean*:
/// relative, and without `.`, `..` or empty parts.
fn read_answer(
    store: &mut Store<StoreData>,
    answer: &GuestAnswer,
    limits: &RunLimits,
) -> Result<Termination> {
    let mut store = store.as_context_mut();
    let output = read_bytes(&mut store, &answer.output)?;
    let mut files = Vec::new();
    for (path, data) in read_files(&mut store, &answer.files)? {
        let path =
            path.parse().map_err(|_| contract_violation("evaluate: a path that is not clean"))?;
        if !wasi(&mut store)?.may_write(&path) {
            return Err(contract_violation("evaluate: a path that is read-only or reserved"));
        }
        files.push(OutputFile { path, executable: false, data: Payload::Inline(data) });
    }
    files.sort_compact_by(|a, b| a.path.cmp(&b.path));
    if files.windows(2).any(|pair| pair[0].path == pair[1].path) {
        return Err(contract_violation("evaluate: two files of one path"));
    }
    if files.len() as u64 > limits.files {
        return Err(Error::new(Stop::from(LimitHit::Files { bound: limits.files })));
    }
    Ok(Termination { stdout: output, files, ..Termination::new(Status::Exit(answer.status)) })
}

/// A linker with all functions that components may import.
pub(super) fn linker(engine: &Engine) -> Result<Linker<StoreData>> {
    let mut linker = Linker::new(engine);
    preview2::add_to_linker(&mut linker)?;
    let mut host = linker.instance(HOST_INTERFACE)?;
    host.func_wrap("log", |mut store: StoreContextMut<'_, StoreData>, (text,): (WasmStr,)| {
        let text = read_text(&mut store, &text)?;
        wasi(&mut store)?.print(Stream::Stderr, text.as_bytes());
        Ok(())
    })?;
    host.func_wrap("now", |mut store: StoreContextMut<'_, StoreData>, (): ()| {
        Ok((wasi(&mut store)?.read_realtime_clock(),))
    })?;
    host.func_wrap("random", |mut store: StoreContextMut<'_, StoreData>, (len,): (u32,)| {
        if len > MAX_RANDOM_BYTES {
            return Err(contract_violation("random: more than 16 MiB at a time"));
        }
        let mut bytes = vec![0; len as usize];
        wasi(&mut store)?.fill_random(&mut bytes);
        Ok((bytes,))
    })?;
    linker
        .instance(FABRIC_INTERFACE)?
        .func_wrap("ask", |store, (request,): (GuestRequest,)| ask(store, &request))?;
    Ok(linker)
}

/// Evaluates a nested request.
fn ask(mut store: StoreContextMut<'_, StoreData>, guest: &GuestRequest) -> Result<(NestedReply,)> {
    let used_before = wasi(&mut store)?.budget().used();
    let program = guest.program.as_ref().map(|list| read_bytes(&mut store, list)).transpose()?;
    // Without a `program`, the request is for the running component itself.
    let request = nested(&mut store)?.new_request(program);
    let request = read_request(&mut store, request, guest)?;
    let reply = nested(&mut store)?.evaluate_and_take(request).map_err(to_wasmtime_error)?;
    // Refund the request and the reply: the reply now moves into the component's own memory.
    wasi(&mut store)?.budget().reset(used_before);
    Ok((NestedReply::new(reply),))
}

/// Copies all fields of `guest` except the program into `request`.
fn read_request(
    store: &mut StoreContextMut<'_, StoreData>,
    mut request: Request,
    guest: &GuestRequest,
) -> Result<Request> {
    request.program.entry = read_text(store, &guest.entry)?;
    for name in read_request_list(store, &guest.capabilities)? {
        let name = read_text(store, &name)?
            .parse()
            .map_err(|_| contract_violation("ask: a capability that is not a name"))?;
        request.capabilities.insert(name);
    }
    let question = &guest.question;
    for argument in read_request_list(store, &question.arguments)? {
        request.args.push(read_text(store, &argument)?);
    }
    for variable in read_request_list(store, &question.variables)? {
        request.env.insert(read_text(store, &variable.name)?, read_text(store, &variable.value)?);
    }
    if let Some(input) = &question.input {
        let input = read_bytes(store, input)?;
        request.inputs.insert(Slot::Stdin, Source::Payload(Payload::Inline(input)));
    }
    for file in read_request_list(store, &question.files)? {
        let path = read_text(store, &file.path)?;
        let path = nested(store)?
            .input_path(&path)
            .ok_or_else(|| contract_violation("ask: a path that is not clean"))?;
        let data = read_bytes(store, &file.data)?;
        request.inputs.insert(Slot::File(path), Source::Payload(Payload::Inline(data)));
    }
    Ok(request)
}

/// The state of the nested requests that this evaluation makes.
fn nested<'a>(store: &'a mut StoreContextMut<'_, StoreData>) -> Result<&'a mut NestedRequests> {
    store
        .data_mut()
        .nested_requests()
        .ok_or_else(|| contract_violation("ask: nested requests are not available"))
}

fn wasi<'a>(store: &'a mut StoreContextMut<'_, StoreData>) -> Result<&'a mut Wasi> {
    store
        .data_mut()
        .wasi
        .as_deref_mut()
        .ok_or_else(|| contract_violation("a component without a host"))
}

/// Charges the budget for data that is about to be copied out of the component.
fn charge(store: &mut StoreContextMut<'_, StoreData>, usage: Usage) -> Result<()> {
    wasi(store)?.budget().charge(usage).map_err(|limit| Error::new(Stop::from(limit)))
}

/// Copies bytes from the component.
fn read_bytes(store: &mut StoreContextMut<'_, StoreData>, list: &WasmList<u8>) -> Result<Bytes> {
    charge(store, Usage::contents(list.len() as u64))?;
    Ok(Bytes::copy_from_slice(list.as_le_slice(&*store)))
}

fn read_text(store: &mut StoreContextMut<'_, StoreData>, text: &WasmStr) -> Result<String> {
    let len = text.to_str(&*store)?.len();
    charge(store, Usage::contents(len as u64))?;
    Ok(text.to_str(&*store)?.into_owned())
}

/// Reads a list of a nested request, which may have at most [`MAX_INPUTS`] items.
fn read_request_list<T: Lift + 'static>(
    store: &mut StoreContextMut<'_, StoreData>,
    list: &WasmList<T>,
) -> Result<Vec<T>> {
    if list.len() > MAX_INPUTS {
        return Err(contract_violation("ask: a list of more than 4,096 items"));
    }
    list.iter(store)?.collect()
}

/// Copies the paths and contents of an answer's files. [`MAX_OUTPUT_FILES`] is equal on all nodes,
/// so exceeding it is a trap, unlike the configurable limit in [`read_answer`].
fn read_files(
    store: &mut StoreContextMut<'_, StoreData>,
    list: &WasmList<GuestFile>,
) -> Result<Vec<(String, Bytes)>> {
    if list.len() > MAX_OUTPUT_FILES {
        return Err(contract_violation("evaluate: more than 4,096 files"));
    }
    let guest: Vec<_> = list.iter(&mut *store)?.collect::<Result<_>>()?;
    let mut files = Vec::with_capacity(guest.len());
    for file in guest {
        let path = file.path.to_str(&*store)?;
        if path.len() > MAX_PATH {
            return Err(contract_violation("evaluate: a path that is not clean"));
        }
        let path = path.into_owned();
        charge(store, Usage::name(&path))?;
        files.push((path, read_bytes(store, &file.data)?));
    }
    Ok(files)
}

/// Turns a violation of the canonical ABI, such as a list outside the memory, into a trap. Wasmtime
/// has no error type for these, so every error without a known meaning counts as one.
fn trap_on_abi_error(error: Error) -> Error {
    // A trap is recorded as the reply, so a limit of this node must never become one.
    let is_from_host = error.is::<Stop>()
        || error.is::<PoolConcurrencyLimitError>()
        || error.is::<GcHeapOutOfMemory<()>>();
    // A trap of core WebAssembly, such as `unreachable`, keeps its own meaning.
    let is_core_trap = error.downcast_ref::<Trap>().is_some_and(|trap| is_known_trap(*trap));
    if is_from_host || is_core_trap {
        error
    } else {
        contract_violation("it made an invalid component call")
    }
}

/// Converts the error of a host function. Components have no errnos, so an errno becomes a trap.
fn to_wasmtime_error(error: HostError) -> Error {
    match error {
        HostError::Stop(stop) => Error::new(stop),
        HostError::Errno(_) => contract_violation("a host function failed"),
    }
}
