//! Records a reply behind the lists that other runs have recorded since its lookup.
//!
//! A question has one list. Runs in different directories need not wait for each other, and may
//! read different files. If each recorded its own list, only one of the replies could be found.

use std::sync::Arc;

use super::Run;
use crate::compact::CollectMap;
use crate::error::EvalError;
use crate::memo::dependency::{Dependency, Fingerprints};
use crate::node::control::calls;
use crate::record::RootKind;
use crate::reply::Reply;
use crate::request::Terms;
use crate::tools::question::{MAX_CHAIN_LEN, Question};

/// The questions that the reply may still add: two lists, and its own.
const ROOM_IN_CHAIN: usize = 3;

/// Where a lookup of the run's call leads by now.
pub(super) struct Overtaken {
    /// The answer to the question that missed.
    pub(super) list: Reply,
    pub(super) last: Question,
}

impl Run {
    /// `None` if the question that missed has no list, or none that this run can follow. `read` has
    /// the inputs of the run.
    pub(super) async fn overtaken(
        &self,
        read: &Fingerprints,
    ) -> Result<Option<Overtaken>, EvalError> {
        let mut first_list = None;
        let mut last = self.question.clone();
        while let Some(list) = self.held_list(&last).await? {
            if last.lists.len() + ROOM_IN_CHAIN >= MAX_CHAIN_LEN {
                return Ok(None);
            }
            let Some(inputs) = Dependency::decode_list(&list) else { break };
            if last.has_unchecked_calls(&inputs) {
                return Ok(None);
            }
            let Some(fingerprints) = self.fingerprints(inputs, read).await? else {
                return Ok(None);
            };
            last = last.extended(fingerprints)?.after(&last, &list);
            first_list.get_or_insert(list);
        }
        Ok(first_list.map(|list| Overtaken { list, last }))
    }

    /// Asks only for what this node holds, since a miss would wait for this very run.
    async fn held_list(&self, question: &Question) -> Result<Option<Reply>, EvalError> {
        let record = self.host.record_of(question.id).await?;
        let Some(record) = record.filter(|it| it.stdout.is_none()) else { return Ok(None) };
        let accept = match self.host.accepted() {
            Some(accept) => accept,
            None => self.host.call(calls::accept_setting()).await?,
        };
        if !record.is_accepted(self.host.id().await?, &accept) {
            return Ok(None);
        }
        let held = self.host.answer_on_terms(question.id, Some(accept), Terms::default());
        Ok(held.await?.map(|answer| answer.reply))
    }

    /// An input that the run has not read counts as it is now. `None` if such a one is no file,
    /// since only a lookup can ask another program for its variables and tools.
    async fn fingerprints(
        &self,
        inputs: Vec<Dependency>,
        read: &Fingerprints,
    ) -> Result<Option<Fingerprints>, EvalError> {
        use RootKind::{Content, Directory, Glob, Type};
        let (known, files): (Vec<_>, Vec<_>) =
            inputs.into_iter().partition(|it| read.contains_key(it));
        if !files.iter().all(|it| matches!(it.kind, Content | Directory | Glob | Type)) {
            return Ok(None);
        }
        let workspace = Arc::clone(&self.workspace);
        let read_all = move || {
            files.iter().map(|it| (it.clone(), workspace.fingerprint(it))).collect_large_map()
        };
        let mut fingerprints: Fingerprints = self.host.blocking(read_all).await?;
        fingerprints.extend(known.iter().map(|it| (it.clone(), read[it])));
        Ok(Some(fingerprints))
    }
}
