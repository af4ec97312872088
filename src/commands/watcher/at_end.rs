//! What a [`Watcher`] works out when its command has ended: the changes and the inputs.
//!
//! - A *maker* is an earlier command that made files which this one used.
//! - [`Learned`] says how much the command learned of a path, before it changed it if it did:
//!   `Nothing` < `Existence` < `Metadata` < `Content`.

use std::collections::{BTreeSet, HashMap};
use std::path::Path;

use walkdir::WalkDir;

use super::{Changed, Learned, Listed, LookedAt, Watcher, Written, is_there};
use crate::commands::history::Input;
use crate::commands::rules::{Kind, Rules};
use crate::commands::unkept::Unkept;
use crate::id::Digest;
use crate::record::RootKind;
use crate::tools::Look;
use crate::tools::state::{self, absent, listing};

impl Watcher<'_> {
    /// Whether what is at this path comes with the command's answer.
    pub(super) fn is_in_answer(&self, path: &Path) -> bool {
        self.rules.kind(path, &self.programs) == Kind::Ordinary && !self.rules.is_tool_cache(path)
    }

    /// All files that the command wrote or removed, and the changes that come with its answer.
    pub(super) fn written_or_removed(&self) -> Written {
        let (mut files, mut changes) = (Vec::new(), Vec::new());
        for (path, changed) in &self.changed {
            // If the command made this folder, or moved it here, everything in it is new.
            let is_all_new = changed.before == absent() || self.moved.contains(path);
            let depth = if is_all_new { usize::MAX } else { 0 };
            let entries = WalkDir::new(path).follow_root_links(false).max_depth(depth);
            for entry in entries.into_iter().flatten() {
                let is_inside = entry.path() != path;
                if is_inside && self.changed.contains_key(entry.path()) {
                    continue;
                }
                let before = if is_inside { absent() } else { changed.before };
                if entry.file_type().is_file() {
                    files.push(entry.path().to_owned());
                }
                if self.is_in_answer(entry.path()) && state::state(entry.path()) != before {
                    changes.push((entry.into_path(), before));
                }
            }
            if !is_there(path) && changed.before != absent() {
                files.push(path.clone());
                if self.is_in_answer(path) {
                    changes.push((path.clone(), changed.before));
                }
            }
        }
        Written { files, changes }
    }

    /// The inputs at which the command looked itself. Fails if somebody else changed one meanwhile.
    pub(super) fn own_inputs(&self) -> Result<Vec<Input>, Unkept> {
        let mut inputs = Vec::with_capacity(self.looked_at.len());
        for looked_at in &self.looked_at {
            let LookedAt { path, found, at, modified, is_by_cargo, .. } = looked_at;
            // `self.changed` has new and moved folders, but not the paths in them. This is the entry
            // that such a path would have.
            let implied_change = Changed { before: *found, learned: looked_at.learned };
            let is_in_new_folder = || {
                let is_moved = path.ancestors().any(|above| self.moved.contains(above));
                is_moved || self.is_new(path)
            };
            let entry = self.changed.get(path);
            let change = entry.or_else(|| is_in_new_folder().then_some(&implied_change));
            if change.is_none() && state::state(path) != *found {
                return Err(Unkept::ChangedMeanwhile(path.clone()));
            }
            let learned = change.map_or(looked_at.learned, |it| self.what_counts(path, it));
            let (kind, found) = match learned {
                Learned::Nothing => continue,
                // This kind asks whether the path is there.
                Learned::Existence => (RootKind::Absent, state::whether(*found)),
                Learned::Metadata | Learned::Content => (RootKind::State, *found),
            };
            let look = Look { kind, name: self.name(path)? };
            let is_replaced = change.is_some() && learned < Learned::Content;
            // Later commands that use the files made here do not get this input: cargo looks at it
            // again at each run, or this command replaced it without reading it.
            let only_for_answer = *is_by_cargo || is_replaced;
            inputs.push(Input { look, found, at: *at, modified: *modified, only_for_answer });
        }
        Ok(inputs)
    }

    /// For a path that the command changed: how much of its earlier state the answer depends on.
    fn what_counts(&self, path: &Path, &Changed { before, learned }: &Changed) -> Learned {
        let (was_there, is_there) = (before != absent(), is_there(path));
        // It was made and removed again, and may have another name each time.
        let is_temporary = learned == Learned::Existence && !was_there && !is_there;
        // Tools such as `make` and compilers write the same file, whatever was there.
        let is_made_anew = learned < Learned::Content && is_there && self.rules.replaces_products;
        // Cargo made this lock file itself. The answer also holds if it is there already.
        let is_new_cargo_lock = !was_there && is_there && Rules::is_lock(path, &self.programs);
        match learned {
            _ if is_temporary || is_made_anew || is_new_cargo_lock => Learned::Nothing,
            // A check replaces its last report without reading it. So only its existence counts.
            Learned::Metadata if is_there && self.rules.is_check => Learned::Existence,
            _ => learned,
        }
    }

    /// Adds the names in listed folders, without caches and what the command made or removed.
    pub(super) fn add_lists(&self, inputs: &mut Vec<Input>) -> Result<(), Unkept> {
        for (folder, Listed { at, names, is_by_cargo }) in &self.listed {
            let own = self.changed.iter().filter(|(path, changed)| {
                path.parent() == Some(folder) && (changed.before == absent() || !is_there(path))
            });
            let own = own.filter_map(|(path, _)| path.file_name()?.to_str());
            let mut without: BTreeSet<&str> = own.collect();
            for name in self.rules.cache_names(&self.programs) {
                without.insert(name);
            }
            let found = state::of_names(names.clone(), |name| without.contains(name));
            let folder_and_left_out = listing(&self.name(folder)?, without.iter().copied());
            let look = Look { kind: RootKind::Names, name: folder_and_left_out };
            // The command may have removed the folder, or moved another one to this path.
            let is_gone = self.is_changed(folder) && !folder.is_dir();
            let is_another = is_gone || self.moved.contains(folder);
            if !is_another && self.places.look(&look) != found {
                return Err(Unkept::ChangedMeanwhile(folder.clone()));
            }
            inputs.push(Input { look, found, at: *at, modified: 0, only_for_answer: *is_by_cargo });
        }
        Ok(())
    }

    /// Adds the inputs from which makers made the files that this command used. Fails if one has
    /// changed since, and the command may not have noticed it.
    pub(super) fn add_inputs_of_makers(&self, inputs: &mut Vec<Input>) -> Result<(), Unkept> {
        let own: HashMap<&Look, &Input> = inputs.iter().map(|input| (&input.look, input)).collect();
        // The inputs, each with the time of the youngest file that was made from it.
        let mut of_makers: HashMap<(&Look, Digest), (&Input, i64)> = HashMap::new();
        for (command, maker) in &self.makers {
            for input in self.history.inputs(*command, maker.inputs) {
                let key = (&input.look, input.found);
                let (_, youngest) = of_makers.entry(key).or_insert((input, maker.youngest));
                *youngest = maker.youngest.max(*youngest);
            }
        }
        let mut more = Vec::new();
        for (input, youngest) in of_makers.into_values() {
            let path = self.places.path(state::display_path(&input.look.name));
            if let Some(own) = own.get(&input.look) {
                // An earlier command wrote this input itself, so its time is taken to be right.
                let may_be_missed = own.found != input.found && !self.made_earlier.contains(&path);
                if may_be_missed && !is_change_noticed(input, own, youngest) {
                    return Err(Unkept::NotNewer(path));
                }
                continue;
            }
            // This command did not look at it, so it cannot have noticed a change.
            if self.places.look(&input.look) != input.found {
                return Err(Unkept::NotLooked(path));
            }
            more.push(input.clone());
        }
        inputs.extend(more);
        Ok(())
    }

    fn name(&self, path: &Path) -> Result<String, Unkept> {
        self.places.name(path).ok_or_else(|| Unkept::NotText(path.to_owned()))
    }
}

/// Whether tools notice that a source has changed from `old` to `new`. `youngest` is the time of
/// the youngest file that was made from `old`.
///
/// `make` wants the source to be newer than that file. Python remembers only the second of the old
/// source's time, so the new time must be in a later second.
fn is_change_noticed(old: &Input, new: &Input, youngest: i64) -> bool {
    let second = |source: &Input| source.modified.div_euclid(1_000_000);
    let is_later_second = old.modified == 0 || second(new) > second(old);
    // Without a time it is a file that is gone, or a list of names. Tools notice both changes.
    new.modified == 0 || new.modified > youngest && is_later_second
}
