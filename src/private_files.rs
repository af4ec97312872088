//! Makes files and directories private: only their owner can use them, whatever the umask is.
//!
//! On Windows no permissions are set: files inherit those of their directory.

use std::fs::{self, DirBuilder, OpenOptions};
use std::io;
use std::path::Path;

/// Options for opening a file. If this creates the file, the file is private.
pub(crate) fn options() -> OpenOptions {
    #[cfg_attr(not(unix), expect(unused_mut, reason = "there is no mode to set"))]
    let mut options = OpenOptions::new();
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    options
}

/// Creates a private directory. Fails if it exists.
pub(crate) fn create_dir(path: &Path) -> io::Result<()> {
    dir_builder().create(path)
}

/// Creates a private directory, and private parents where they are missing.
pub(crate) fn create_dir_all(path: &Path) -> io::Result<()> {
    dir_builder().recursive(true).create(path)
}

fn dir_builder() -> DirBuilder {
    #[cfg_attr(not(unix), expect(unused_mut, reason = "there is no mode to set"))]
    let mut builder = DirBuilder::new();
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
    builder
}

/// Makes an existing directory private, but not what is in it. A directory with the sticky bit is
/// meant to be shared, like `/tmp`, and stays as it is.
pub(crate) fn make_dir_private(path: &Path) -> io::Result<()> {
    const STICKY: u32 = 0o1000;
    if mode(&fs::metadata(path)?) & STICKY == 0 { make_private(path) } else { Ok(()) }
}

/// Makes an existing directory and everything in it private. Symlinks are not followed.
///
/// A directory that is already private is skipped with its contents. Each directory is therefore
/// changed after its contents, so that the next call completes an interrupted one.
pub(crate) fn make_tree_private(path: &Path) -> io::Result<()> {
    let metadata = fs::symlink_metadata(path)?;
    if metadata.is_symlink() || mode(&metadata) & GROUP_AND_OTHERS == 0 {
        return Ok(());
    }
    if metadata.is_dir() {
        for entry in fs::read_dir(path)? {
            make_tree_private(&entry?.path())?;
        }
    }
    make_private(path)
}

/// The mode bits that give permissions to anyone but the owner.
const GROUP_AND_OTHERS: u32 = 0o077;

#[cfg(unix)]
fn mode(metadata: &fs::Metadata) -> u32 {
    std::os::unix::fs::PermissionsExt::mode(&metadata.permissions())
}

#[cfg(not(unix))]
fn mode(_: &fs::Metadata) -> u32 {
    0
}

#[cfg(unix)]
fn make_private(path: &Path) -> io::Result<()> {
    use std::os::unix::fs::PermissionsExt;
    let mode = mode(&fs::metadata(path)?);
    if mode & GROUP_AND_OTHERS == 0 {
        return Ok(());
    }
    fs::set_permissions(path, fs::Permissions::from_mode(mode & !GROUP_AND_OTHERS))
}

#[cfg(not(unix))]
fn make_private(_: &Path) -> io::Result<()> {
    Ok(())
}

/// Replaces a file atomically with a private one: readers see the old content or the new one. The
/// file is not synced, so a power failure may damage it.
#[cfg(feature = "build-cache")]
pub(crate) fn replace(path: &Path, content: &[u8]) -> io::Result<()> {
    static WRITES: std::sync::atomic::AtomicU64 = std::sync::atomic::AtomicU64::new(0);
    let (temporary, mut file) = loop {
        let number = WRITES.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        let temporary = path.with_extension(format!("{}-{number}.new", std::process::id()));
        match options().write(true).create_new(true).open(&temporary) {
            // Processes in different sandboxes can have the same id.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            file => break (temporary, file?),
        }
    };
    let written = io::Write::write_all(&mut file, content);
    drop(file);
    let written = written.and_then(|()| fs::rename(&temporary, path));
    if written.is_err() {
        let _ = fs::remove_file(&temporary);
    }
    written
}

/// Replaces a file atomically with a private one that survives a power failure. The caller must be
/// the only writer of this path.
#[cfg(feature = "node")]
pub(crate) fn replace_durably(path: &Path, content: &[u8]) -> io::Result<()> {
    replace_through(&path.with_extension("unfinished"), path, content)
}

/// The same through this file. If it exists, its space on the disk is used.
#[cfg(feature = "node")]
pub(crate) fn replace_through(temporary: &Path, path: &Path, content: &[u8]) -> io::Result<()> {
    let mut file = options().write(true).create(true).truncate(false).open(temporary)?;
    io::Write::write_all(&mut file, content)?;
    file.set_len(content.len() as u64)?;
    file.sync_all()?;
    fs::rename(temporary, path)?;
    // Windows cannot open a directory as a file.
    let directory = path.parent().filter(|_| cfg!(unix));
    directory.map_or(Ok(()), |directory| fs::File::open(directory)?.sync_all())
}
