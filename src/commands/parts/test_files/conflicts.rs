//! Finds out whether one test file changes what another one reads. The result of the reader then
//! depends on their order and their speed, which replays alter.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::path::{Path, PathBuf};

use bytes::Bytes;

use crate::commands::key::input::{Input, Inputs, Kind};
use crate::commands::reasons::unrecordable::MAX_INPUTS;
use crate::memo::state::BaseDirs;
use crate::observe::Change;

/// Who has read or changed a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Party {
    /// The process with this number, and its descendants.
    Process(usize),
    /// More than one of those.
    Several,
    /// At least one file that was replayed.
    Replayed,
}

/// What the files of one run of a runner have read and changed, by portable names.
#[derive(Default)]
pub(super) struct Conflicts {
    read: BTreeMap<Vec<u8>, Party>,
    listed: HashMap<Vec<u8>, Party>,
    changed: HashMap<Vec<u8>, Changed>,
    /// The temporary paths that replayed files would have used.
    taken: HashSet<Vec<u8>>,
    /// A conflict of a replayed file that was found at once.
    missed: Option<Vec<u8>>,
}

/// A change that is about to be attempted.
pub(super) struct Attempt {
    names: Vec<Vec<u8>>,
    /// See [`Changed::reaches_below`].
    reaches_below: bool,
}

struct Changed {
    by: Party,
    /// Whether the paths below it may have changed too, as with a symlink or a renamed directory.
    reaches_below: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Conflict {
    pub(super) name: String,
    /// Whether one of the files was replayed.
    pub(super) is_missed: bool,
}

impl Party {
    fn and(self, other: Self) -> Self {
        match (self, other) {
            (Self::Replayed, _) | (_, Self::Replayed) => Self::Replayed,
            _ if self == other => self,
            _ => Self::Several,
        }
    }
}

impl Conflicts {
    pub(super) fn add_inputs<'i>(&mut self, inputs: impl Iterator<Item = &'i Input>, by: Party) {
        for input in inputs.filter(|input| input.is_path()) {
            let name = input.subject();
            if !self.taken.is_empty() && self.is_taken(name) {
                self.missed.get_or_insert_with(|| name.to_owned());
            }
            match self.read.get_mut(name) {
                Some(party) => *party = party.and(by),
                None => _ = self.read.insert(name.to_owned(), by),
            }
            if input.kind == Kind::Listing {
                let party = self.listed.entry(name.to_owned()).or_insert(by);
                *party = party.and(by);
            }
        }
    }

    /// Notes a replayed file. Its run has made the `temporary` paths, and removed them again.
    pub(super) fn add_replay(&mut self, inputs: &Inputs, temporary: &[Bytes]) {
        let used = temporary.iter().find(|name| self.readers(name, true).next().is_some());
        self.missed = self.missed.take().or(used.map(|name| name.to_vec()));
        self.add_inputs(inputs.keys(), Party::Replayed);
        self.taken.extend(temporary.iter().map(|name| name.to_vec()));
    }

    /// Notes a change that a file is about to attempt.
    pub(super) fn add_change(&mut self, attempt: &Attempt, by: Party) {
        let Attempt { names, reaches_below } = attempt;
        for name in names {
            if self.changed.len() >= MAX_INPUTS {
                // Any file may have read it.
                self.missed.get_or_insert_with(|| name.clone());
                continue;
            }
            let new = Changed { by, reaches_below: *reaches_below };
            let changed = self.changed.entry(name.clone()).or_insert(new);
            changed.by = changed.by.and(by);
            changed.reaches_below |= reaches_below;
        }
    }

    /// The same for another process of the command, such as the build of another package. What it
    /// has changed before a file began is no conflict. Returns whether this is one.
    pub(super) fn add_foreign_change(&mut self, attempt: &Attempt) -> bool {
        let is_replayed = |name: &&Vec<u8>| {
            self.readers(name, attempt.reaches_below).any(|party| party == Party::Replayed)
        };
        let Some(name) = attempt.names.iter().find(is_replayed) else { return false };
        self.missed = Some(name.clone());
        true
    }

    /// A conflict that was missed, or else any.
    pub(super) fn find(&self) -> Option<Conflict> {
        let mut found: Vec<_> = self.missed.iter().map(|name| (name, true)).collect();
        for (name, changed) in &self.changed {
            let readers = self.readers(name, changed.reaches_below);
            let others = readers.filter(|it| *it != changed.by || *it == Party::Several);
            found.extend(others.map(|reader| (name, reader == Party::Replayed)));
        }
        let (name, is_missed) =
            found.into_iter().min_by_key(|(name, is_missed)| (!is_missed, *name))?;
        Some(Conflict { name: String::from_utf8_lossy(name).into_owned(), is_missed })
    }

    /// Who would notice a change of the path with this name.
    fn readers(&self, name: &[u8], reaches_below: bool) -> impl Iterator<Item = Party> {
        let prefix = [name, b"/"].concat();
        let after = self.read.range(prefix.clone()..);
        let below = after.take_while(move |(it, _)| reaches_below && it.starts_with(&prefix));
        // The names `/` and `~/` end in a slash, and that of the workspace is empty.
        let dir = match memchr::memrchr(b'/', name) {
            Some(slash) if matches!(&name[..slash], b"" | b"~") => &name[..=slash],
            Some(slash) => &name[..slash],
            None => &[],
        };
        let parties = below.map(|(_, party)| party).chain(self.read.get(name));
        parties.chain(self.listed.get(dir)).copied()
    }

    fn is_taken(&self, name: &[u8]) -> bool {
        let mut ends = memchr::memchr_iter(b'/', name).chain([name.len()]);
        ends.any(|end| self.taken.contains(&name[..end]))
    }
}

impl Attempt {
    /// It has no names if it is going to fail.
    pub(super) fn new(path: &Path, change: Change<'_>, dirs: &BaseDirs) -> Self {
        let exists = path.symlink_metadata().is_ok();
        let paths = match change {
            Change::CreateNew | Change::CreateDir | Change::Link { .. } if exists => [None, None],
            Change::Remove | Change::RemoveDir | Change::Rename { .. } if !exists => [None, None],
            Change::Truncate | Change::Write | Change::SetAttributes | Change::SetTimes => {
                [through_symlinks(path), None]
            }
            Change::Rename { to } => [in_real_dir(path), in_real_dir(to)],
            _ => [in_real_dir(path), None],
        };
        Self {
            names: paths.iter().flatten().map(|path| dirs.portable_name(path)).collect(),
            reaches_below: !matches!(change, Change::CreateDir | Change::RemoveDir),
        }
    }
}

/// The file that a write reaches. A dangling symlink leads to one that the write creates.
fn through_symlinks(path: &Path) -> Option<PathBuf> {
    let created = || match std::fs::read_link(path) {
        Ok(target) => in_real_dir(&path.parent()?.join(target)),
        Err(_) => in_real_dir(path),
    };
    path.canonicalize().ok().or_else(created)
}

fn in_real_dir(path: &Path) -> Option<PathBuf> {
    Some(path.parent()?.canonicalize().ok()?.join(path.file_name()?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::Digest;

    /// `None` without a conflict, and else whether it was missed. Process 1 makes the change.
    fn outcome(
        kind: Kind,
        read: &str,
        by: Party,
        changed: &str,
        change: Change<'_>,
    ) -> Option<bool> {
        let dir = tempfile::tempdir().unwrap();
        let dirs = BaseDirs { workspace: dir.path().canonicalize().unwrap(), home: None };
        std::fs::create_dir(dirs.workspace.join("data")).unwrap();
        std::fs::write(dirs.workspace.join("data/a"), "").unwrap();
        std::os::unix::fs::symlink("data", dirs.workspace.join("link")).unwrap();
        let mut conflicts = Conflicts::default();
        conflicts.add_inputs([Input::new(kind, read)].iter(), by);
        let attempt = Attempt::new(&dirs.workspace.join(changed), change, &dirs);
        conflicts.add_change(&attempt, Party::Process(1));
        conflicts.find().map(|it| it.is_missed)
    }

    #[test]
    fn a_change_conflicts_with_the_inputs_of_other_files_only() {
        use Change::{CreateDir, CreateNew, Remove, Rename, Truncate};
        use Kind::{Existence, Listing, State};
        let (own, other) = (Party::Process(1), Party::Process(2));
        let away = Rename { to: Path::new("/missing/data") };
        let cases = [
            (State, "data/a", other, "data/a", Truncate, Some(false)),
            (State, "data/a", Party::Replayed, "link/a", Truncate, Some(true)),
            (State, "data/a", own, "data/a", Truncate, None),
            (State, "data/a", other, "data/b", Truncate, None),
            (State, "data/a", other, "data", away, Some(false)),
            (Listing, "data", other, "data/b", CreateNew, Some(false)),
            (Listing, "", other, "new", CreateDir, Some(false)),
            (State, "data", other, "data", CreateDir, None),
            (Existence, "data/b", other, "data/b", Remove, None),
            // As for the snapshots of two files.
            (Existence, "new/a", other, "new", CreateDir, None),
            (Existence, "new/a", other, "new", CreateNew, Some(false)),
        ];
        for (kind, read, by, changed, change, expected) in cases {
            let found = outcome(kind, read, by, changed, change);
            assert_eq!(found, expected, "{read} and {change:?} of {changed}");
        }
    }

    #[test]
    fn the_temporary_paths_of_a_replayed_file_conflict_with_other_files_in_any_order() {
        let inputs = |name| Inputs::from([(Input::new(Kind::Existence, name), Digest::of(b""))]);
        let replay = |it: &mut Conflicts| it.add_replay(&inputs("/tmp/a"), &["/tmp/a".into()]);
        let read = |it: &mut Conflicts, name| it.add_inputs(inputs(name).keys(), Party::Process(1));
        for (name, is_conflict) in [("/tmp/a", true), ("/tmp/a/b", true), ("/tmp/ab", false)] {
            let [mut before, mut after] = <[Conflicts; 2]>::default();
            read(&mut before, name);
            replay(&mut before);
            replay(&mut after);
            read(&mut after, name);
            assert_eq!([before, after].map(|it| it.find().is_some()), [is_conflict; 2], "{name}");
        }
    }
}
