//! Where installed software is. Unlike other files beside the workspace, it is taken to be found at
//! a fixed place, so that checkouts at different depths share their answers.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use crate::memo::state::BaseDirs;

/// The directories that hold installed programs: for `~/venv/bin` on the `PATH`, all of `~/venv`,
/// and those in variables such as `RUSTUP_HOME`. None of them contains the workspace.
pub(crate) fn install_dirs(env: &[(OsString, OsString)], dirs: &BaseDirs) -> Vec<PathBuf> {
    let install_dir = |entry: PathBuf| {
        let entry = entry.canonicalize().ok().filter(|_| entry.is_absolute())?;
        let is_hidden =
            |dir: &&Path| dir.file_name().is_some_and(|it| it.as_encoded_bytes().starts_with(b"."));
        let prefix = entry.parent().filter(|_| entry.ends_with("bin"));
        let mut candidates =
            entry.ancestors().find(is_hidden).into_iter().chain(prefix).chain([entry.as_path()]);
        candidates.find(|dir| !dirs.workspace.starts_with(dir)).map(Path::to_owned)
    };
    let path = env.iter().find(|(name, _)| name == "PATH");
    let entries = path.into_iter().flat_map(|(_, value)| std::env::split_paths(value));
    let is_root = |name: &[u8]| name.ends_with(b"_HOME") || name.ends_with(b"ROOT");
    let roots = env.iter().filter(|(name, _)| is_root(name.as_encoded_bytes()));
    entries.chain(roots.map(|(_, dir)| dir.into())).filter_map(install_dir).collect()
}

/// Whether there is something at `neighbor`, and it is not the software in `installed`.
pub(super) fn is_other_copy(neighbor: &Path, installed: &Path) -> bool {
    neighbor.canonicalize().is_ok_and(|found| installed.canonicalize().ok() != Some(found))
}
