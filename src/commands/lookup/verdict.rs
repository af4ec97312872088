//! Verdicts: small records of how a command ended, by which `evalmesh ran` tells whether it has
//! passed on the current files. Unlike an answer, a verdict holds for every kind of terminal.

use std::cell::LazyCell;
use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::client::Host;
use crate::commands::key::input;
use crate::commands::key::question::Question;
use crate::commands::reasons::doubt::Doubt;
use crate::commands::reasons::unreplayable::Unreplayable;
use crate::commands::record::answer::Manifest;
use crate::commands::watcher::Target;
use crate::commands::workspace::history::History;
use crate::commands::workspace::origins::Origin;
use crate::commands::workspace::staleness::Staleness;
use crate::error::{EvalError, NotHeld};
use crate::id::{ContentId, Digest};
use crate::memo::refuted::{Start, UsedPart};
use crate::node::control::calls;
use crate::node::trust::PartAnswer;
use crate::reply::{Reply, Status};

/// The kind of their records.
pub(crate) const KIND: &str = "command-verdict";

/// How a command ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Verdict {
    pub(crate) status: i32,
    /// The id of the answer, which has its output.
    pub(crate) output: ContentId,
    /// This run's answer. Other runs and producers have the same id.
    answer: Option<PartAnswer>,
    pub(crate) doubt: Option<Doubt>,
    /// The hash of all its variables together, and their names.
    pub(crate) variables: Digest,
    pub(crate) names: BTreeSet<String>,
    /// Makes each run's verdict a new one, whose age begins anew.
    pub(crate) recorded_at: u64,
    /// The answers of its parts.
    pub(crate) parts: Vec<UsedPart>,
    pub(crate) start: Start,
    targets: Vec<Target>,
    /// The patterns of the variables that it reads, and that the project's settings would withhold.
    pub(crate) unlisted: Vec<String>,
}

impl Verdict {
    pub(crate) fn new(
        question: &Question,
        reply: &Reply,
        output: ContentId,
        answer: Option<PartAnswer>,
        doubt: Option<Doubt>,
    ) -> Self {
        let (start, parts) = Manifest::start_and_parts_of(reply);
        let (targets, mut unlisted) = Manifest::targets_and_variables_of(reply);
        unlisted.retain(|pattern| !question.project.passes(pattern.as_ref()));
        Self {
            status: if let Status::Exit(code) = reply.status { code } else { 1 },
            output,
            answer,
            doubt,
            variables: question.variables.digest(),
            names: question.variables.names(),
            recorded_at: crate::node::unix_micros(),
            parts,
            start,
            targets,
            unlisted,
        }
    }

    /// Whether the answer of its run has been retracted. The node need not hold that.
    pub(crate) async fn is_retracted(&self, host: &Host) -> Result<bool, EvalError> {
        if let Some(answer) = self.answer {
            let call = calls::any_retracted(vec![answer], host.accepted());
            if let Some(is_retracted) = host.call_if_known(call).await? {
                return Ok(is_retracted);
            }
        }
        Ok(host.why_missing(self.output).await? == Some(NotHeld::Retracted))
    }

    /// A file that is gone while others remain. Nothing tells whether its job would run again.
    pub(crate) fn lost_product(&self, question: &Question) -> Option<Unreplayable> {
        let exists = |target: &Target| question.dirs.path(&target.name).symlink_metadata().is_ok();
        let mut made = self.targets.iter().filter(|it| !input::is_absent(it.built));
        let lost = made.clone().find(|it| !exists(it))?;
        let name = String::from_utf8_lossy(&lost.name).into_owned();
        made.any(exists).then(|| Unreplayable::Changed(name.into()))
    }

    /// A target that is not as this run has built it, and that the build tool may keep.
    pub(crate) fn kept_build(
        &self,
        question: &Question,
        history: &History,
    ) -> Option<Unreplayable> {
        let (origins, mut staleness) = (LazyCell::new(|| history.origins()), None);
        let Target { name, .. } = self.targets.iter().find(|Target { name, built }| {
            let path = question.dirs.path(name);
            if path.symlink_metadata().is_err() || input::of_state(&path) == *built {
                return false;
            }
            let staleness =
                staleness.get_or_insert_with(|| Staleness::new(&origins, &question.dirs));
            !matches!(origins.of(&path), Some(Origin::Built(_)))
                || staleness.is_kept(&path, question.project.profiles())
        })?;
        Some(Unreplayable::Kept(String::from_utf8_lossy(name).into_owned().into()))
    }
}
