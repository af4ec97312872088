//! Finds out whether one test file changes what another one reads. The result of the reader then
//! depends on their order and their speed, which replays alter.

use std::collections::{BTreeMap, HashMap};
use std::ops::Bound;
use std::path::{Path, PathBuf};

use crate::commands::key::input::{Inputs, Kind};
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

/// What the files of one run of a runner have read and changed.
#[derive(Default)]
pub(super) struct Conflicts {
    /// By the portable names of inputs.
    read: BTreeMap<Vec<u8>, Party>,
    listed: HashMap<Vec<u8>, Party>,
    changed: HashMap<PathBuf, Changed>,
    /// The first changed path for which there was no room. Any file may have read it.
    overflow: Option<PathBuf>,
}

struct Changed {
    by: Party,
    /// Whether the paths below it may have changed too, as with a symlink or a renamed directory.
    reaches_below: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Conflict {
    pub(super) path: PathBuf,
    /// Whether a reader was replayed.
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
    pub(super) fn add_inputs(&mut self, inputs: &Inputs, by: Party) {
        for input in inputs.keys().filter(|input| input.is_path()) {
            let name = input.subject();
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

    /// Notes a change that is about to be attempted.
    pub(super) fn add_change(&mut self, path: &Path, change: Change<'_>, by: Party) {
        let exists = path.symlink_metadata().is_ok();
        let real = match change {
            // These will fail.
            Change::CreateNew | Change::CreateDir | Change::Link { .. } if exists => return,
            Change::Remove | Change::RemoveDir | Change::Rename { .. } if !exists => return,
            Change::Truncate | Change::Write | Change::SetAttributes | Change::SetTimes => {
                through_symlinks(path)
            }
            _ => in_real_dir(path),
        };
        let reaches_below = !matches!(change, Change::CreateDir | Change::RemoveDir);
        let target = if let Change::Rename { to } = change { in_real_dir(to) } else { None };
        for path in real.into_iter().chain(target) {
            if self.changed.len() >= MAX_INPUTS {
                self.overflow.get_or_insert(path);
                continue;
            }
            let changed = self.changed.entry(path).or_insert(Changed { by, reaches_below });
            changed.by = changed.by.and(by);
            changed.reaches_below |= reaches_below;
        }
    }

    /// A conflict that was missed, or else any.
    pub(super) fn find(&self, dirs: &BaseDirs) -> Option<Conflict> {
        let is_missed = self.read.values().any(|party| *party == Party::Replayed);
        let mut found =
            Vec::from_iter(self.overflow.clone().map(|path| Conflict { path, is_missed }));
        for (path, changed) in &self.changed {
            let name = dirs.portable_name(path);
            let prefix = [&name[..], b"/"].concat();
            let after =
                self.read.range::<[u8], _>((Bound::Included(&prefix[..]), Bound::Unbounded));
            let below =
                after.take_while(|(it, _)| changed.reaches_below && it.starts_with(&prefix));
            let lister = path.parent().and_then(|dir| self.listed.get(&dirs.portable_name(dir)));
            for reader in below.map(|(_, party)| party).chain(self.read.get(&name)).chain(lister) {
                if *reader != changed.by || *reader == Party::Several {
                    let is_missed = *reader == Party::Replayed;
                    found.push(Conflict { path: path.clone(), is_missed });
                }
            }
        }
        found.into_iter().min_by(|a, b| (!a.is_missed, &a.path).cmp(&(!b.is_missed, &b.path)))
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
    use crate::commands::key::input::Input;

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
        conflicts.add_inputs(&[Input::new(kind, read).now(&dirs)].into(), by);
        conflicts.add_change(&dirs.workspace.join(changed), change, Party::Process(1));
        conflicts.find(&dirs).map(|it| it.is_missed)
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
}
