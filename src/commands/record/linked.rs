//! Finds the path of the workspace in the binary files that a command has read. In another
//! checkout, the same bytes still name this one.

use std::cell::LazyCell;
use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};

use memchr::memmem;

use crate::commands::config::part::Part;
use crate::commands::key::input::Input;
use crate::commands::key::locations::Location;
use crate::commands::key::question::Question;
use crate::commands::watcher::Observed;
use crate::memo::state::BaseDirs;

/// A larger file is taken for part of a toolchain.
const MAX_SEARCHED_BYTES: u64 = 64 * 1024 * 1024;
const SYSTEM_DIRS: [&str; 6] = ["/bin", "/etc", "/lib", "/lib64", "/nix/store", "/usr"];

/// The input for the workspace, if a file of the project makes a compiler depend on its path.
///
/// A linker follows the run path of a shared library, and the members of a thin archive. If the
/// path `is_printed`, it may also come from the debug information of an object.
pub(super) fn named_in_project(
    part: &Part,
    observed: &Observed,
    is_printed: bool,
    dirs: &BaseDirs,
) -> Option<Input> {
    let counts = |path: &&PathBuf| {
        let is_crate = part.searched_dirs.iter().any(|dir| path.starts_with(dir));
        let is_object = has_suffix(path, "o") || has_suffix(path, "a");
        !is_crate && (has_suffix(path, "so") || is_thin_archive(path) || is_printed && is_object)
    };
    named_in(observed.read.iter().map(|(path, _)| path).filter(counts), dirs)
}

/// The same for the programs and libraries that any command has read outside the project. Installed
/// software is too large to be searched for each run.
pub(super) fn named_outside(question: &Question, outside: &[PathBuf]) -> Option<Input> {
    let install_dirs = LazyCell::new(|| question.install_dirs());
    let is_own_code = |path: &Path| {
        !SYSTEM_DIRS.iter().any(|dir| path.starts_with(dir))
            && !question.dirs.portable_name(path).starts_with(b"~/.")
            && !install_dirs.iter().any(|dir| path.starts_with(dir))
            && path
                .symlink_metadata()
                .is_ok_and(|it| it.is_file() && it.len() <= MAX_SEARCHED_BYTES)
            && (starts_with(path, b"\x7fELF") || starts_with(path, b"!<arch>"))
    };
    named_in(outside.iter().filter(|it| is_thin_archive(it) || is_own_code(it)), &question.dirs)
}

fn named_in<'a>(files: impl Iterator<Item = &'a PathBuf>, dirs: &BaseDirs) -> Option<Input> {
    let workspace = Location::Workspace.path(dirs)?;
    let is_named = files.flat_map(fs::read).any(|bytes| memmem::find(&bytes, workspace).is_some());
    is_named.then(|| Input::location(Location::Workspace))
}

/// A version may follow it, as in `libz.so.1`.
fn has_suffix(path: &Path, suffix: &str) -> bool {
    path.file_name().unwrap_or_default().to_string_lossy().split('.').skip(1).any(|it| it == suffix)
}

fn is_thin_archive(path: &Path) -> bool {
    has_suffix(path, "a") && path.is_file() && starts_with(path, b"!<thin>")
}

fn starts_with(path: &Path, magic: &[u8]) -> bool {
    let mut head = vec![0; magic.len()];
    File::open(path).and_then(|mut file| file.read_exact(&mut head)).is_ok() && head == magic
}
