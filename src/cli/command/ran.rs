//! `evalmesh ran`: reports whether a command has succeeded on the files as they are now, without
//! running it. For example, it checks an agent's claim that the tests pass.
//!
//! `evalmesh run` stores a verdict for a command: its exit status and the id of its output. The
//! verdict's record, signed by the node that produced it, says where and when the command ran.
//! "Green" means exit status 0, and "red" any other.

use std::ffi::OsString;
use std::time::Duration;

use serde_json::json;

use super::store::Store;
use super::text::age_and_node;
use super::{DEFAULT_MAX_AGE, note_withheld, parse_question};
use crate::cli::names::{Names, Whose, warn_of_unknown_labels};
use crate::cli::node_args::NodeArgs;
use crate::cli::{Failure, exit, print_text, printable, runtime};
use crate::client::directory;
use crate::commands::explain;
use crate::commands::explain::Ran;
use crate::record::Record;

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Exit status: 0 if it passed on these files with these variables, otherwise 1."
)]
pub(in crate::cli) struct Args {
    /// The command, as it was run.
    #[arg(required = true, trailing_var_arg = true, value_name = "COMMAND")]
    argv: Vec<OsString>,
    /// Whose records to trust: `own`, `members` of the fleet, or `label:NAME` and machines' names
    /// or ids, separated by commas. An agent can forge the records of its own machine.
    #[arg(long, value_name = "WHOSE")]
    accept: Option<Whose>,
    /// Look for an answer that `run --local` cached on this machine.
    #[arg(long)]
    local: bool,
    /// How old the answer may be [default: 7days].
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    max_age: Option<Duration>,
    /// Print one JSON object.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    node: NodeArgs,
}

/// Prints the verdict, or which inputs have changed since the command ran.
pub(in crate::cli) fn run(args: &Args) -> Result<u8, Failure> {
    // A question describes the command to the cache; verdicts are looked up by it.
    let Some(question) = parse_question(&args.argv)? else {
        return Err(Failure::new(exit::USAGE, "the command is not UTF-8", None));
    };
    // A failure under such a limit is not recorded. And a node that was started here might crash.
    if let Some(limit) = crate::commands::tight_limit() {
        let reason = format!("`{limit}` hides later failures");
        let line = format!("not green: {reason}");
        return report(args, false, &json!({ "green": false, "differs": [reason] }), &line);
    }
    let store = Store::find(&args.node, &question.dirs.workspace)?;
    // The verdict with its record, or the reasons why there is none.
    let found = runtime()?.block_on(async {
        let host = store.connect().await?.max_age(args.max_age.unwrap_or(DEFAULT_MAX_AGE));
        let accept = Whose::resolve(args.accept.as_ref(), &args.node.data)?;
        let host = store.narrow(host, accept, args.local).await?;
        warn_of_unknown_labels(&host).await;
        Ok::<_, Failure>(match explain::ran(&host, &store.dir, &question).await? {
            Ok(ran) => match host.record_of(ran.id).await? {
                Some(record) => Ok((record, ran)),
                None => Err(vec!["its answer has just been retracted".to_owned()]),
            },
            Err(reasons) => Err(reasons),
        })
    })?;
    if let Ok((_, ran)) = &found {
        note_withheld(&question.unlisted_among(&ran.verdict.unlisted));
    }
    let (is_green, object, line) = match &found {
        Ok((record, ran)) => describe(record, ran, &Names::saved(&store.dir), args.accept.as_ref()),
        Err(reasons) => {
            let line = format!("never on these files: {}", reasons.join(", "));
            (false, json!({ "green": false, "differs": reasons }), line)
        }
    };
    report(args, is_green, &object, &line)
}

fn report(
    args: &Args,
    is_green: bool,
    object: &serde_json::Value,
    line: &str,
) -> Result<u8, Failure> {
    let text = if args.json { object.to_string() } else { printable(line) };
    print_text(&format!("{text}\n"))?;
    Ok(if is_green { exit::OK } else { exit::FAILED })
}

/// Whether a verdict is green, and how it is printed as JSON and as text.
fn describe(
    record: &Record,
    ran: &Ran,
    names: &Names,
    accept: Option<&Whose>,
) -> (bool, serde_json::Value, String) {
    let Ran { verdict, other_variables, .. } = ran;
    let variables = other_variables.as_deref().map(explain::describe_variables);
    let doubt = verdict.doubt.iter().map(ToString::to_string);
    let caveats: Vec<_> = variables.into_iter().chain(doubt).collect();
    let is_green = verdict.status == 0 && caveats.is_empty();
    let mut object = json!({
        "green": is_green,
        "status": verdict.status,
        "output": verdict.output.to_string(),
        "producer": record.producer.to_string(),
        "observed_at_us": record.made_at(),
        "same_variables": other_variables.is_none(),
    });
    let colour = match verdict.status {
        0 if is_green => "green",
        0 => "not green: it passed",
        _ => "red",
    };
    let mut line = format!("{colour}, {}", age_and_node(record, names));
    if !caveats.is_empty() {
        line = format!("{line}, but {}", caveats.join("; "));
        object["differs"] = json!(caveats);
    }
    if record.producer == directory::PRODUCER {
        return (is_green, object, line);
    }
    // The answers of other producers have the same id.
    let option = accept.map_or_default(|whose| format!(" --accept {whose}"));
    (is_green, object, format!("{line}; its output: evalmesh get {}{option}", verdict.output))
}
