//! Finds the paths that match a pattern. Symlinks are followed up to its first `**`, where they
//! could lead in a circle.

use std::path::Path;
use std::{fs, io};

use globset::{GlobBuilder, GlobMatcher};

/// The sorted names below `root` that match.
pub(super) fn find(root: &Path, pattern: &str) -> io::Result<Vec<String>> {
    let pattern = pattern.trim_start_matches("./");
    if pattern.starts_with('/') {
        let why = "a pattern must be relative to the tool's directory";
        return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
    }
    let matcher = compile(pattern)?;
    let fixed = pattern.split_once("**").map_or(pattern, |(before, _)| before);
    // One for each level. There are none if a slash is inside braces.
    let parents: Option<Vec<_>> =
        fixed.match_indices('/').map(|(end, _)| compile(&fixed[..end]).ok()).collect();
    let is_searched = |name: &str, entry: &fs::DirEntry| {
        let level = name.matches('/').count();
        if level < fixed.matches('/').count() {
            parents.as_ref().is_none_or(|all| all[level].is_match(name))
        } else {
            fixed != pattern && entry.file_type().is_ok_and(|it| it.is_dir())
        }
    };
    let literal = pattern.find(['*', '?', '[', '{', '\\']).map_or(pattern, |end| &pattern[..end]);
    let mut pending = vec![literal.trim_end_matches(|it| it != '/').to_owned()];
    let mut names = Vec::new();
    while let Some(prefix) = pending.pop() {
        // What cannot be read as a directory counts as empty.
        for entry in fs::read_dir(root.join(&prefix)).into_iter().flatten().flatten() {
            let Ok(name) = entry.file_name().into_string() else { continue };
            let name = format!("{prefix}{name}");
            if is_searched(&name, &entry) {
                pending.push(format!("{name}/"));
            }
            if matcher.is_match(&name) {
                names.push(name);
            }
        }
    }
    names.sort();
    Ok(names)
}

fn compile(pattern: &str) -> io::Result<GlobMatcher> {
    let glob = GlobBuilder::new(pattern).literal_separator(true).empty_alternates(true).build();
    Ok(glob.map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?.compile_matcher())
}
