//! Resolves paths as the kernel does, and makes inputs of what the lookup passes through.

use std::ffi::{OsStr, OsString};
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

use super::{Exposure, Watcher};
use crate::commands::key::input::Input;
use crate::commands::key::locations::Location;
use crate::observe::{EventSink, Untracked};

/// Linux's limit on symlinks followed in one path.
const MAX_SYMLINKS: usize = 40;

impl Watcher<'_> {
    /// Resolves the symlinks in an absolute path and makes each one an input. A symlink in the last
    /// component is followed only if `follows_last_symlink` is set. Returns `None` if the kernel's
    /// lookup will fail on the way.
    pub(super) fn resolve(&mut self, path: &Path, follows_last_symlink: bool) -> Option<PathBuf> {
        if self.is_in_real_dir(path)
            && (!follows_last_symlink
                || self.non_symlinks.contains(path.as_os_str())
                || !self.stat.is_symlink(path))
        {
            return Some(path.to_owned());
        }

        let parts = |path: &Path| -> Vec<OsString> {
            path.components().rev().map(|part| part.as_os_str().to_owned()).collect()
        };
        // `rest` is a stack with the next component on top.
        let (mut resolved, mut rest, mut symlink_count) = (PathBuf::from("/"), parts(path), 0);
        // Whether a `..` or a symlink has been followed.
        let mut has_turned = false;
        while let Some(part) = rest.pop() {
            match Path::new(&part).components().next() {
                Some(Component::RootDir) => resolved = PathBuf::from("/"),
                Some(Component::ParentDir) => {
                    // `a/../b` resolves only while `a` is a directory.
                    self.track_access(&resolved, Exposure::Metadata);
                    if !resolved.is_dir() {
                        return None;
                    }
                    resolved.pop();
                    has_turned = true;
                }
                Some(Component::Normal(name)) => {
                    resolved.push(name);
                    if has_turned && resolved == self.question.dirs.workspace {
                        self.track_workspace_name();
                    }
                }
                _ => {}
            }
            if rest.is_empty() && !follows_last_symlink
                || self.non_symlinks.contains(resolved.as_os_str())
            {
                continue;
            }
            if let Ok(target) = fs::read_link(&resolved) {
                symlink_count += 1;
                if symlink_count > MAX_SYMLINKS {
                    return None;
                }
                // This would be the directory of evalmesh, and not of the process.
                if resolved.starts_with("/proc") && resolved.ends_with("cwd") {
                    self.on_untracked(Untracked::Unreadable);
                }
                self.track_access(&resolved, Exposure::Content);
                let workspace = &self.question.dirs.workspace;
                let leads_in = !resolved.starts_with(workspace)
                    && resolved.with_file_name(&target).starts_with(workspace);
                if (leads_in || target.starts_with(workspace)) && !self.is_changed(&resolved) {
                    self.track_workspace_name();
                }
                // A shell checks its `PWD`, which leads to its own checkout in any case.
                has_turned |= self.question.variable("PWD").is_none_or(|it| path != it)
                    && !self.is_changed(&resolved);
                // The system's link leads to this home directory for every user.
                let dirs = &self.question.dirs;
                if Location::of(&resolved, dirs).is_none()
                    && Location::of(&target, dirs) == Some(Location::Home)
                    && !self.is_changed(&resolved)
                {
                    self.add_other_input(Input::location(Location::Home));
                }
                resolved.pop();
                rest.extend(parts(&target));
            } else if !rest.is_empty() {
                // Remember only ancestors, which many paths share.
                self.non_symlinks.insert(resolved.clone().into());
            }
        }
        Some(resolved)
    }

    /// Whether a path is a plain name in a directory that is known to resolve to itself.
    fn is_in_real_dir(&self, path: &Path) -> bool {
        let bytes = path.as_os_str().as_bytes();
        let Some(slash) = memchr::memrchr(b'/', bytes) else { return false };
        let (dir, name) = bytes.split_at(slash);
        !matches!(name, b"/" | b"/." | b"/..")
            && dir != b"/"
            && self.non_symlinks.contains(OsStr::from_bytes(dir))
    }
}
