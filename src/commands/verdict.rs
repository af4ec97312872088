//! How commands ended. `evalmesh ran` says so for a command and the files as they are now.
//!
//! `evalmesh run` gives an answer again only with the same environment variables and the same kind
//! of terminal. Whoever uses `evalmesh ran` may have others. So this is a separate question: it
//! contains only the command and its inputs, and its answer is a [`Verdict`].

use serde::{Deserialize, Serialize};

use super::question::Question;
use crate::error::EvalError;
use crate::id::{ContentId, Digest};
use crate::reply::{Payload, Reply};
use crate::tools::{CommandTool, Host, Look, NoAnswer, Policy};

/// Tells these questions from those of `evalmesh run`.
const PLACE: &str = "evalmesh ran";
/// The same for commands whose inputs are declared. They count only where nothing can be observed.
const PLACE_DECLARED: &str = "evalmesh ran, declared inputs";

fn place(question: &Question) -> &'static str {
    if question.declared_inputs().is_some() { PLACE_DECLARED } else { PLACE }
}

/// How a command ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Verdict {
    pub(crate) status: i32,
    /// The id under which `evalmesh run` recorded its output.
    pub(crate) output: String,
    /// A digest of the variables and the terminal that it had.
    surroundings: String,
}

impl Verdict {
    /// Whether it ran with the same variables and the same kind of terminal.
    pub(crate) fn has_same_environment(&self, question: &Question) -> bool {
        self.surroundings == question.key().digest().to_string()
    }
}

/// Records how a command ended. This replaces an earlier verdict with the same inputs.
pub(super) async fn record(
    host: &Host,
    question: &Question,
    inputs: Vec<(Look, Digest)>,
    status: i32,
    id: ContentId,
) -> Result<(), NoAnswer> {
    let surroundings = question.key().digest().to_string();
    let verdict = Verdict { status, output: id.to_string(), surroundings };
    let verdict = serde_json::to_vec(&verdict).map_err(|error| json_error(&error))?;
    let tool = host.command(place(question), question.places.workspace.clone(), move |call| {
        for (look, found) in &inputs {
            call.note(look.clone(), *found);
        }
        let reply = Reply::ok(verdict.clone());
        async move { Ok(reply) }
    });
    tool.answer(Policy::WriteOnly, &question.asked()).await?;
    Ok(())
}

/// How a command last ended with the files as they are now, and the id of that record.
pub(crate) async fn find(
    host: &Host,
    question: &Question,
) -> Result<(Verdict, ContentId), NoAnswer> {
    let (reply, id) = tool(host, question).answer(Policy::Replay, &question.asked()).await?;
    let bytes = reply.stdout.as_ref().and_then(Payload::bytes).map_or(&[][..], |bytes| bytes);
    Ok((
        serde_json::from_slice(bytes).map_err(|error| json_error(&error))?,
        id.ok_or(EvalError::Cancelled)?,
    ))
}

/// Takes back how a command ended with the files as they are now.
pub(super) async fn forget(host: &Host, question: &Question) -> Result<bool, EvalError> {
    tool(host, question).forget(&question.asked()).await
}

/// Asks for a recorded verdict. If there is none, nothing runs.
fn tool(host: &Host, question: &Question) -> CommandTool<(Vec<String>, String)> {
    host.command(place(question), question.places.workspace.clone(), async |_| {
        Err(EvalError::Cancelled)
    })
}

fn json_error(error: &serde_json::Error) -> EvalError {
    EvalError::Failed(format!("how a command ended: {error}"))
}
