//! Clang's precompiled headers and modules hold the times of their sources. It refuses one of which
//! a source has another time.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use super::{Changed, FastSet, Watcher};
use crate::commands::config::part::PartRule;
use crate::commands::key::texts::read_searched_text;
use crate::commands::workspace::origins::Origin;

#[derive(Default)]
pub(super) struct Precompiled {
    /// Whether a compiler has read one, so that `touch` can make the command fail.
    pub(super) is_used: bool,
    /// What compilers have read since the first call that was not understood.
    read: FastSet<PathBuf>,
}

impl<'a> Watcher<'a> {
    /// Notes that a compiler opens a regular file. No call that is understood has such a header.
    pub(super) fn note_precompiled(&mut self, rule: &'a PartRule, path: &Path) {
        if self.compilers.has_unknown() && self.precompiled.read.insert(path.to_owned()) {
            let is_of_clang = is_precompiled(path);
            self.precompiled.is_used |= is_of_clang;
            if is_of_clang
                || path.ancestors().take(2).any(|it| it.extension() == Some("gch".as_ref()))
            {
                self.search_sources(rule, path);
            }
        }
    }

    /// The compiler does not open the header's text, whose macros may expand to `__TIME__`.
    fn search_sources(&mut self, rule: &'a PartRule, header: &Path) {
        let Some(Origin::Built(recipe)) = self.origins.of(header) else { return };
        let dirs = &self.question.dirs;
        let sources = self.origins.recipes.sources_of(recipe).map(|(_, (source, _))| source);
        for path in sources.filter(|it| it.is_path()).map(|it| dirs.path(&it.name)) {
            if path.is_file() {
                self.compilers.on_read(rule, &path, &path, dirs);
            }
        }
    }

    /// Why a replay would break such a header: it gives a new time to a generated source.
    pub(super) fn unrestorable_header(&self, changes: &[Changed]) -> Option<String> {
        let is_source = |it: &Changed| {
            self.precompiled.read.contains(&it.path) && read_searched_text(&it.path).is_some()
        };
        let is_header = |it: &Changed| it.path.is_file() && is_precompiled(&it.path);
        let would_break = changes.iter().any(is_source) && changes.iter().any(is_header);
        would_break.then(|| "a precompiled header beside generated sources".to_owned())
    }
}

/// With `-gmodules` it is wrapped in an object file, so its name counts too.
fn is_precompiled(path: &Path) -> bool {
    let mut magic = [0; 4];
    let read = File::open(path).and_then(|mut file| file.read_exact(&mut magic));
    read.is_ok() && magic == *b"CPCH"
        || path.extension().is_some_and(|it| it == "pch" || it == "pcm")
}
