//! What the result of a client's tool owes to the model calls and programs that it was served.
//!
//! These are no nested calls, since they have no definition that a lookup could check. But the
//! result must not outlive the trust in another node whose answer has gone into it.

use super::{Call, Tracked};
use crate::client::Host;
use crate::error::EvalError;
use crate::eval::{Answer, Origin};
use crate::id::{ContentId, Digest};
use crate::tools::nested::UsedAnswer;

impl Call {
    /// Notes that the tool gets another caller's answer. If it ends before that does, nobody knows
    /// whose it was, and its result is not recorded.
    pub(crate) fn begin_replay(&self) {
        let mut tracked = self.tracked();
        tracked.unfinished += 1;
        tracked.was_served = true;
    }

    /// `recorded` has the question and the digest of that answer.
    pub(crate) fn end_replay(&self, recorded: Option<(ContentId, Digest)>) {
        let mut tracked = self.tracked();
        tracked.finish();
        // A tape has no producers.
        tracked.served.extend(recorded.filter(|_| self.host.tape_path().is_none()));
    }

    /// Notes that the tool gets the answer of a program.
    pub(crate) fn note_answer(&self, answer: &Answer) {
        if answer.origin != Origin::Computed {
            self.begin_replay();
            self.end_replay(Some((answer.id, answer.reply.answer())));
        }
    }
}

impl Tracked {
    /// Adds the answers of other nodes to those that each lookup checks.
    pub(in crate::tools) async fn add_served(&mut self, host: &Host) -> Result<(), EvalError> {
        if self.served.is_empty() {
            return Ok(());
        }
        let me = host.id().await?;
        for (id, answer) in std::mem::take(&mut self.served) {
            let record = host.fetch_record(id).await?;
            // It may have been replaced meanwhile.
            let Some(record) = record.filter(|it| it.answer() == answer) else {
                self.is_volatile = true;
                continue;
            };
            if record.producer != me {
                // They are no sign that the tool has no other inputs.
                self.has_direct_calls = true;
                self.used.answers.insert(UsedAnswer {
                    id,
                    answer,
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
