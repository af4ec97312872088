//! `evalmesh explain`: prints the provenance of a cached result.
//!
//! A question is a request to run a program, and its answer is the result. The answer's [`Record`]
//! says which node produced it and when, which other answers it used (`upstream`), and which files
//! and variables it read (its roots). This command also checks whether those files have changed,
//! and lists the answers that depend on this one.

use std::fmt::Write;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use crate::cassette::Selection;
use crate::cli::names::Names;
use crate::cli::node_args::NodeArgs;
use crate::cli::{Failure, Format, exit, print_text, runtime};
#[cfg(unix)]
use crate::commands;
use crate::id::ContentId;
use crate::node::control::calls;
use crate::node::{ArgumentCopies, unix_micros};
use crate::record::{Record, RootKind};
use crate::tools;

/// Maximum number of dependent answers that are listed.
const MAX_DEPENDANTS: usize = 32;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The id, as `run --verbose` prints it: 64 hexadecimal digits.
    id: ContentId,
    /// The directory whose files are compared with those that the answer was computed from.
    #[arg(long, value_name = "DIR", default_value = ".")]
    dir: PathBuf,
    /// Output format.
    #[arg(long, value_enum, default_value_t = Format::Text)]
    format: Format,
    #[command(flatten)]
    node: NodeArgs,
}

/// Runs the command and returns its exit code.
pub(crate) fn run(args: &Args) -> Result<u8, Failure> {
    let (record, dependants) = runtime()?.block_on(async {
        // Connects to a node or starts one. No program will run, so it grants no capabilities.
        let node = args.node.open(&std::collections::BTreeSet::new()).await?;
        let record = node.explain(args.id).await;
        // `From` selects the records that used an answer to this question as an input.
        let dependants = node.call(calls::select(Selection::From(args.id), MAX_DEPENDANTS)).await;
        node.close().await;
        Ok::<_, Failure>((record?, dependants?))
    })?;
    let dependants: Vec<_> = dependants.iter().map(|record| record.request.to_string()).collect();
    let mut inputs = compare(&record, &args.dir);
    // The record of a tool or command does not have its arguments.
    if let Some(call) = inputs.iter_mut().find(|input| input.kind == RootKind::Question)
        && let Some(copy) =
            ArgumentCopies::in_directory(&args.node.data.resolve()?).of(record.request)
    {
        call.name = copy;
    }
    print_text(&match args.format {
        Format::Text => record_text(&record, &inputs, &dependants, &Names::of(&args.node.data)),
        Format::Json => format!("{:#}\n", record_json(&record, &inputs, &dependants)),
    })?;
    Ok(exit::OK)
}

/// Compares the roots of a record with the files in `dir`.
fn compare(record: &Record, dir: &Path) -> Vec<tools::Compared> {
    #[cfg(unix)]
    if commands::explain::is_command(record) {
        let roots = record.trace.iter().flat_map(|trace| &trace.roots);
        let compared = roots.zip(commands::explain::compare(record, dir));
        return compared
            .map(|(root, is_same)| tools::Compared {
                kind: root.kind,
                name: root.name.clone(),
                is_same,
            })
            .collect();
    }
    tools::compare(record, dir)
}

/// `inputs` are the record's roots, compared with the present files. `dependants` are the ids of
/// the questions whose answers used this one.
fn record_text(
    record: &Record,
    inputs: &[tools::Compared],
    dependants: &[String],
    names: &Names,
) -> String {
    let mut text = String::new();
    let mut line = |name: &str, value: &dyn std::fmt::Display| {
        // Writing to a string cannot fail.
        let _ = writeln!(text, "{name:<11}{value}");
    };
    let ago = unix_micros().saturating_sub(record.made_at()) / 1_000_000;
    let ago = humantime::format_duration(std::time::Duration::from_secs(ago));
    line("question", &record.request);
    line("answer", &format_args!("{}, {}", record.status, record.answer()));
    // The class says where the answer is valid, for example everywhere or on one kind of GPU.
    line("program", &format_args!("{}, class {}", record.kind, record.class));
    line(
        "answered",
        &format_args!("{ago} ago by {}{}", record.producer, names.suffix(record.producer)),
    );
    let took = humantime::format_duration(record.duration);
    line("took", &format_args!("{took}, which each cache hit saves"));
    for upstream in &record.upstream {
        line("asked", &upstream.request);
    }
    for input in inputs {
        let remark = match input.is_same {
            Some(true) => "",
            None if input.kind == RootKind::Question && input.name.is_empty() => {
                "(not stored here)"
            }
            // The arguments cannot change, so there is nothing to compare.
            None if input.kind == RootKind::Question => "",
            Some(false) => "  (differs now)",
            // This kind of input cannot be checked against local files.
            None => "  (not looked at)",
        };
        line(label(input.kind), &format_args!("{}{remark}", input.name));
    }
    for id in dependants {
        line("used for", id);
    }
    text
}

/// The label of an input: how the program accessed it.
fn label(kind: RootKind) -> &'static str {
    match kind {
        RootKind::Directory | RootKind::Names => "listed",
        RootKind::Glob | RootKind::Tree => "searched",
        RootKind::External => "variable",
        RootKind::Reply => "asked",
        RootKind::Question => "arguments",
        RootKind::Type | RootKind::Absent => "looked for",
        RootKind::Content | RootKind::LinkText | RootKind::State => "read",
    }
}

fn record_json(record: &Record, inputs: &[tools::Compared], dependants: &[String]) -> Value {
    json!({
        "question": record.request.to_string(),
        "answer": record.answer().to_string(),
        "status": record.status.to_string(),
        "program": record.kind.to_string(),
        "class": record.class.to_string(),
        "producer": record.producer.to_string(),
        "observed_at_us": record.made_at(),
        "took_ms": record.duration.as_secs_f64() * 1e3,
        "upstream": record.upstream.iter().map(|used| used.request.to_string()).collect::<Vec<_>>(),
        "saw": inputs.iter().map(|input| json!({
            "what": label(input.kind),
            "name": input.name,
            "same": input.is_same,
        })).collect::<Vec<_>>(),
        "used_for": dependants,
    })
}
