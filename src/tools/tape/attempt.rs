//! What a new run does to the entries that a tape has for its call.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{Choice, Entry};
use crate::id::ContentId;
use crate::tools::nested::has_unchecked_calls;
use crate::tools::question::Question;

/// A run whose reply is to go on a tape.
#[derive(Clone)]
pub(in crate::tools) struct Attempt {
    /// Its first question.
    pub(super) call: ContentId,
    /// Its key in version 0.1.
    pub(in crate::tools) former: Option<ContentId>,
    pub(super) began: u64,
    /// The entries that may answer the same call, as found before the run.
    pub(in crate::tools) earlier: BTreeMap<ContentId, Replaced>,
    pub(in crate::tools) is_refresh: bool,
    /// Whether its caller can take an earlier observation in place of this one.
    pub(in crate::tools) may_give_way: bool,
    pub(in crate::tools) unconfirmed: BTreeMap<ContentId, Unconfirmed>,
    /// Whether it has begun under an earlier node.
    pub(super) is_resumed: bool,
    pub(super) _open: Arc<()>,
}

/// The fields of an [`Attempt`] that only the node which has begun it can know.
#[derive(Clone, Serialize, Deserialize)]
pub(in crate::tools) struct Outset {
    began: u64,
    earlier: BTreeMap<ContentId, Replaced>,
    unconfirmed: Vec<ContentId>,
}

/// An observation that fits the call, if its run turns out to ask the same tools.
#[derive(Clone)]
pub(in crate::tools) struct Unconfirmed {
    pub(in crate::tools) question: Question,
    /// What it has asked under the names that have several tools.
    pub(in crate::tools) ambiguous: Choice,
}

/// When a new entry takes the place of an earlier one. Those of other copies of its tool stay, so
/// that a replay sees whether the copies disagree.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(in crate::tools) enum Replaced {
    Always,
    /// It may be of another copy.
    IfSameTools,
    /// It was recorded while other tools existed, and may still serve a caller that has those.
    IfAnswerDiffers,
}

/// What has become of a new entry.
pub(in crate::tools) enum Added {
    /// It is on the tape, or that of a later run is.
    New,
    /// Its run has shown that this earlier observation is the answer. Other entries may have used
    /// that, so it stays.
    Confirming(Arc<Entry>),
    /// Its call was forgotten during the run, or answered otherwise while its node was away.
    Withdrawn,
}

impl Attempt {
    pub(in crate::tools) fn outset(&self) -> Outset {
        let unconfirmed = self.unconfirmed.keys().copied().collect();
        Outset { began: self.began, earlier: self.earlier.clone(), unconfirmed }
    }

    pub(in crate::tools) fn resume(&mut self, outset: Outset) {
        // Any other has come to fit only during the run.
        self.unconfirmed.retain(|id, _| outset.unconfirmed.contains(id));
        // The clock may have been set back.
        self.began = outset.began.min(self.began);
        self.earlier = outset.earlier;
        self.is_resumed = true;
    }

    pub(super) fn confirms(&self, old: &Entry, new: &Entry) -> bool {
        let unconfirmed = self.unconfirmed.get(&old.id);
        if unconfirmed.is_none() && !self.is_overtaken_by(old, new) {
            return false;
        }
        let is_checked = |it: &Entry| !has_unchecked_calls(it.inputs.keys());
        let has_same_tools = unconfirmed.is_some_and(|it| new.choice.includes(&it.ambiguous))
            && is_checked(old)
            && is_checked(new);
        !old.is_doubtful()
            && !old.choice.has_namesakes()
            && !old.choice.differs_from(&new.choice)
            && old.reply.answer() != new.reply.answer()
            && (old.id == new.id || (has_same_tools && old.has_seen_same(new)))
    }

    /// Whether another process has recorded the same question during the run, and so used it.
    fn is_overtaken_by(&self, other: &Entry, new: &Entry) -> bool {
        self.may_give_way
            && !self.earlier.contains_key(&other.id)
            && (other.id, other.former, &other.inputs) == (new.id, new.former, &new.inputs)
    }

    pub(super) fn replaces(&self, old: &Entry, new: &Entry) -> bool {
        let has_same_tools = || !old.choice.differs_from(&new.choice);
        let differs = || old.reply.answer() != new.reply.answer();
        if new.succeeds(old) {
            return differs();
        }
        if !self.is_refresh && !differs() {
            // The entries of outer tools may name it.
            return old.id == new.id;
        }
        // That of another process is taken for an earlier run of this very copy.
        let may_have_other_roles = old.choice.has_namesakes() && old.is_of_process(new.recorded_in);
        let is_earlier = self.earlier.get(&old.id).is_some_and(|replaced| match replaced {
            Replaced::Always => true,
            Replaced::IfSameTools => has_same_tools() && !may_have_other_roles,
            Replaced::IfAnswerDiffers => has_same_tools() && differs(),
        });
        is_earlier || old.id == new.id || (self.is_refresh && old.has_same_calls(new) && differs())
    }
}
