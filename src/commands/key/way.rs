//! The way on which a shell has come to a directory. After a symlink, `PWD` spells that way, and
//! the shell's `cd ..` goes back along it instead of to the real parent.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use super::locations::portable_text;
use crate::memo::state::BaseDirs;

/// `PWD`, if it leads to `cwd` in another way than down from the workspace of this process.
pub(super) fn to_directory(
    env: &[(OsString, OsString)],
    cwd: &Path,
    dirs: &BaseDirs,
) -> Option<Vec<u8>> {
    let spelled = Path::new(&env.iter().find(|(name, _)| name == "PWD")?.1);
    let below = cwd.strip_prefix(&dirs.workspace).ok()?;
    let is_other_way = spelled != cwd
        && spelled.canonicalize().ok()? == cwd
        && spelled_workspace(dirs).is_none_or(|workspace| workspace.join(below) != spelled);
    is_other_way.then(|| portable_text(spelled.as_os_str().as_encoded_bytes(), dirs))
}

/// The path that a shell's `pwd` gives to the workspace, if that is not its real one.
pub(crate) fn into_workspace(dirs: &BaseDirs) -> Option<Vec<u8>> {
    let spelled = spelled_workspace(dirs).filter(|it| *it != dirs.workspace)?;
    Some(spelled.into_os_string().into_encoded_bytes())
}

/// Where `cd ..` first departs from the real parents of the workspace. Empty if it never does.
pub(super) fn out_of_workspace(dirs: &BaseDirs) -> Vec<u8> {
    let spelled = spelled_workspace(dirs);
    let departure = spelled.as_ref().and_then(|it| first_departure(it, &dirs.workspace));
    departure.map_or_else(Vec::new, |(level, dir)| {
        [level.to_string().as_bytes(), dir.as_os_str().as_encoded_bytes()].concat()
    })
}

/// The workspace as the `PWD` of this process names it.
fn spelled_workspace(dirs: &BaseDirs) -> Option<PathBuf> {
    let spelled = PathBuf::from(std::env::var_os("PWD")?);
    let is_workspace = |dir: &&Path| dir.canonicalize().is_ok_and(|it| it == dirs.workspace);
    spelled.ancestors().filter(is_workspace).last().map(Path::to_owned)
}

/// The first ancestor of `spelled` that is not that of `real`, and its level.
fn first_departure<'a>(spelled: &'a Path, real: &Path) -> Option<(usize, &'a Path)> {
    let mut real = real.ancestors();
    spelled
        .ancestors()
        .enumerate()
        .find(|(_, dir)| dir.canonicalize().ok().as_deref() != real.next())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_way_back_departs_above_the_symlink() {
        let temporary = tempfile::tempdir().unwrap();
        let base = temporary.path().canonicalize().unwrap();
        let real = base.join("disk/home/app");
        std::fs::create_dir_all(&real).unwrap();
        std::os::unix::fs::symlink("disk/home", base.join("home")).unwrap();
        assert_eq!(first_departure(&real, &real), None);
        assert_eq!(first_departure(&base.join("home/app"), &real), Some((2, &*base)));
    }
}
