//! Relates the answers of a clean checkout to those of a built one.
//!
//! A script with `mkdir -p out` has other inputs the second time, and so a second answer. To its
//! user both are of the same files. So the summary of a list says which inputs the run has made,
//! and whatever withdraws one of the two answers also withdraws the other.
//!
//! Invariant: this never leads to a replay or makes a command flaky. With `mkdir out`, the second
//! run fails rightly.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::{ANSWER_KIND, Cache, ListId};
use crate::commands::key::input::{self, Input, Inputs, Kind};
use crate::commands::record::answer::Manifest;
use crate::error::EvalError;
use crate::id::Digest;
use crate::memo::state::{self, BaseDirs};
use crate::reply::Reply;

/// The portable names of the paths that one run has found missing, and has made.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Made(BTreeSet<Bytes>);

impl Made {
    /// Whether an input is one of the paths, or lies below one.
    fn covers(&self, input: &Input) -> bool {
        let name = input.subject();
        let mut ends = memchr::memchr_iter(b'/', name).chain([name.len()]);
        matches!(input.kind, Kind::State | Kind::Existence | Kind::Type | Kind::Listing)
            && ends.any(|end| self.0.contains(&name[..end]))
    }
}

/// What a lookup has learned of the outputs that are also inputs.
#[derive(Default)]
pub(super) struct Outputs {
    /// From the summaries of the lists that are yet to be read.
    positions: Vec<(ListId, Vec<usize>)>,
    of_runs: BTreeSet<Made>,
    /// The paths that this lookup takes to be missing.
    hidden: Option<Made>,
}

impl Outputs {
    pub(super) fn note_summary(&mut self, list: ListId, positions: &[usize]) {
        if !positions.is_empty() {
            self.positions.push((list, positions.to_vec()));
        }
    }

    pub(super) fn note_list(&mut self, list: ListId, inputs: &[Input]) {
        for (_, positions) in self.positions.extract_if(.., |(of, _)| *of == list) {
            let made = positions.into_iter().filter_map(|it| inputs.get(it));
            self.of_runs.insert(Made(made.map(|input| input.name.clone()).collect()));
        }
    }

    /// Notes a run that has just ended. Returns the positions for its summary.
    pub(super) fn note_run(&mut self, inputs: &Inputs, dirs: &BaseDirs) -> Vec<usize> {
        let (mut made, mut positions) = (Made::default(), Vec::new());
        for (position, (input, found)) in inputs.iter().enumerate() {
            if matches!(input.kind, Kind::State | Kind::Existence | Kind::Type)
                && !input.is_outside()
                && input::is_absent(*found)
                && !made.covers(input)
                && exists(&input.name, dirs)
            {
                made.0.insert(input.name.clone());
                positions.push(position);
            }
        }
        self.of_runs.extend((!positions.is_empty()).then_some(made));
        positions
    }

    /// The fingerprint of an input that this lookup takes to be missing.
    pub(super) fn fingerprint(&self, input: &Input) -> Option<Digest> {
        self.hidden.as_ref()?.covers(input).then(state::absent)
    }

    /// Removes the inputs that tell a clean checkout from a built one.
    pub(super) fn remove_from(&self, inputs: &mut Inputs, dirs: &BaseDirs) {
        for made in &self.of_runs {
            let missing = made.0.iter().filter(|name| !exists(name, dirs));
            let parents: BTreeSet<_> =
                missing.map(|name| &name[..memchr::memrchr(b'/', name).unwrap_or(0)]).collect();
            let lacks_one = |it: &Input| it.kind == Kind::Listing && parents.contains(it.subject());
            inputs.retain(|input, _| !made.covers(input) && !lacks_one(input));
        }
    }
}

impl Cache<'_> {
    /// For each known run, a lookup that sees the workspace without what that run has made.
    pub(crate) fn before_builds(&self) -> Vec<Self> {
        let is_here = |made: &&Made| made.0.iter().any(|name| exists(name, &self.question.dirs));
        let without = |made: &Made| Self {
            outputs: Outputs { hidden: Some(made.clone()), ..Outputs::default() },
            ..Self::new(self.host, self.question)
        };
        self.outputs.of_runs.iter().filter(is_here).map(without).collect()
    }

    /// Those, and one that sees what the present run has left. None has begun.
    pub(super) fn before_and_after_builds(&self) -> Vec<Self> {
        let mut lookups = self.before_builds();
        if !lookups.is_empty() {
            lookups.push(Self::new(self.host, self.question));
        }
        lookups
    }

    /// Notes the files that a clean checkout would get with other contents than this run wrote.
    pub(super) async fn compare_with_clean(&mut self, reply: &Reply) -> Result<(), EvalError> {
        for mut clean in self.before_builds() {
            clean.begin().await?;
            clean.find_all_states().await?;
            for state in clean.states.iter().filter(|it| !self.states.contains(it)) {
                let entry = clean.entry(ANSWER_KIND, *state)?;
                let answer = self.downloads.answer_to_compare(&entry).await?;
                if let Some(answer) = answer.filter(|it| it.status == reply.status) {
                    let dirs = &self.question.dirs;
                    self.differing_files.extend(Manifest::differing_files(&answer, reply, dirs));
                }
            }
        }
        Ok(())
    }
}

fn exists(name: &[u8], dirs: &BaseDirs) -> bool {
    dirs.path(name).symlink_metadata().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_a_run_has_made_is_left_out() {
        let workspace = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(workspace.path().join("out/a")).unwrap();
        let dirs = BaseDirs::new(workspace.path());
        let missing = |name| (Input::new(Kind::Existence, name), state::absent());
        let mut inputs: Inputs = ["local", "out", "out/a", "out2"].map(missing).into();
        let mut outputs = Outputs::default();
        assert_eq!(outputs.note_run(&inputs, &dirs), [1]);
        outputs.remove_from(&mut inputs, &dirs);
        assert_eq!(inputs, ["local", "out2"].map(missing).into());
    }
}
