//! Makes the directories that a command listed inputs of its cached result.
//!
//! The result is reused while each input has the same *fingerprint*, a hash of its state. For a
//! listing, that covers the names and types of the entries. `absent()` is the fingerprint of a
//! missing path. *Tool caches* are directories such as `target/`, which may come and go.

use std::collections::BTreeSet;
use std::path::Path;

use crate::commands::history::{Input, NO_MTIME};
use crate::commands::rules::is_source_named_target;
use crate::commands::unrecordable::Unrecordable;
use crate::commands::watcher::{ChangedPath, Listing, Watcher, exists};
use crate::record::RootKind;
use crate::tools::Dependency;
use crate::tools::state::{self, absent, encode_listing};

impl Watcher<'_> {
    /// Adds an input for each listed directory. Tool caches and entries that the command created or
    /// removed are excluded, so that the listing is the same before and after the run.
    pub(super) fn add_listings(&self, inputs: &mut Vec<Input>) -> Result<(), Unrecordable> {
        for (dir, Listing { accessed_at, entries, is_cargo_only }) in &self.listed {
            let own_entries = self.changed.iter().filter(|(path, changed)| {
                path.parent() == Some(dir) && is_created_or_removed(path, changed)
            });
            let changed_names = own_entries.filter_map(|(path, _)| path.file_name()?.to_str());
            let mut excluded: BTreeSet<&str> = changed_names.collect();
            for name in self.rules.cache_names(&self.programs) {
                if !is_source_named_target(&dir.join(name)) {
                    excluded.insert(name);
                }
            }
            let fingerprint = state::of_entries(entries.clone(), |name| excluded.contains(name));
            // The name of the input includes the exclusions, so that later comparisons apply them
            // too.
            let listing_name = encode_listing(&self.portable_name(dir)?, excluded.iter().copied());
            let dependency = Dependency { kind: RootKind::Names, name: listing_name };
            // The command may have removed the directory, or moved another one to this path.
            // Otherwise, listing it again must give the same fingerprint.
            let is_gone = self.is_changed(dir) && (!dir.is_dir() || dir.is_symlink());
            let is_replaced = is_gone || self.moved_dirs.contains(dir);
            if !is_replaced && self.dirs.fingerprint(&dependency) != fingerprint {
                return Err(Unrecordable::ChangedDuringRun(dir.clone()));
            }
            inputs.push(Input {
                dependency,
                fingerprint,
                accessed_at: *accessed_at,
                modified: NO_MTIME,
                // Later commands that use this one's outputs would never find the listing again.
                skip_history: *is_cargo_only || is_replaced,
            });
        }
        Ok(())
    }

    /// Covers the created and removed entries that `add_listings` excludes. Whether each existed
    /// before the run becomes an input, because `ls; echo > new` prints something else the second
    /// time.
    pub(super) fn add_listed_changes(&self, inputs: &mut Vec<Input>) -> Result<(), Unrecordable> {
        if self.ignores_own_outputs() {
            return Ok(());
        }
        for (path, changed) in &self.changed {
            let Some(listing) = path.parent().and_then(|dir| self.listed.get(dir)) else {
                continue;
            };
            // Cargo ignores its own outputs, whichever command runs it.
            if is_created_or_removed(path, changed)
                && !listing.is_cargo_only
                && self.is_restored_on_replay(path)
            {
                inputs.push(Input {
                    dependency: Dependency {
                        kind: RootKind::Absent,
                        name: self.portable_name(path)?,
                    },
                    fingerprint: state::existence(changed.before),
                    accessed_at: listing.accessed_at,
                    modified: NO_MTIME,
                    skip_history: true,
                });
            }
        }
        Ok(())
    }

    /// Tests, linters and build tools are assumed to ignore their own outputs in a listing.
    fn ignores_own_outputs(&self) -> bool {
        self.rules.is_check || self.rules.is_build_tool
    }
}

fn is_created_or_removed(path: &Path, changed: &ChangedPath) -> bool {
    changed.before == absent() || !exists(path)
}
