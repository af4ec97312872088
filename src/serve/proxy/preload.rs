//! Makes the Node processes of a command load `preload.cjs`, which leads `fetch` to the proxy.
//!
//! Node does not start if a preload is missing, and a process may outlive the run. So the file
//! stays, under a name that depends on its content.

use std::ffi::OsString;
use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use crate::id::Digest;

/// Tells the script where requests go.
pub(crate) const ROUTES_VARIABLE: &str = "EVALMESH_PROXY_ROUTES";
const SCRIPT: &str = include_str!("preload.cjs");

/// The option of Node that loads the script.
pub(super) fn option() -> io::Result<String> {
    let file = install()?;
    let file = file.to_str().ok_or_else(|| io::Error::other("its path is not UTF-8"))?;
    Ok(format!("--require \"{}\"", file.replace('\\', r"\\").replace('"', "\\\"")))
}

/// The user's `NODE_OPTIONS`, after that option.
pub(crate) fn node_options() -> io::Result<OsString> {
    let option = option()?;
    let own = std::env::var_os("NODE_OPTIONS").unwrap_or_default();
    if own.to_string_lossy().contains(&option) {
        return Ok(own);
    }
    // Ours is first, so that a preload that mocks `fetch` sees the program's own URLs.
    let mut options = OsString::from(option);
    if !own.is_empty() {
        options.push(" ");
        options.push(own);
    }
    Ok(options)
}

/// Writes the script anew each time, so that a cleaner of old files leaves it alone.
fn install() -> io::Result<PathBuf> {
    let dir = own_directory(&std::path::absolute(std::env::temp_dir())?)?;
    let path = dir.join(format!("{}.cjs", &Digest::of(SCRIPT.as_bytes()).to_string()[..16]));
    let mut file = tempfile::NamedTempFile::new_in(&dir)?;
    file.write_all(SCRIPT.as_bytes())?;
    #[cfg(unix)]
    file.as_file().set_permissions(std::os::unix::fs::PermissionsExt::from_mode(0o644))?;
    file.persist(&path)?;
    Ok(path)
}

/// A directory that only this user can write. All can read it, since a child may change its user.
#[cfg(unix)]
fn own_directory(parent: &Path) -> io::Result<PathBuf> {
    use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};

    const MAX_DIRECTORIES: u32 = 1000;

    let user = rustix::process::geteuid().as_raw();
    // In a user namespace, several users have the same number.
    for attempt in 0..MAX_DIRECTORIES {
        let dir = parent.join(format!("evalmesh-preload-{user}-{attempt}"));
        match fs::DirBuilder::new().recursive(true).mode(0o755).create(&dir) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => continue,
            made => made?,
        }
        let found = fs::symlink_metadata(&dir)?;
        if found.is_dir() && found.uid() == user && found.mode() & 0o022 == 0 {
            // Whatever the umask is.
            fs::set_permissions(&dir, fs::Permissions::from_mode(0o755))?;
            return Ok(dir);
        }
    }
    Err(io::Error::other(format!("other users have taken its names in {}", parent.display())))
}

/// Here each user has a temporary directory of their own.
#[cfg(not(unix))]
fn own_directory(parent: &Path) -> io::Result<PathBuf> {
    let dir = parent.join("evalmesh-preload");
    fs::create_dir_all(&dir)?;
    Ok(dir)
}

#[cfg(all(test, unix))]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_directory_that_others_can_change_is_passed_over() {
        let parent = tempfile::tempdir().unwrap();
        let first = own_directory(parent.path()).unwrap();
        fs::set_permissions(&first, fs::Permissions::from_mode(0o777)).unwrap();
        let second = own_directory(parent.path()).unwrap();
        assert_ne!(second, first);
        assert_eq!(own_directory(parent.path()).unwrap(), second);
    }
}
