//! `evalmesh slot` and `evalmesh call`. A slot is a wasm program that is registered with the node
//! (the local evalmesh service) under a name, like a plugin. Callers use the name, so the program
//! can be replaced by a new version while the node runs.

mod list_file;

use std::collections::BTreeSet;
use std::fmt::Write;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;

use super::answer::PrintArgs;
use super::files::{self, read};
use super::limits::{Limits, warn_of_fuel};
use super::run::eval_with_lazy_stdin;
use crate::cli::node_args::NodeArgs;
use crate::cli::{DataDir, Failure, Format, exit, note, print_text, runtime};
use crate::error::EvalError;
use crate::node::control::calls::{self, Typed};
use crate::node::status::SlotStatus;
use crate::request::Name;
use crate::slot::{Reconciled, Registration, SlotKind, SlotLimits};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Register a program under a name, or replace it.
    Set(SetArgs),
    /// List the slots.
    List(ListArgs),
    /// Remove a slot.
    #[command(alias = "evict")]
    Remove(RemoveArgs),
    /// Register the slots that a file lists, and remove all others.
    Reconcile(ReconcileArgs),
}

#[derive(Debug, clap::Args)]
pub(crate) struct SetArgs {
    /// The slot's name: lower-case letters, digits and `-_./:`.
    name: Name,
    /// The program.
    program: PathBuf,
    /// What it does with its input: `filter` accepts or rejects it, `shape` returns other bytes,
    /// `observe` returns nothing and is never cached, `command` is a WASI command.
    #[arg(long)]
    kind: SlotKind,
    /// Test the program with this input before it is registered.
    #[arg(long, value_name = "FILE")]
    probe: Option<PathBuf>,
    /// How long one call may take, for example `500ms`.
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    timeout: Option<Duration>,
    #[command(flatten)]
    limits: Limits,
    #[arg(long, hide = true, value_name = "N")]
    fuel: Option<u64>,
    #[command(flatten)]
    node: NodeArgs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct ListArgs {
    /// Output format.
    #[arg(long, value_enum, default_value_t = Format::Text)]
    format: Format,
    #[command(flatten)]
    node: NodeArgs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct RemoveArgs {
    /// The slot's name.
    name: Name,
    #[command(flatten)]
    node: NodeArgs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct ReconcileArgs {
    /// A TOML file with a `[[slot]]` table for each slot: `name`, `program`, `kind`, and the other
    /// options of `slot set`. If one program is refused, nothing changes.
    file: PathBuf,
    #[command(flatten)]
    node: NodeArgs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct CallArgs {
    /// The slot's name, and the program's arguments. Options of evalmesh come before it.
    #[arg(required = true, trailing_var_arg = true, value_name = "NAME [ARGS]")]
    command: Vec<String>,
    /// Fail if the slot has another kind.
    #[arg(long)]
    kind: Option<SlotKind>,
    #[command(flatten)]
    printing: PrintArgs,
    #[command(flatten)]
    node: NodeArgs,
}

impl CallArgs {
    pub(crate) fn has_program_args(&self) -> bool {
        self.command.len() > 1
    }

    pub(crate) fn data(&self) -> &DataDir {
        &self.node.data
    }
}

/// `evalmesh slot`. Returns the exit status for this process.
pub(crate) fn run(command: Command) -> Result<u8, Failure> {
    match command {
        Command::Set(args) => set(args),
        Command::List(args) => list(&args),
        Command::Remove(args) => remove(&args),
        Command::Reconcile(args) => reconcile(&args),
    }
}

fn set(args: SetArgs) -> Result<u8, Failure> {
    warn_of_fuel(args.fuel);
    let Limits { cpu, memory, output } = args.limits;
    let limits = SlotLimits { memory, output, time: args.timeout, cpu };
    let probe = args.probe.as_deref().map(read).transpose()?.map(Into::into);
    let code = read(&args.program)?.into();
    let registration = Registration { name: args.name, kind: args.kind, code, limits, probe };
    let slot = call_node(&args.node, calls::set_slot(registration))?;
    note!("{} is version {} of {} ({})", slot.digest, slot.number, slot.name, slot.kind);
    Ok(exit::OK)
}

fn list(args: &ListArgs) -> Result<u8, Failure> {
    let slots = call_node(&args.node, calls::slots())?;
    let text = match args.format {
        Format::Text => slots.iter().fold(String::new(), |mut text, slot| {
            // Writing to a string cannot fail.
            let _ = writeln!(
                text,
                "{:<24} {:<8} v{:<4} {} bytes, {}",
                slot.name, slot.kind, slot.number, slot.bytes, slot.digest
            );
            text
        }),
        Format::Json => json(&slots)?,
    };
    print_text(&text)?;
    Ok(exit::OK)
}

fn json(slots: &[SlotStatus]) -> Result<String, Failure> {
    let failed =
        |error| Failure::new(exit::FAILED, format!("cannot print the slots: {error}"), None);
    let mut value = serde_json::to_value(slots).map_err(failed)?;
    // People and scripts know a digest as hexadecimal digits, not as a list of bytes.
    for (slot, object) in slots.iter().zip(value.as_array_mut().into_iter().flatten()) {
        object["digest"] = slot.digest.to_string().into();
    }
    Ok(format!("{value:#}\n"))
}

fn remove(args: &RemoveArgs) -> Result<u8, Failure> {
    let existed = call_node(&args.node, calls::remove_slot(args.name.clone()))?;
    let what = if existed { "removed" } else { "there is no slot" };
    note!("{what} {}", args.name);
    Ok(exit::OK)
}

fn reconcile(args: &ReconcileArgs) -> Result<u8, Failure> {
    let changes = call_node(&args.node, calls::reconcile_slots(list_file::read(&args.file)?))?;
    let Reconciled { added, replaced, unchanged, evicted } = changes;
    let groups =
        [("added", added), ("replaced", replaced), ("unchanged", unchanged), ("removed", evicted)];
    for (what, names) in groups {
        names.iter().try_for_each(|name| print_text(&format!("{what} {name}\n")))?;
    }
    Ok(exit::OK)
}

/// `evalmesh call`: runs the program of a slot, and returns its exit status.
pub(crate) fn call(args: &CallArgs) -> Result<u8, Failure> {
    let (slot, program_args) = args.command.split_first().expect("clap requires it");
    let slot: Name = slot.parse().map_err(EvalError::from)?;
    let (answer, took) = runtime()?.block_on(async {
        // The empty set: no capabilities (extra permissions) are requested for programs.
        let node = args.node.open(&BTreeSet::new()).await?;
        // The first attempt has no `input`. Stdin is read only if the program tries to read it.
        let result = eval_with_lazy_stdin(async |input: Option<Bytes>| {
            let call = calls::call_slot(slot.clone(), args.kind, program_args.to_vec(), input);
            Ok(node.call(call).await?)
        });
        let result = result.await;
        node.close().await;
        result
    })?;
    args.printing.show(&answer, took, &files::Mounts::default(), true, &args.node.data)?;
    Ok(exit::of_program(answer.reply.status))
}

/// Sends one control request to the node, which is started if none runs.
fn call_node<T>(node: &NodeArgs, call: Typed<T>) -> Result<T, Failure> {
    runtime()?.block_on(async {
        // The empty set: no capabilities (extra permissions) are requested for programs.
        let node = node.open(&BTreeSet::new()).await?;
        let response = node.call(call).await;
        node.close().await;
        Ok(response?)
    })
}
