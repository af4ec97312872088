//! Python only examines a source whose bytecode it finds. This makes that source an input all the
//! same, and decides whether the bytecode was made from it.
//!
//! Python uses bytecode if its header has the source's size, and its modification time in whole
//! seconds. So it misses an edit of the same size within one second.

use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::Watcher;
use crate::commands::config::profile::Contents;
use crate::commands::workspace::rules::PathKind;
use crate::observe::{Access, EventSink};

#[derive(Debug, PartialEq, Eq)]
enum Bytecode {
    /// Python passes over it, or its header is that of a version before 3.7.
    NotTrusted,
    /// It was written after the last change of the source, or Python checks its hash.
    Current,
    /// Python trusts it, but it may have been made from other text than the source has.
    InDoubt,
}

impl Watcher<'_> {
    /// Examines a file that is read. Bytecode counts wherever it is, even in `ignore`.
    /// `named` is its path with symlinks.
    pub(super) fn track_bytecode(&mut self, named: &Path, path: &Path) {
        let is_pyc = path.extension().is_some_and(|it| it == "pyc");
        let cache = named.ancestors().skip(1).find(|dir| dir.ends_with("__pycache__"));
        if !is_pyc && cache.is_none() || self.is_changed(path) {
            return;
        }
        let traits = self.processes.traits();
        let mut caches = traits.profiles.iter().flat_map(|profile| &profile.caches);
        let is_python = caches.any(|cache| cache.contents == Contents::PythonBytecode);
        if !is_python && self.kind(path) != PathKind::Cache(Contents::PythonBytecode) {
            return;
        }
        // Installed packages are not edited within the second of their compilation.
        if self.rules.is_installed(named) || self.rules.is_installed(path) || !path.is_file() {
            return;
        }
        // The source is ignored too, as in the temporary directory of pytest.
        if cache.and_then(Path::parent).is_some_and(|dir| self.kind(dir) == PathKind::Ignored) {
            return;
        }
        let source = possible_sources(named).into_iter().find(|it| is_pyc && it.is_file());
        let bytecode = match &source {
            Some(source) => examine(path, source).unwrap_or(Bytecode::NotTrusted),
            // A program may load a source with any name. numba keeps its machine code there, and
            // misses changes of the modules that a function uses.
            None if is_python && cache.is_some() => Bytecode::InDoubt,
            None => Bytecode::NotTrusted,
        };
        if bytecode == Bytecode::InDoubt {
            self.doubted_bytecode.get_or_insert_with(|| path.to_owned());
            // What a job makes with it has no known origin.
            self.processes.taint();
        }
        let Some(source) = source else { return };
        if bytecode != Bytecode::NotTrusted {
            self.note_skipped_source(&source);
        }
        self.on_access(&source, Access::Read);
    }
}

/// The source `DIR/NAME.py` has its bytecode in `DIR/__pycache__/NAME.TAG.pyc`. With
/// `PYTHONPYCACHEPREFIX` that is `PREFIX/DIR/NAME.TAG.pyc`, and in Python 2 `DIR/NAME.pyc`.
fn possible_sources(path: &Path) -> Vec<PathBuf> {
    let name = path.file_stem().unwrap_or_default().to_string_lossy();
    let dir = path.parent().unwrap_or(path);
    let source = match name.split_once(".cpython-").or_else(|| name.split_once('.')) {
        Some((stem, _)) => format!("{stem}.py"),
        // A script without a suffix has no dot before the tag.
        None if let Some((script, _)) = name.split_once("cpython-") => script.to_owned(),
        None => return vec![path.with_extension("py")],
    };
    if dir.ends_with("__pycache__") {
        return vec![dir.with_file_name(source)];
    }
    let without_prefix = |len| Path::new("/").join(dir.iter().skip(len).collect::<PathBuf>());
    (2..=dir.iter().count()).map(|len| without_prefix(len).join(&source)).collect()
}

fn examine(path: &Path, source: &Path) -> Option<Bytecode> {
    let (mut file, of_source) = (File::open(path).ok()?, fs::metadata(source).ok()?);
    let mut header = [0; 16];
    file.read_exact(&mut header).ok()?;
    // The header has a magic number, flags, and the low 32 bits of the time and of the size.
    let is_trusted = match header[4] {
        0 => {
            header[8..12] == of_source.mtime().to_le_bytes()[..4]
                && header[12..] == of_source.len().to_le_bytes()[..4]
        }
        // It has a hash of the source, which is not checked.
        1 => return Some(Bytecode::InDoubt),
        // It has one that is checked.
        3 => return Some(Bytecode::Current),
        _ => false,
    };
    // Unlike the modification time, the ctime cannot be set back.
    let written = file.metadata().ok().map(|it| (it.mtime(), it.mtime_nsec()))?;
    let mut entries = links_behind(source).into_iter().chain([of_source]);
    let is_newer = entries.all(|it| written > (it.ctime(), it.ctime_nsec()));
    is_trusted.then_some(if is_newer { Bytecode::Current } else { Bytecode::InDoubt })
}

/// If a source is a symlink, that and all further ones on the way. Each may have led elsewhere.
fn links_behind(source: &Path) -> Vec<fs::Metadata> {
    const MAX_LINKS: usize = 40;
    let (mut found, mut pending) = (Vec::new(), vec![source.to_owned()]);
    while let Some(path) = pending.pop().filter(|_| found.len() < MAX_LINKS) {
        let (Ok(target), Some(dir)) = (fs::read_link(&path), path.parent()) else { continue };
        found.extend(fs::symlink_metadata(&path));
        pending.extend(
            target.ancestors().filter(|it| it.file_name().is_some()).map(|it| dir.join(it)),
        );
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_source_is_looked_for_wherever_python_keeps_bytecode() {
        for (bytecode, sources) in [
            ("/app/__pycache__/a.cpython-311-pytest-8.3.pyc", &["/app/a.py"][..]),
            ("/cache/src/app/a.cpython-311.pyc", &["/src/app/a.py", "/app/a.py", "/a.py"]),
            ("/app/bin/__pycache__/toolcpython-311.pyc", &["/app/bin/tool"]),
            ("/app/a.pyc", &["/app/a.py"]),
        ] {
            let sources: Vec<_> = sources.iter().map(PathBuf::from).collect();
            assert_eq!(possible_sources(Path::new(bytecode)), sources);
        }
    }
}
