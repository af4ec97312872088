//! Verdicts let `evalmesh ran` tell whether a command has passed on the current files.
//!
//! The full result of `evalmesh run` is keyed by environment variables and terminal too, which may
//! differ for whoever asks later. Each recorded run therefore also stores a small [`Verdict`],
//! keyed only by command line, working directory and input files. It is stored as the result of a
//! [`CommandTool`], a memoized function whose cache key includes the files it depends on.

use serde::{Deserialize, Serialize};

use super::question::Question;
use crate::error::EvalError;
use crate::id::{ContentId, Digest};
use crate::reply::{Payload, Reply};
use crate::tools::{CommandTool, Dependency, Host, NoAnswer, Policy};

/// The entry point name in a verdict's key, which separates it from the results of `evalmesh run`.
const ENTRY: &str = "evalmesh ran";
/// Separates verdicts whose inputs were only declared in `evalmesh.toml` from observed ones.
const DECLARED_INPUTS_ENTRY: &str = "evalmesh ran, declared inputs";

fn entry(question: &Question) -> &'static str {
    if question.declared_inputs().is_some() { DECLARED_INPUTS_ENTRY } else { ENTRY }
}

/// How a command ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Verdict {
    pub(crate) status: i32,
    /// The id under which `evalmesh run` recorded its output.
    pub(crate) output: String,
    /// The digest of the run's full key, which includes its environment variables and terminal.
    surroundings: String,
}

impl Verdict {
    /// Whether it ran with the same variables and the same kind of terminal.
    pub(crate) fn has_same_environment(&self, question: &Question) -> bool {
        self.surroundings == question.key().digest().to_string()
    }
}

/// Records the exit status of the run whose full result has the id `id`. Replaces an earlier
/// verdict with the same inputs. With `location`, it holds only for a workspace at this path.
pub(super) async fn record(
    host: &Host,
    question: &Question,
    inputs: Vec<(Dependency, Digest)>,
    location: Option<Dependency>,
    status: i32,
    id: ContentId,
) -> Result<(), NoAnswer> {
    let surroundings = question.key().digest().to_string();
    let verdict = Verdict { status, output: id.to_string(), surroundings };
    let verdict = serde_json::to_vec(&verdict).map_err(|error| json_error(&error))?;
    let tool = host.command(entry(question), question.dirs.workspace.clone(), move |call| {
        for (dependency, fingerprint) in &inputs {
            call.add_dependency(dependency.clone(), *fingerprint);
        }
        if let Some(location) = &location {
            call.add_current_dependency(location.clone());
        }
        let reply = Reply::ok(verdict.clone());
        async move { Ok(reply) }
    });
    tool.answer(Policy::WriteOnly, &question.verdict_key()).await?;
    Ok(())
}

/// Returns the verdict that matches the current files, and the id of its record.
pub(crate) async fn find(
    host: &Host,
    question: &Question,
) -> Result<(Verdict, ContentId), NoAnswer> {
    let (reply, id) =
        lookup_tool(host, question).answer(Policy::Replay, &question.verdict_key()).await?;
    let bytes = reply.stdout.as_ref().and_then(Payload::bytes).map_or(&[][..], |bytes| bytes);
    Ok((
        serde_json::from_slice(bytes).map_err(|error| json_error(&error))?,
        id.ok_or(EvalError::Cancelled)?,
    ))
}

/// Retracts the verdict that matches the current files. Returns whether there was one.
pub(super) async fn forget(host: &Host, question: &Question) -> Result<bool, EvalError> {
    lookup_tool(host, question).forget(&question.verdict_key()).await
}

/// A tool for lookups and retractions only. Its function is never called.
fn lookup_tool(host: &Host, question: &Question) -> CommandTool<(Vec<String>, String)> {
    host.command(entry(question), question.dirs.workspace.clone(), async |_| {
        Err(EvalError::Cancelled)
    })
}

fn json_error(error: &serde_json::Error) -> EvalError {
    EvalError::Failed(format!("invalid record of a command's exit status: {error}"))
}
