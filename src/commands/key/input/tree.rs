//! Walks the trees of files that inputs are found in.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use walkdir::WalkDir;

use crate::commands::config::patterns::Glob;
use crate::memo::state::BaseDirs;

/// Walks a tree with few descriptors. With one for each level, it could run out and miss files.
pub(crate) fn walk(root: &Path) -> WalkDir {
    const MAX_OPEN_DIRS: usize = 10;
    WalkDir::new(root).max_open(MAX_OPEN_DIRS)
}

/// The sorted portable names of what matches a glob.
pub(crate) fn matching(glob: &Glob, dirs: &BaseDirs) -> Vec<Vec<u8>> {
    let set = Glob::set(std::slice::from_ref(glob), true);
    // Walk only the directory that the pattern's literal prefix names.
    let literal =
        glob.as_str().split('/').take_while(|it| !it.contains(['*', '?', '[', '{', '\\']));
    let start = literal.fold(dirs.workspace.clone(), |path, name| path.join(name));
    let mut names = Vec::new();
    visit_through_links(&start, &mut Vec::new(), &mut |path| {
        if path.strip_prefix(&dirs.workspace).is_ok_and(|it| set.is_match(it)) {
            names.push(dirs.portable_name(path));
        }
    });
    names
}

/// Visits a tree in the order of its names. It leaves out broken symlinks, and those to a directory
/// that is `entered`, by its device and inode.
///
/// `walkdir` also leaves out a link to a parent of the root, such as npm makes for `file:..`.
fn visit_through_links(path: &Path, entered: &mut Vec<(u64, u64)>, visit: &mut dyn FnMut(&Path)) {
    let Ok(found) = path.metadata() else { return };
    let identity = (found.dev(), found.ino());
    if entered.contains(&identity) && path.is_symlink() {
        return;
    }
    visit(path);
    if !found.is_dir() {
        return;
    }
    let entries = path.read_dir().into_iter().flatten().flatten();
    let mut paths: Vec<_> = entries.map(|entry| entry.path()).collect();
    paths.sort();
    entered.push(identity);
    for path in paths {
        visit_through_links(&path, entered, visit);
    }
    entered.pop();
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn a_glob_follows_a_link_to_a_parent_once() {
        let folder = tempfile::tempdir().unwrap();
        let workspace = folder.path().canonicalize().unwrap();
        std::fs::create_dir(workspace.join("example")).unwrap();
        std::fs::write(workspace.join("index.js"), "").unwrap();
        for (target, link) in [("..", "example/lib"), (".", "example/self"), ("no", "example/no")] {
            std::os::unix::fs::symlink(target, workspace.join(link)).unwrap();
        }
        let glob = Glob::try_from("example/**".to_owned()).unwrap();
        let names = matching(&glob, &BaseDirs { workspace, home: None });
        let names: Vec<_> = names.iter().map(|it| String::from_utf8_lossy(it)).collect();
        assert_eq!(
            names,
            ["example", "example/lib", "example/lib/example", "example/lib/index.js"]
        );
    }

    #[test]
    fn a_walk_holds_no_descriptor_for_each_level() {
        const LEVELS: usize = 100;
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path().canonicalize().unwrap();
        std::fs::create_dir_all(root.join("d/".repeat(LEVELS))).unwrap();
        let mut entries = walk(&root).into_iter();
        assert_eq!(entries.nth(LEVELS).unwrap().unwrap().depth(), LEVELS);
        let descriptors = std::fs::read_dir("/proc/self/fd").unwrap().flatten();
        let open = descriptors.flat_map(|it| it.path().read_link());
        assert!(open.filter(|it| it.starts_with(&root)).count() < LEVELS / 2);
    }
}
