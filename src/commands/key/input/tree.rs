//! Walks the trees of files that inputs are found in.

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
    let entries = walk(&start).follow_links(true).sort_by_file_name().into_iter().flatten();
    let is_match =
        |path: &Path| path.strip_prefix(&dirs.workspace).is_ok_and(|it| set.is_match(it));
    entries.filter(|it| is_match(it.path())).map(|it| dirs.portable_name(it.path())).collect()
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn a_walk_holds_no_descriptor_for_each_level() {
        const LEVELS: usize = 100;
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path().canonicalize().unwrap();
        std::fs::create_dir_all(root.join("d/".repeat(LEVELS))).unwrap();
        let mut entries = walk(&root).follow_links(true).sort_by_file_name().into_iter();
        assert_eq!(entries.nth(LEVELS).unwrap().unwrap().depth(), LEVELS);
        let descriptors = std::fs::read_dir("/proc/self/fd").unwrap().flatten();
        let open = descriptors.flat_map(|it| it.path().read_link());
        assert!(open.filter(|it| it.starts_with(&root)).count() < LEVELS / 2);
    }
}
