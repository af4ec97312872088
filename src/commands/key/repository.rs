//! What is read from git's own files, in the same way for a clone and a worktree.

use std::fs;
use std::path::{Path, PathBuf};

use crate::memo::state::BaseDirs;

/// The user's files of settings, below the home directory.
pub(crate) const USER_SETTINGS: [&str; 2] = [".gitconfig", ".config/git/config"];
/// The repository's own list of ignored files, below its data.
pub(crate) const EXCLUDE_FILE: &str = "info/exclude";

/// The folder in which git keeps the data of a worktree together with that of its main checkout.
/// `None` unless `.git` is a file.
pub(crate) fn shared_dir(workspace: &Path) -> Option<PathBuf> {
    let link = fs::read_to_string(workspace.join(".git")).ok()?;
    let own = workspace.join(link.strip_prefix("gitdir:")?.trim());
    let common = fs::read_to_string(own.join("commondir")).unwrap_or_default();
    own.join(common.trim()).canonicalize().ok()
}

/// The patterns in [`EXCLUDE_FILE`], and the settings that name the user's list of ignored files.
pub(crate) fn exclusions(dirs: &BaseDirs) -> Vec<u8> {
    let lines = |path: PathBuf| -> Vec<String> {
        let bytes = fs::read(path).unwrap_or_default();
        String::from_utf8_lossy(&bytes).lines().map(str::to_owned).collect()
    };
    let data = shared_dir(&dirs.workspace).unwrap_or_else(|| dirs.workspace.join(".git"));
    let mut found = lines(data.join(EXCLUDE_FILE));
    found.retain(|line| !line.is_empty() && !line.starts_with('#'));

    let settings = dirs.home.iter().flat_map(|home| USER_SETTINGS.map(|name| home.join(name)));
    found.extend(settings.flat_map(lines).filter(|it| it.to_lowercase().contains("excludesfile")));
    found.join("\n").into_bytes()
}
