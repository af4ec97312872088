//! What the result of a client's tool owes to the model calls and programs that it was served.
//!
//! These are no nested calls, since they have no definition that a lookup could check. But the
//! result must not outlive the trust in another node whose answer has gone into it.

use super::{Call, Tracked};
use crate::client::Host;
use crate::error::EvalError;
use crate::eval::{Answer, Origin};
use crate::id::{ContentId, Digest};
use crate::record::Record;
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
        let recorded = (answer.id, answer.reply.answer());
        if answer.origin != Origin::Computed {
            self.begin_replay();
            self.end_replay(Some(recorded));
        } else if self.host.tape_path().is_none() {
            self.tracked().computed.insert(recorded);
        }
    }
}

impl Tracked {
    /// Adds what other nodes have had a hand in to the answers that each lookup checks.
    pub(in crate::tools) async fn add_served(&mut self, host: &Host) -> Result<(), EvalError> {
        if self.served.is_empty() && self.computed.is_empty() {
            return Ok(());
        }
        let me = host.id().await?;
        // A program may have asked other programs.
        let may_be_foreign = |record: &Record| record.producer != me || !record.upstream.is_empty();
        for (id, answer) in std::mem::take(&mut self.served) {
            let record = host.fetch_record(id).await?;
            // It may have been replaced meanwhile.
            match record.filter(|it| it.answer() == answer) {
                Some(record) if may_be_foreign(&record) => self.depend_on_served(id, answer),
                Some(_) => {}
                None => self.is_volatile = true,
            }
        }
        for (id, answer) in std::mem::take(&mut self.computed) {
            if host.record_of(id).await?.as_ref().is_some_and(may_be_foreign) {
                self.depend_on_served(id, answer);
            }
        }
        Ok(())
    }

    fn depend_on_served(&mut self, id: ContentId, answer: Digest) {
        // It is no sign that the tool has no other inputs.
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
