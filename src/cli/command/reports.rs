//! `evalmesh saved` and `evalmesh flaky`: reports on the commands that `evalmesh run` has cached.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use serde_json::json;

use super::text::{age_and_node, format_duration};
use crate::cassette::Selection;
use crate::cli::names::Names;
use crate::cli::node_args::NodeArgs;
use crate::cli::{Failure, exit, overview, print_text, printable, runtime};
use crate::commands::explain;
use crate::commands::saved;
use crate::error::EvalError;
use crate::memo::FLAKY;
use crate::node::ArgumentCopies;
use crate::node::activity::ActivityCall;
use crate::node::control::calls;
use crate::record::{Record, RootKind};
use crate::serve::proxy::usage;
use crate::serve::proxy::usage::{Tally, Usage};

/// Maximum number of entries that `flaky` lists.
const MAX_FLAKY: usize = 100;

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct Args {
    #[command(flatten)]
    node: NodeArgs,
}

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct SavedArgs {
    /// Print one JSON object.
    #[arg(long)]
    json: bool,
    /// List the connected machines of the fleet, with what all their hits have saved.
    #[arg(long)]
    fleet: bool,
    #[command(flatten)]
    node: NodeArgs,
}

/// `evalmesh saved`: prints the time saved and the number of cache hits for each command on this
/// machine, and its calls of models.
pub(in crate::cli) fn saved(args: &SavedArgs) -> Result<u8, Failure> {
    let data_dir: PathBuf = args.node.data.resolve()?;
    if args.fleet {
        let machines = runtime()?.block_on(async {
            let node = args.node.connect().await?;
            Ok::<_, Failure>(node.call(calls::activity(&ActivityCall::Machines)).await?)
        })?;
        return print_text(&overview::saved_by_fleet(machines, args.json)).map(|()| exit::OK);
    }
    let saved = saved::read(&data_dir).map_err(|error| Failure::unreadable(&data_dir, &error))?;
    let mut rows: Vec<_> = saved.into_iter().collect();
    rows.sort_by_key(|(_, saved)| std::cmp::Reverse(saved.time));
    let total: Duration = rows.iter().map(|(_, saved)| saved.time).sum();
    let models = usage::read(&data_dir).map_err(|error| Failure::unreadable(&data_dir, &error))?;
    if args.json {
        let row = |(command, saved): &(String, saved::Saved)| {
            let ms = saved.time.as_millis();
            json!({ "command": command, "hits": saved.answers, "saved_ms": ms })
        };
        let commands: Vec<_> = rows.iter().map(row).collect();
        let object =
            json!({ "saved_ms": total.as_millis(), "commands": commands, "models": models });
        return print_text(&format!("{object}\n")).map(|()| exit::OK);
    }
    let row = |(command, saved): &(String, saved::Saved)| {
        let command = printable(command);
        format!("{:>12}  {:>6} x  {command}\n", format_duration(saved.time), saved.answers)
    };
    let rows: String = rows.iter().map(row).collect();
    let commands = format!("{rows}{:>12}  in all\n", format_duration(total));
    print_text(&match (models.is_empty(), rows.is_empty()) {
        (true, _) => commands,
        (false, true) => model_table(&models),
        (false, false) => format!("{commands}\n{}", model_table(&models)),
    })
    .map(|()| exit::OK)
}

fn model_table(models: &[Usage]) -> String {
    let cells = |Tally { calls, input_tokens, output_tokens }| {
        format!("{calls:>13}  {input_tokens:>11}  {output_tokens:>11}")
    };
    let row = |it: &Usage| format!("{}  {}  {}\n", cells(it.spent), cells(it.avoided), it.model);
    let [spent, avoided] = ["calls spent", "calls avoided"]
        .map(|calls| format!("{calls:>13}  {:>11}  {:>11}", "tokens in", "tokens out"));
    format!("{spent}  {avoided}  model\n{}", models.iter().map(row).collect::<String>())
}

/// `evalmesh flaky`: lists commands that ended differently with the same inputs, and keys of the
/// build cache that got two values. The node stores each case as a record of the kind [`FLAKY`].
pub(in crate::cli) fn flaky(args: &Args) -> Result<u8, Failure> {
    let data_dir = args.node.data.resolve()?;
    let kind = FLAKY.parse().map_err(EvalError::from)?;
    let records = runtime()?.block_on(async {
        let node = args.node.connect().await?;
        Ok::<_, Failure>(node.call(calls::select(Selection::Kind(kind), MAX_FLAKY)).await?)
    })?;
    let names = Names::saved(&data_dir);
    let row = |record: &Record| {
        // A trace lists the inputs (roots) of a record. Its `Question` root names the command or
        // key.
        let mut roots = record.trace.iter().flat_map(|trace| &trace.roots);
        let title = roots.find(|root| root.kind == RootKind::Question);
        let title = title.map_or(String::new(), |root| explain::display_command(&root.name));
        // Only the machine that ran a command has its arguments.
        let title = ArgumentCopies::in_directory(&data_dir).of(record.request).unwrap_or(title);
        format!("{}  {title}\n    evalmesh get {}\n", age_and_node(record, &names), record.request)
    };
    // Each repetition of a conflict has a record of its own.
    let mut listed = BTreeSet::new();
    let records = records.iter().filter(|record| listed.insert(record.request));
    print_text(&records.map(row).collect::<String>()).map(|()| exit::OK)
}
