//! `evalmesh saved` and `evalmesh flaky`: reports on the commands that `evalmesh run` has cached.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::json;

use super::store::Store;
use super::text::{age_and_node, format_duration, one_line};
use crate::cassette::Selection;
use crate::cli::names::Names;
use crate::cli::node_args::NodeArgs;
use crate::cli::{Failure, exit, overview, print_text, runtime};
use crate::commands::agents::AgentsDir;
use crate::commands::explain;
use crate::compact::SortCompact;
use crate::error::EvalError;
use crate::memo::{FLAKY, refuted};
use crate::node::activity::{ActivityCall, Model, ModelTally, SavedCommand, Savings};
use crate::node::control::calls;
use crate::node::refutations::Disagreement;
use crate::node::{ArgumentCopies, unix_micros};
use crate::record::{Record, RootKind};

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
    let mut savings = overview::savings(&data_dir)?;
    add_savings(&mut savings, &data_dir);
    let Savings { saved_ms, commands, models, .. } = savings;
    if args.json {
        let object = json!({ "saved_ms": saved_ms, "commands": commands, "models": models });
        return print_text(&format!("{object}\n")).map(|()| exit::OK);
    }
    let time = |ms| format_duration(Duration::from_millis(ms));
    let row = |SavedCommand { command, hits, saved_ms }: &SavedCommand| {
        format!("{:>12}  {hits:>6} x  {}\n", time(*saved_ms), one_line(command))
    };
    let rows: String = commands.iter().map(row).collect();
    let commands = format!("{rows}{:>12}  in all\n", time(saved_ms));
    print_text(&match (models.is_empty(), rows.is_empty()) {
        (true, _) => commands,
        (false, true) => model_table(&models),
        (false, false) => format!("{commands}\n{}", model_table(&models)),
    })
    .map(|()| exit::OK)
}

fn model_table(models: &[Model]) -> String {
    let cells = |ModelTally { calls, input_tokens, output_tokens }| {
        format!("{calls:>13}  {input_tokens:>11}  {output_tokens:>11}")
    };
    let row = |Model { model, usage }: &Model| {
        format!("{}  {}  {}\n", cells(usage.spent), cells(usage.avoided), one_line(model))
    };
    let [spent, avoided] = ["calls spent", "calls avoided"]
        .map(|calls| format!("{calls:>13}  {:>11}  {:>11}", "tokens in", "tokens out"));
    format!("{spent}  {avoided}  model\n{}", models.iter().map(row).collect::<String>())
}

/// `evalmesh flaky`: lists commands that ended differently with the same inputs, and keys of the
/// build cache that got two values.
pub(in crate::cli) fn flaky(args: &Args) -> Result<u8, Failure> {
    let store = Store::find(&args.node, &std::env::current_dir().unwrap_or_default())?;
    let kind = FLAKY.parse().map_err(EvalError::from)?;
    let (disagreements, records, names) = runtime()?.block_on(async {
        let node = store.connect().await?;
        if store.sandbox().is_some() {
            return Ok((node.disagreements().await?, Vec::new(), Names::saved(&store.dir)));
        }
        let records = node.call(calls::select(Selection::Kind(kind), MAX_FLAKY)).await?;
        Ok::<_, Failure>((node.disagreements().await?, records, Names::ask(&node).await?))
    })?;
    let copies = ArgumentCopies::in_directory(&store.dir);
    let rows = disagreements.iter().take(MAX_FLAKY).map(|it| describe(it, &names, &copies));
    print_text(&rows.collect::<Result<String, _>>()?)?;
    let row = |record: &Record| {
        // A trace lists the inputs (roots) of a record. Its `Question` root names the command or
        // key.
        let mut roots = record.trace.iter().flat_map(|trace| &trace.roots);
        let title = roots.find(|root| root.kind == RootKind::Question);
        let title = title.map_or(String::new(), |root| explain::display_command(&root.name));
        // Only the machine that ran a command has its arguments.
        let title = one_line(&copies.of(record.request).unwrap_or(title));
        format!("{}  {title}\n    evalmesh get {}\n", age_and_node(record, &names), record.request)
    };
    // Each repetition of a conflict has a record of its own.
    let mut listed = BTreeSet::new();
    let records = records.iter().filter(|record| listed.insert(record.request));
    print_text(&records.map(row).collect::<String>()).map(|()| exit::OK)
}

fn describe(
    disagreement: &Disagreement,
    names: &Names,
    copies: &ArgumentCopies,
) -> Result<String, EvalError> {
    let Disagreement { subject, by, other, at, program, .. } = disagreement;
    let id = refuted::report(*subject)?.id()?;
    let age = format_duration(Duration::from_micros(unix_micros().saturating_sub(*at)));
    let unlike =
        if by == other { "before".to_owned() } else { format!("on {}", names.label(*other)) };
    // Only the machine that ran a command has its arguments.
    let title = one_line(&copies.of(id).unwrap_or_else(|| program.clone()));
    if *by == crate::client::directory::PRODUCER {
        return Ok(format!("{age} ago in a sandbox, unlike before  {title}\n"));
    }
    Ok(format!(
        "{age} ago on {}, unlike {unlike}  {title}\n    evalmesh get {id}\n",
        names.label(*by)
    ))
}

/// Adds the hits in sandboxes to those of the node.
fn add_savings(savings: &mut Savings, data_dir: &Path) {
    let Some(counts) = AgentsDir::beside(data_dir).counts() else { return };
    savings.saved_ms = savings.saved_ms.saturating_add(counts.total.saved_ms);
    savings.commands.extend(counts.commands.into_iter().map(|(line, row)| SavedCommand {
        command: format!("in a sandbox: {line}"),
        hits: row.hits,
        saved_ms: row.saved_ms,
    }));
    savings.commands.sort_compact_by_key(|row| std::cmp::Reverse(row.saved_ms));
}
