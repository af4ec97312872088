//! Relates the answers of a clean checkout to those of a built one.
//!
//! A script with `mkdir -p out` has other inputs the second time, and so a second answer. To its
//! user both are of the same files. So an answer and the summary of its list say which inputs the
//! run has made, and whatever withdraws one of the two answers also withdraws the other.
//!
//! Invariant: this never leads to a replay, and the two never refute each other. With `mkdir out`,
//! the second run fails rightly.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::{DirEntry, Metadata};
use std::os::unix::ffi::OsStrExt;
use std::time::SystemTime;

use bytes::Bytes;

use super::{ANSWER_KIND, Cache, ListId};
use crate::commands::key::input::{self, Input, Inputs, Kind};
use crate::commands::record::answer::Manifest;
use crate::compact::CollectMap;
use crate::error::EvalError;
use crate::id::Digest;
use crate::memo::state::{self, BaseDirs, SEPARATOR};
use crate::reply::Reply;

/// The portable names of the paths that one run has found missing, and has made.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Made(BTreeSet<Bytes>);

impl Made {
    fn covers(&self, input: &Input) -> bool {
        input.is_within(|name| self.0.contains(name))
    }

    /// Those of a run that has just ended, without the ones below others.
    fn by_run(inputs: &Inputs, dirs: &BaseDirs) -> Self {
        let mut made = Self::default();
        for (input, found) in inputs {
            if matches!(input.kind, Kind::State | Kind::Existence | Kind::Type)
                && !input.is_outside()
                && input::is_absent(*found)
                && !made.covers(input)
                && exists(&input.name, dirs)
            {
                made.0.insert(input.name.clone());
            }
        }
        made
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

    /// The fingerprint of an input that this lookup takes to be missing.
    pub(super) fn fingerprint(&self, input: &Input) -> Option<Digest> {
        self.hidden.as_ref()?.covers(input).then(state::absent)
    }

    /// The portable names of all that a known run has made.
    pub(super) fn names(&self) -> impl Iterator<Item = &Bytes> {
        self.of_runs.iter().flat_map(|made| &made.0)
    }

    /// Removes all that a known run has made.
    pub(super) fn remove_from(&self, inputs: &mut Inputs) {
        inputs.retain(|input, _| !self.of_runs.iter().any(|made| made.covers(input)));
    }

    /// Makes the listings leave out all that runs may have put there: what a known one has made or
    /// has left out itself, and what was written since `began`, such as the dump of a crash. They
    /// are taken anew. Without them, nothing might tell this project from another.
    pub(super) fn unlisted(
        &self,
        mut inputs: Inputs,
        dirs: &BaseDirs,
        began: SystemTime,
    ) -> Inputs {
        let is_listing = |input: &Input| input.kind == Kind::Listing && !input.is_outside();
        let is_written =
            |it: &DirEntry| it.metadata().and_then(|it| it.modified()).ok() >= Some(began);
        // Of a directory that the run has removed or replaced, nothing is left to take.
        let has_stayed = |dir: Metadata| dir.created().ok() < Some(began);
        inputs.retain(|input, _| {
            !is_listing(input) || dirs.path(input.subject()).metadata().is_ok_and(has_stayed)
        });
        let mut of_runs: Vec<_> = self.names().cloned().collect();
        for listing in inputs.keys().filter(|it| is_listing(it)) {
            let dir = dirs.path(listing.subject());
            let written = dir.read_dir().into_iter().flatten().flatten().filter(is_written);
            let left_out = listing.details().map(|name| dir.join(OsStr::from_bytes(name)));
            let paths = written.map(|it| it.path()).chain(left_out);
            of_runs.extend(paths.map(|path| Bytes::from(dirs.portable_name(&path))));
        }
        let of_runs: Vec<_> = of_runs.iter().collect();
        let unlisted = |(input, found): (Input, Digest)| {
            if is_listing(&input) { leaving_out(input, &of_runs).now(dirs) } else { (input, found) }
        };
        inputs.into_iter().map(unlisted).collect_large_map()
    }

    /// Removes what shows that a checkout lacks the outputs. Their contents still count, since
    /// people edit a file that a script has once copied from an example.
    pub(super) fn without_missing(&self, mut inputs: Inputs, dirs: &BaseDirs) -> Inputs {
        let all = Made(self.of_runs.iter().flat_map(|made| made.0.iter().cloned()).collect());
        inputs.retain(|input, found| !(input::is_absent(*found) && all.covers(input)));
        let missing: Vec<_> = all.0.iter().filter(|name| !exists(name, dirs)).collect();
        inputs
            .into_iter()
            .map(|(input, found)| (leaving_out(input, &missing), found))
            .collect_large_map()
    }
}

/// Makes a listing leave out those of the paths that would be its entries.
fn leaving_out(input: Input, paths: &[&Bytes]) -> Input {
    if input.kind != Kind::Listing || paths.is_empty() {
        return input;
    }
    let mut entries: BTreeSet<_> = input.details().collect();
    for path in paths {
        let start = memchr::memrchr(b'/', path).map_or(0, |slash| slash + 1);
        if &path[..start.saturating_sub(1)] == input.subject() {
            entries.insert(&path[start..]);
        }
    }
    let name: Vec<_> = [input.subject()].into_iter().chain(entries).collect();
    Input::new(Kind::Listing, name.join(&SEPARATOR))
}

impl Cache<'_> {
    /// Notes what the run has made, once it has ended.
    pub(crate) fn note_outputs(&mut self, inputs: &Inputs) {
        if !self.question.is_compiler() {
            let made = Made::by_run(inputs, &self.question.dirs);
            made.0.iter().for_each(|name| self.start.note_made(name));
            self.outputs.of_runs.insert(made);
        }
    }

    /// Where that stands in a list, for its summary.
    pub(super) fn positions_of_outputs(&self, list: &[&Input]) -> Vec<usize> {
        let is_made = |it: &usize| list[*it].is_path() && self.start.has_made(&list[*it].name);
        (0..list.len()).filter(is_made).collect()
    }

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
        let inputs: Inputs = ["local", "out", "out/a", "out2"].map(missing).into();
        let outputs =
            Outputs { of_runs: [Made::by_run(&inputs, &dirs)].into(), ..Outputs::default() };
        assert_eq!(outputs.without_missing(inputs, &dirs), ["local", "out2"].map(missing).into());
    }

    #[test]
    fn a_listing_leaves_out_its_own_entries_only() {
        let paths = ["a", "dir/b", "dir/c/d"].map(Bytes::from);
        let name = |it| leaving_out(Input::new(Kind::Listing, it), &paths.each_ref()).name;
        assert_eq!([name("\0z"), name("dir"), name("other")], ["\0a\0z", "dir\0b", "other"]);
    }
}
