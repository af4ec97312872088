//! Clang's precompiled headers and modules hold the times of their sources. It refuses one of which
//! a source has another time.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use super::Changed;
use crate::commands::key::texts::read_searched_text;
use crate::commands::watcher::Watcher;

impl Watcher<'_> {
    /// Whether `touch` can make the command fail.
    pub(super) fn has_precompiled_header(&self) -> bool {
        self.compilers.files_if_unknown().any(|path| path.is_file() && is_precompiled(path))
    }

    /// Why a replay would break such a header: it gives a new time to a generated source.
    pub(super) fn unrestorable_header(&self, changes: &[Changed]) -> Option<String> {
        let is_source = |it: &Changed| {
            self.compilers.has_read(&it.path) && read_searched_text(&it.path).is_some()
        };
        let would_break = self.has_precompiled_header() && changes.iter().any(is_source);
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
