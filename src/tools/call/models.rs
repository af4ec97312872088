//! What the result of a tool owes to the answers that the model proxy has replayed for it.
//!
//! Such a request is no nested call, since the proxy has no definition that a lookup could check.
//! But the result must not outlive the trust in another node whose answer has gone into it.

use super::{Call, Tracked};
use crate::client::Host;
use crate::error::EvalError;
use crate::id::ContentId;
use crate::request::Accept;
use crate::tools::nested::UsedAnswer;

impl Call {
    /// Whose answers the tool accepts, if it has a setting of its own.
    pub(crate) fn accepted(&self) -> Option<Accept> {
        self.host.accepted()
    }

    /// Notes that the tool gets another caller's answer. If it ends before that does, nobody knows
    /// whose it was, and its result is not recorded.
    pub(crate) fn begin_replay(&self) {
        self.tracked().unfinished += 1;
    }

    /// `question` is that of the answer, if it is recorded.
    pub(crate) fn end_replay(&self, question: Option<ContentId>) {
        let mut tracked = self.tracked();
        tracked.finish();
        // A tape has no producers.
        tracked.replayed.extend(question.filter(|_| self.host.tape_path().is_none()));
    }
}

impl Tracked {
    /// Adds the replayed answers of other nodes to those that each lookup checks.
    pub(in crate::tools) async fn add_replayed(&mut self, host: &Host) -> Result<(), EvalError> {
        if self.replayed.is_empty() {
            return Ok(());
        }
        let me = host.id().await?;
        for id in std::mem::take(&mut self.replayed) {
            let Some(record) = host.fetch_record(id).await? else {
                self.is_volatile = true;
                continue;
            };
            if record.producer != me {
                // They are no sign that the tool has no other inputs.
                self.has_direct_calls = true;
                self.used.answers.insert(UsedAnswer {
                    id,
                    answer: record.answer(),
                    max_age: None,
                    accept: None,
                    lists: Vec::new(),
                    is_list: false,
                });
            }
        }
        Ok(())
    }
}
