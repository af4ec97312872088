//! Runs a tool whose reply goes on a tape.

use std::sync::Arc;

use tokio::sync::OwnedMutexGuard;

use super::{Run, warn_of_older_answer};
use crate::client::policy::NotTaped;
use crate::client::warn_user;
use crate::error::EvalError;
use crate::eval::Origin;
use crate::tools::question::Answered;
use crate::tools::tape::{Added, Attempt, Choice, Entry, Heading, Tape};
use crate::tools::variants::outer;

impl Run {
    /// Runs the tool, and adds its reply to a tape. Holds `turn` until then.
    pub(in crate::tools) async fn on_tape(
        self,
        tape: Arc<Tape>,
        heading: Heading,
        attempt: Attempt,
        turn: Option<OwnedMutexGuard<()>>,
    ) -> Result<Answered, EvalError> {
        self.spawn(async move |run| {
            let _turn = turn;
            let (reply, origin, question) =
                run.add_to(Arc::clone(&tape), heading, attempt.clone()).await?;
            // The old answer must not outlive a refresh that has succeeded without being recorded.
            if attempt.is_refresh
                && question.is_none()
                && reply.status.is_ok()
                && let Err(error) = run.host.blocking(move || tape.clear_before(&attempt)).await?
            {
                warn_of_older_answer(&run.question, &error);
            }
            Ok((reply, origin, question))
        })
        .await
    }

    async fn add_to(
        &self,
        tape: Arc<Tape>,
        heading: Heading,
        attempt: Attempt,
    ) -> Result<Answered, EvalError> {
        let (reply, mut tracked) = self.call_function(Some(attempt.outset())).await?;
        self.add_nested_calls(&mut tracked)?;
        let inputs = match self.classify(&reply, &mut tracked) {
            Ok(inputs) => inputs,
            Err(why) => {
                self.host.report_not_taped(NotTaped::because(why.reason()));
                return Ok((reply, Origin::Computed, None));
            }
        };
        let mut question = self.question.extended(inputs)?.with_tools(tracked.tools);
        question.chosen = tracked.chosen;
        let host = self.host.clone();
        let as_outer = |identity| outer(&self.host, &self.workspace, &self.catalog, identity);
        let outer = self.identity.as_ref().map(as_outer).transpose()?;
        let recorded_by = outer.iter().map(|it| it.copy).collect();
        let recorded_in = outer.as_ref().and_then(|it| it.process);
        let choice = outer.as_ref().map_or_default(|it| Choice::new(&question.chosen, it));
        let has_choice =
            outer.is_some_and(|outer| question.tools.values().any(|it| it.is_ambiguous(&outer)));
        let add = move || {
            let added = Entry::new(&host, heading, &question, attempt.former, choice, &reply)
                .map(|entry| Entry { recorded_by, recorded_in, ..entry })
                .and_then(|entry| {
                    tape.add(entry, &attempt, has_choice).map_err(|it| it.to_string())
                });
            let not_taped = match added {
                Ok(Added::New) => return Ok((reply, Origin::Computed, Some(question))),
                Ok(Added::Confirming(old)) => {
                    let found = attempt.unconfirmed.get(&old.id).map(|it| it.question.clone());
                    return Ok((old.reply.clone(), Origin::Disk, found.or(Some(question))));
                }
                Ok(Added::Withdrawn) => NotTaped::because("its answer was withdrawn while it ran"),
                Err(why) => NotTaped { why, is_failure: true },
            };
            let tool = question.request.kind();
            warn_user(&format!("a call of `{tool}` is not on the tape: {}", not_taped.why));
            host.report_not_taped(not_taped);
            // The caller gets the reply in any case, since it may have cost money.
            Ok((reply, Origin::Computed, None))
        };
        self.host.blocking(add).await?
    }
}
