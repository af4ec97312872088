//! `evalmesh ran`: reports whether a command has succeeded on the files as they are now, without
//! running it. For example, it checks an agent's claim that the tests pass.
//!
//! `evalmesh run` stores a verdict for a command: its exit status and the id of its output. The
//! verdict's record, signed by the node that produced it, says where and when the command ran.
//! "Green" means exit status 0, and "red" any other.

use std::ffi::OsString;
use std::sync::Arc;
use std::time::Duration;

use serde_json::json;

use super::text::{age_and_node, miss_reasons};
use super::{DEFAULT_MAX_AGE, connect, local_scope, parse_question};
use crate::cli::command_node::NodeArgs;
use crate::cli::{Failure, exit, print_text, runtime};
use crate::commands;
use crate::request::Accept;
use crate::tools::{Host, NoAnswer};

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Exit status: 0 if it was green, 1 if it was red or never ran on these files."
)]
pub(in crate::cli) struct Args {
    /// The command, as it was run.
    #[arg(required = true, trailing_var_arg = true, value_name = "COMMAND")]
    argv: Vec<OsString>,
    /// Whose records to trust: `own`, `members` of the fleet, or node ids separated by commas. An
    /// agent can forge the records of its own machine.
    #[arg(long, value_name = "WHOSE")]
    accept: Option<Accept>,
    /// Look for an answer that `run --local` kept on this machine.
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
    let data_dir = args.node.data.resolve()?;
    // A question describes the command to the cache; verdicts are looked up by it.
    let Some(question) = parse_question(&args.argv)? else {
        return Err(Failure::new(exit::USAGE, "the command is not UTF-8", None));
    };
    // The verdict with its record, or the reasons why there is none.
    let found = runtime()?.block_on(async {
        let client = Arc::new(connect(&args.node, &data_dir).await?);
        // The `Host` looks up cached results through the node.
        let host = Host::from(Arc::clone(&client)).max_age(args.max_age.unwrap_or(DEFAULT_MAX_AGE));
        let accept = args.accept.clone();
        let host = if let Some(accept) = accept { host.accept(accept) } else { host };
        // `run --local` stores verdicts in a namespace (scope) that only this machine can compute.
        let host = if args.local { host.scope(local_scope(&data_dir)?) } else { host };
        Ok::<_, Failure>(match commands::find_verdict(&host, &question).await {
            // `explain` fetches the record.
            Ok((verdict, verdict_id)) => Ok((verdict, client.explain(verdict_id).await?)),
            Err(NoAnswer::Node(error)) => return Err(error.into()),
            Err(missing) => Err(miss_reasons(&missing)),
        })
    })?;
    let is_green = found.as_ref().is_ok_and(|(verdict, _)| verdict.status == 0);
    if args.json {
        let object = match &found {
            Ok((verdict, record)) => json!({
                "green": is_green,
                "status": verdict.status,
                "output": verdict.output,
                "producer": record.producer.to_string(),
                "observed_at_us": record.observed_at,
                "same_variables": verdict.has_same_environment(&question),
            }),
            Err(reasons) => json!({ "green": false, "differs": reasons }),
        };
        print_text(&format!("{object}\n"))?;
    } else {
        print_text(&match &found {
            Ok((verdict, record)) => {
                let colour = if is_green { "green" } else { "red" };
                // A verdict also counts if the command ran with other environment variables.
                let caveat = if verdict.has_same_environment(&question) {
                    ""
                } else {
                    ", with other variables"
                };
                format!(
                    "{colour}, {}{caveat}; its output: evalmesh get {}\n",
                    age_and_node(record),
                    verdict.output
                )
            }
            Err(reasons) => format!("never on these files: {}\n", reasons.join(", ")),
        })?;
    }
    Ok(if is_green { exit::OK } else { exit::FAILED })
}
