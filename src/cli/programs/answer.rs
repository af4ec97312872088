//! `evalmesh get`, and the printing of answers that it shares with `run` and `call`.
//!
//! An answer is the result of a program (its *reply*: exit status, stdout, stderr and files),
//! together with its origin: computed now, cached on this node, or fetched from a peer. Its id is
//! the hash of the request that it answers.

use std::collections::BTreeSet;
use std::fmt::Write;
use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use serde_json::{Value, json};

use super::files::Mounts;
use crate::cli::names::{Names, Whose};
use crate::cli::node_args::NodeArgs;
use crate::cli::output::print_to_stderr;
use crate::cli::stale_node::narrower_accept;
use crate::cli::{DataDir, Failure, exit, note, print_bytes, printable, runtime};
use crate::client::Host;
use crate::error::EvalError;
use crate::eval::{Answer, Origin};
use crate::id::ContentId;
use crate::node::control::calls;
use crate::reply::{Payload, Reply, Status};
use crate::request::Accept;
use crate::tools::why_nested_is_missing;

/// The options that control how an answer is printed.
#[derive(Debug, clap::Args)]
pub(crate) struct PrintArgs {
    /// Write the files that the program made to this directory. Symlinks in it are not followed.
    #[arg(long, value_name = "DIR")]
    output_dir: Option<PathBuf>,
    /// Print one JSON object instead of the output: id, origin, status, times and outputs.
    #[arg(long)]
    json: bool,
    /// Report on stderr where the answer came from. This is the default if stderr is a terminal.
    #[arg(long, short)]
    pub(super) verbose: bool,
}

#[derive(Debug, clap::Args)]
pub(crate) struct GetArgs {
    /// The id, as `run --verbose` prints it: 64 hexadecimal digits.
    pub(crate) id: ContentId,
    /// Whose answer to trust: `own`, `members`, or `label:NAME` and machines' names or ids,
    /// separated by commas [default: as configured].
    #[arg(long, value_name = "WHOSE")]
    accept: Option<Whose>,
    #[command(flatten)]
    printing: PrintArgs,
    #[command(flatten)]
    pub(crate) node: NodeArgs,
}

/// `evalmesh get`: prints the stored answer with this id. Never runs a program.
#[expect(clippy::disallowed_methods, reason = "prints how long it took")]
pub(crate) fn get(args: &GetArgs) -> Result<u8, Failure> {
    let whose = Whose::or_variable(Whose::resolve(args.accept.as_ref(), &args.node.data)?)?;
    let (answer, took) = runtime()?.block_on(async {
        // The empty set grants no capabilities to programs, since none will run.
        let node = args.node.open(&BTreeSet::new()).await?;
        let whose = match whose {
            None => narrower_accept(&node, &args.node.data.resolve()?).await,
            given => given,
        };
        let node = Whose::narrow(node, whose);
        let start = std::time::Instant::now();
        let answer = async { checked(&node, node.get(args.id).await?).await }.await;
        node.close().await;
        Ok::<_, Failure>((answer?, start.elapsed()))
    })?;
    args.printing.show(&answer, took, &Mounts::default(), true, &args.node.data)?;
    Ok(if answer.reply.status.is_ok() { exit::OK } else { exit::PROGRAM_STATUS })
}

/// Refuses an answer that was made from parts or nested calls which this caller would not use.
pub(super) async fn checked(node: &Host, answer: Answer) -> Result<Answer, EvalError> {
    #[cfg(unix)]
    crate::commands::check_parts(node, &answer).await?;
    let accept = match node.accepted() {
        None => node.call_if_known(calls::accept_setting()).await?,
        given => given,
    };
    // The node itself refuses what may rest on an expelled member's answer.
    let is_narrow = accept.is_some_and(|it| it != Accept::Members);
    if is_narrow && let Some(why) = why_nested_is_missing(node, &answer.reply).await? {
        return Err(EvalError::NotHeld { id: answer.id, why });
    }
    Ok(answer)
}

impl PrintArgs {
    pub(crate) fn is_json(&self) -> bool {
        self.json
    }

    /// Whether to say on stderr where an answer came from.
    pub(crate) fn is_verbose(&self) -> bool {
        self.verbose || io::stderr().is_terminal()
    }

    pub(crate) fn output_dir(&self) -> Option<&Path> {
        self.output_dir.as_deref()
    }

    /// Writes an answer's stdout, stderr and files as if the program had run here. Files below a
    /// `--dir` mount go to that directory, and the others to `--output-dir`. `with_outputs` is
    /// false if stdout and stderr have been printed while the program ran.
    pub(crate) fn show(
        &self,
        answer: &Answer,
        took: Duration,
        mounts: &Mounts,
        with_outputs: bool,
        data: &DataDir,
    ) -> Result<(), Failure> {
        let unwritten = mounts
            .write(answer, self.output_dir.as_deref())
            .map_err(|it| it.after(&answer.reply))?;
        if self.json {
            return print_bytes(format!("{}\n", answer_json(answer, took)).as_bytes());
        }
        let reply = &answer.reply;
        if with_outputs {
            print_outputs(reply)?;
        }
        if self.is_verbose() {
            print_summary(answer, took, Some(data));
        }
        // A file that was printed does not count as skipped.
        if unwritten > 0 && sole_file(reply).is_none() {
            note!("evalmesh: {unwritten} files are not written, see --output-dir");
        }
        Ok(())
    }
}

/// Prints a program's stderr, and then its data.
pub(crate) fn print_outputs(reply: &Reply) -> Result<(), Failure> {
    if let Some(stderr) = reply.stderr.as_ref().and_then(Payload::bytes) {
        print_to_stderr(stderr);
    }
    print_data(reply)
}

/// Prints a program's stdout, or else its only file.
pub(crate) fn print_data(reply: &Reply) -> Result<(), Failure> {
    data(reply).map_or(Ok(()), |bytes| print_bytes(bytes))
}

pub(crate) fn data(reply: &Reply) -> Option<&Bytes> {
    reply.stdout.as_ref().or(sole_file(reply)).and_then(Payload::bytes)
}

/// GPU programs have no stdout. If there is only one output buffer, it is printed instead.
pub(super) fn sole_file(reply: &Reply) -> Option<&Payload> {
    match &reply.files[..] {
        [file] if reply.stdout.is_none() => Some(&file.data),
        _ => None,
    }
}

/// Prints the line for `--verbose`. The name of a peer comes from the node of `data`.
pub(crate) fn print_summary(answer: &Answer, took: Duration, data: Option<&DataDir>) {
    let mut text = answer.origin.to_string();
    if let (Origin::Peer(node), Some(data)) = (answer.origin, data) {
        text += &Names::of(data).suffix(node);
    }
    // Writing to a string cannot fail.
    if !answer.reply.status.is_ok() {
        let _ = write!(text, " [{}]", answer.reply.status);
    }
    // The node did not store the answer, for example because its disk is full.
    if !answer.recorded {
        text += " [not recorded]";
    }
    note!("{} {} in {:.1} ms", printable(&text), answer.id, took.as_secs_f64() * 1e3);
}

pub(crate) fn answer_json(answer: &Answer, took: Duration) -> Value {
    let reply = &answer.reply;
    let files = reply.written_files().map(|file| {
        let mut object = output_json(&file.data);
        object["path"] = file.path.as_str().into();
        object
    });
    json!({
        "id": answer.id.to_string(),
        "origin": match answer.origin {
            Origin::Computed => "computed",
            Origin::Ram => "ram",
            Origin::Disk => "disk",
            Origin::Peer(_) => "peer",
        },
        "peer": match answer.origin {
            Origin::Peer(node) => Some(node.to_string()),
            _ => None,
        },
        "recorded": answer.recorded,
        "exit": match reply.status {
            Status::Exit(code) => Some(code),
            Status::Trap(_) => None,
        },
        "trap": match reply.status {
            Status::Exit(_) => None,
            Status::Trap(code) => Some(code.to_string()),
        },
        // How long this request took, and how long the program ran when the answer was computed.
        "took_ms": took.as_secs_f64() * 1e3,
        "ran_ms": reply.facts.duration.as_secs_f64() * 1e3,
        "stdout": reply.stdout.as_ref().map(output_json),
        "stderr": reply.stderr.as_ref().map(output_json),
        "files": files.collect::<Vec<_>>(),
        "removed": reply.name_changes().removed,
    })
}

/// What `--json` prints in place of an answer.
pub(crate) fn failure_json(failure: &Failure) -> Value {
    let cause = match &failure.evaluation {
        Some(error) => error.cause(),
        None if failure.code == exit::NO_NODE => "lost",
        None if matches!(failure.code, exit::INPUT | exit::USAGE | exit::REFUSED) => "refused",
        None => "other",
    };
    let so_far = |bytes: &[u8]| {
        let mut object = output_json(&bytes.to_vec().into());
        // It may end within a character, and `get` cannot give its bytes later.
        object["text"] = String::from_utf8_lossy(bytes).into();
        object
    };
    json!({
        "error": failure.to_string().trim_start_matches("evalmesh: "),
        "cause": cause,
        "limit": failure.evaluation.as_ref().and_then(|error| error.limit_name()),
        "stdout": failure.output.as_ref().map(|output| so_far(&output.stdout)),
        "stderr": failure.output.as_ref().map(|output| so_far(&output.stderr)),
    })
}

fn output_json(payload: &Payload) -> Value {
    let blob = payload.blob_ref();
    let text = payload.bytes().and_then(|bytes| std::str::from_utf8(bytes).ok());
    json!({ "bytes": blob.len, "digest": blob.digest.to_string(), "text": text })
}
