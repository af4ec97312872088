//! Makes inputs of the directories that a command listed.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use crate::commands::key::input;
use crate::commands::key::input::{Input, Inputs, Kind};
use crate::commands::reasons::unrecordable::Unrecordable;
use crate::commands::watcher::{ChangedPath, Watcher, exists};
use crate::commands::workspace::rules::PathKind;
use crate::id::Digest;
use crate::memo::state::{self, SEPARATOR};

/// The input for each listed directory.
pub(super) type Listings = BTreeMap<PathBuf, (Input, Digest)>;

impl Watcher<'_> {
    /// Tool caches and entries that the command created or removed are left out of a listing, so
    /// that it is the same before and after the run.
    pub(super) fn listing_inputs(&self) -> Result<Listings, Unrecordable> {
        let mut own_entries: HashMap<&Path, BTreeSet<&[u8]>> = HashMap::new();
        for (path, _) in self.listed_changes() {
            if let (Some(dir), Some(name)) = (path.parent(), path.file_name()) {
                own_entries.entry(dir).or_default().insert(name.as_bytes());
            }
        }
        let (dirs, mut listings) = (&self.question.dirs, Listings::new());
        let is_replaced = |dir: &Path| self.is_own_change(dir) && self.rules.is_disposable(dir);
        for (dir, listing) in self.listed.iter().filter(|(dir, _)| !is_replaced(dir)) {
            let mut excluded = own_entries.remove(dir.as_path()).unwrap_or_default();
            if !listing.tells_caches {
                let mut names = self.rules.cache_names(dir);
                names.retain(|name| !listing.may_be_by_test || self.is_passed_over(dir, name));
                excluded.extend(names.into_iter().map(OsStrExt::as_bytes));
            }
            excluded.extend((!listing.tells_git && *dir == dirs.workspace).then_some(&b".git"[..]));
            let fingerprint =
                state::of_entries(listing.entries.clone(), |it| excluded.contains(it));
            let mut name = dirs.portable_name(dir);
            for entry in excluded {
                name.push(SEPARATOR);
                name.extend(entry);
            }
            let input = Input::new(Kind::Listing, name);
            // A directory that the command removed or replaced cannot be compared any more.
            let is_gone = self.is_changed(dir) && (!dir.is_dir() || dir.is_symlink());
            let is_replaced = is_gone || self.moved_dirs.contains(dir);
            if !is_replaced && input.fingerprint(dirs) != fingerprint {
                return Err(Unrecordable::ChangedDuringRun(dir.clone()));
            }
            listings.insert(dir.clone(), (input, fingerprint));
        }
        Ok(listings)
    }

    /// Whether a cache is taken not to matter in a listing that a test may have made. An import
    /// lists the project's root and the packages, and looks into the caches that it needs. Any
    /// other cache may be among the data of a test.
    fn is_passed_over(&self, dir: &Path, name: &OsStr) -> bool {
        let (workspace, cache) = (&self.question.dirs.workspace, dir.join(name));
        let first_used = self.cache_files.range(cache.clone()..).next();
        dir == workspace
            || !dir.starts_with(workspace)
            || self.rules.is_installed(dir)
            || first_used.is_some_and(|it| it.starts_with(&cache))
    }

    /// Covers the entries that listings leave out. Whether each existed before the run becomes an
    /// input, because `ls; echo > new` prints something else the second time. Checks and programs
    /// that overwrite their outputs are trusted to pass over those in a listing. For caches, see
    /// `Listing::tells_caches`.
    pub(super) fn add_listed_changes(&self, inputs: &mut Inputs) {
        for (path, changed) in self.listed_changes() {
            let Some(listing) = path.parent().and_then(|dir| self.listed.get(dir)) else {
                continue;
            };
            let counts = match self.rules.kind(path) {
                PathKind::Cache(_) => listing.tells_caches,
                _ => !self.question.is_check && !listing.is_lenient,
            };
            if counts {
                let input = Input::at(Kind::Existence, path, &self.question.dirs);
                inputs.insert(input, input::existence(changed.before));
            }
        }
    }

    /// The entries of listed directories that the command created or removed, if only for a while,
    /// or had given another type by then.
    fn listed_changes(&self) -> impl Iterator<Item = (&PathBuf, &ChangedPath)> {
        let mut names: HashMap<&Path, HashMap<_, _>> = HashMap::new();
        self.changed.iter().filter(move |(path, changed)| {
            let listed = path.parent().and_then(|dir| self.listed.get_key_value(dir));
            let Some((dir, listing)) = listed else { return false };
            let listed_names = || {
                listing.entries.iter().map(|(name, letter)| (name.as_os_str(), *letter)).collect()
            };
            let names = names.entry(dir).or_insert_with(listed_names);
            input::is_absent(changed.before)
                || !exists(path)
                || path.file_name().and_then(|name| names.get(name)) != Some(&changed.letter)
        })
    }
}
