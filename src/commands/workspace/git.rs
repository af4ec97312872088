//! What git knows about a workspace. Where git is missing or fails, nothing is known.

use std::collections::{BTreeSet, HashMap};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The files of a checkout that git does not ignore, each with whether it is tracked. `None` if
/// `dir` is not in a checkout.
pub(crate) fn files(dir: &Path) -> Option<HashMap<PathBuf, bool>> {
    let listed = git(dir, &["ls-files", "-z", "-t", "--cached", "--others", "--exclude-standard"])?;
    let file = |line: &[u8]| Some((dir.join(OsStr::from_bytes(line.get(2..)?)), line[0] != b'?'));
    Some(listed.split(|byte| *byte == 0).filter_map(file).collect())
}

/// Finds one among the files that a command read that is code of the same project, but lies in
/// another checkout of its repository.
pub(crate) fn in_other_checkout<'a>(
    workspace: &Path,
    read: impl Iterator<Item = &'a PathBuf>,
) -> Option<&'a PathBuf> {
    let (mut has_git, mut is_same) = (HashMap::new(), HashMap::new());
    let ours = workspace.ancestors().find(|dir| dir.join(".git").exists())?;
    read.filter(|file| !file.starts_with(workspace) && !is_setting(file)).find(|file| {
        let is_root =
            |dir: &&'a Path| *has_git.entry(*dir).or_insert_with(|| dir.join(".git").exists());
        let file: &'a PathBuf = file;
        let Some(other) = file.ancestors().skip(1).find(is_root) else { return false };
        let name = file.strip_prefix(other).unwrap_or(file);
        other != ours
            && !name.starts_with(".git")
            && ours.join(name).is_file()
            && *is_same.entry(other).or_insert_with(|| is_same_repository(ours, other))
    })
}

/// Tools look for their settings in all parent folders, and a worktree may lie in its main
/// checkout.
pub(crate) fn is_setting(file: &Path) -> bool {
    let extensions = ["cfg", "ini", "json", "lock", "toml", "yaml", "yml"];
    file.file_name().is_some_and(|name| name.as_bytes().starts_with(b"."))
        || file.extension().is_some_and(|found| extensions.iter().any(|it| found == *it))
}

/// Whether two checkouts share their first commit, or their objects as worktrees do.
fn is_same_repository(one: &Path, other: &Path) -> bool {
    let identities = |dir| -> BTreeSet<Vec<u8>> {
        let store = git(dir, &["rev-parse", "--path-format=absolute", "--git-common-dir"]);
        let roots = git(dir, &["rev-list", "--max-parents=0", "HEAD"]);
        let lines = store.iter().chain(&roots).flat_map(|it| it.split(|byte| *byte == b'\n'));
        lines.filter(|line| !line.is_empty()).map(<[u8]>::to_owned).collect()
    };
    !identities(one).is_disjoint(&identities(other))
}

fn git(dir: &Path, args: &[&str]) -> Option<Vec<u8>> {
    let mut git = Command::new("git");
    // A hook of git sets these for its own checkout.
    git.env_remove("GIT_DIR").env_remove("GIT_WORK_TREE").env_remove("GIT_INDEX_FILE");
    git.env_remove(crate::node::bucket_calls::BUCKET_KEY_VAR);
    git.args(["-c", "core.fsmonitor="]).args(args).current_dir(dir).stdin(Stdio::null());
    git.output().ok().filter(|output| output.status.success()).map(|output| output.stdout)
}
