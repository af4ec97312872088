//! Judges a build script that a generator has written, such as the `build.ninja` of `cmake`.
//!
//! Such a script is the target of one of its own rules, so it would look like a file that was built
//! unobserved. It is *current* if a command was seen to write it, and none of the prerequisites of
//! that rule has changed since. That goes by their `ctime`, which cannot be set back.

use std::collections::{BTreeSet, HashSet};
use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crate::commands::config::patterns::any_matches;
use crate::commands::watcher::processes::UnitId;
use crate::commands::watcher::{Derived, Watcher};
use crate::commands::workspace::origins::Origin;

impl Watcher<'_> {
    /// Whether a tool has asked for the time of its own script, to generate it again if need be.
    pub(super) fn is_timed_script(&self, path: &Path) -> bool {
        let name = path.file_name().unwrap_or_default().as_encoded_bytes();
        let tool = self.derived.get(path).and_then(|it| self.processes.tools(it.unit).next());
        tool.is_some_and(|it| it.build.tracks_commands && any_matches(&it.build.scripts, name))
    }

    /// The jobs that have generated such a script again.
    pub(super) fn generator_jobs(&self) -> BTreeSet<UnitId> {
        let scripts = self.timed.iter().filter(|path| self.is_timed_script(path));
        scripts.filter_map(|path| self.writers.get(path)).flatten().copied().collect()
    }

    /// The current scripts among these files, with the sources that their generators have read.
    pub(super) fn current_scripts<'p>(
        &self,
        timed: &[(&'p PathBuf, &Derived)],
    ) -> CurrentScripts<'p> {
        let mut current = CurrentScripts::default();
        let written = timed.iter().filter(|(_, it)| it.origin == Some(Origin::Written));
        for (script, _) in written.filter(|(path, _)| self.is_timed_script(path)) {
            let (Ok(text), Ok(made)) = (fs::read_to_string(script), fs::metadata(script)) else {
                continue;
            };
            let Some(names) = prerequisite_names(&text, &name_of(script)) else { continue };
            // The generator goes on to write its other files.
            let is_generated = |path: &Path, it: &Derived| {
                it.origin == Some(Origin::Written)
                    && script.parent().is_some_and(|dir| path.starts_with(dir))
            };
            let listed = timed.iter().filter(|(path, _)| names.contains(&name_of(path)));
            let sources =
                listed.filter(|(path, it)| !is_generated(path, it)).map(|(path, _)| *path);
            if !sources.clone().any(|source| has_changed_since(source, script, &made)) {
                current.scripts.insert(script);
                current.sources.extend(sources);
            }
        }
        current
    }
}

#[derive(Default)]
pub(super) struct CurrentScripts<'p> {
    pub(super) scripts: HashSet<&'p PathBuf>,
    pub(super) sources: HashSet<&'p PathBuf>,
}

/// Whether a source was changed after its script was `made`, or moved in with a directory.
fn has_changed_since(source: &Path, script: &Path, made: &Metadata) -> bool {
    let changed = |it: &Metadata| (it.ctime(), it.ctime_nsec());
    let modified = |it: &Metadata| (it.mtime(), it.mtime_nsec());
    source.ancestors().take_while(|path| !script.starts_with(path)).any(|path| {
        let Ok(entry) = fs::metadata(path) else { return true };
        // A new entry sets both times of its directory.
        changed(&entry) > modified(made) && (!entry.is_dir() || changed(&entry) != modified(&entry))
    })
}

/// The file names after the colon of the rule for `target`. `None` if there is no such rule, or if
/// it has variables or escapes.
fn prerequisite_names(script: &str, target: &str) -> Option<HashSet<String>> {
    let names = |list: &str| -> HashSet<_> {
        list.split_whitespace().map(|word| name_of(Path::new(word))).collect()
    };
    let script = script.replace("$\n", "");
    let mut rules = script.lines().filter_map(|line| line.strip_prefix("build ")?.split_once(':'));
    let (_, rest) = rules.find(|(it, _)| it.contains(target) && names(it).contains(target))?;
    (!rest.contains('$')).then(|| names(rest))
}

fn name_of(path: &Path) -> String {
    path.file_name().unwrap_or_default().display().to_string()
}
