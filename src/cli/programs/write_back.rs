//! Writes the files of a program's answer to this machine: all of them, or none.
//!
//! Invariant: nothing is written through a symlink, outside of the given directories, or into
//! `.git`. Answers may come from other machines, so their files are not trusted.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tempfile::TempPath;

use super::listing::Version;
use super::permissions::{self, Rights, narrow};
#[cfg(unix)]
use super::permissions::{copy_owner_and_attributes, mode_for_group};
use crate::cli::{Failure, exit, note, printable};
use crate::id::ContentId;
use crate::program_inputs::{GIT, STAGED_PREFIX};
use crate::reply::OutputFile;

/// A file that is to be written to `dir/name`.
pub(super) struct Target<'a> {
    pub(super) dir: &'a Path,
    pub(super) name: &'a str,
    pub(super) file: &'a OutputFile,
    pub(super) replaces: Replaces<'a>,
    /// The file that the program has renamed to this.
    pub(super) moved_from: Option<PathBuf>,
    /// If the file is new, only those have rights to it who can read all of these.
    pub(super) limits: &'a BTreeSet<Rights>,
}

/// A directory that is to be made at `dir/name`, even if it gets no files.
pub(super) struct NewDirectory<'a> {
    pub(super) dir: &'a Path,
    pub(super) name: &'a str,
    pub(super) moved_from: Option<PathBuf>,
}

/// What may be lost when a file is written.
#[derive(Clone, Copy)]
pub(super) enum Replaces<'a> {
    Anything,
    /// The program saw no such file.
    Nothing,
    /// The program saw this content.
    Only(&'a [u8]),
    /// The program saw this version, whose content is not kept.
    Version(Version),
}

#[derive(Debug)]
pub(super) enum WriteError {
    /// The file is not the one that the program saw.
    Changed {
        path: PathBuf,
        written: usize,
    },
    Failed(PathBuf, io::Error),
}

impl WriteError {
    pub(super) fn into_failure(self, id: ContentId) -> Failure {
        let message = match self {
            Self::Changed { path, written } => format!(
                "{} has changed during the run, or was not given to the program; it is kept, and \
                 {written} other files are written. Run the program again, or see its files with \
                 `evalmesh get {id} --output-dir DIR`",
                path.display()
            ),
            Self::Failed(path, error) => format!("cannot write {}: {error}", path.display()),
        };
        Failure::new(exit::FAILED, message, None)
    }
}

/// Returns the files that somebody else had changed in the same way.
pub(super) fn write_all(
    directories: &[NewDirectory<'_>],
    targets: &[Target<'_>],
) -> Result<Vec<PathBuf>, WriteError> {
    let mut result = Ok(Vec::new());
    if targets.is_empty() && directories.is_empty() {
        return result;
    }
    let write = &mut || {
        let mut made = Vec::new();
        for directory in directories {
            // If it is to have files, writing them fails too. Its mode may have to protect them.
            let Err(error) = directory.make(&mut made) else { continue };
            let path = directory.dir.join(directory.name);
            if path.is_dir() && directory.moved_from.is_some() {
                result = Err(WriteError::Failed(path, error));
            } else {
                note!(
                    "evalmesh: {}",
                    printable(&format!("cannot make {}: {error}", path.display()))
                );
            }
        }
        if result.is_ok() {
            result = stage_and_rename(targets, &mut made);
        }
        #[cfg(unix)]
        if result.is_ok() {
            // All are read first, since directories may have swapped their names.
            let existing = directories.iter().filter(|it| !made.contains(&it.dir.join(it.name)));
            let modes: Vec<_> = existing.filter_map(NewDirectory::narrower_mode).collect();
            for (path, mode) in modes {
                if let Err(error) = fs::set_permissions(&path, mode) {
                    let what = printable(&format!("cannot protect {}: {error}", path.display()));
                    note!("evalmesh: {what}");
                }
            }
        }
        if result.is_err() {
            for directory in made.iter().rev() {
                // One that has a file by now stays.
                let _ = fs::remove_dir(directory);
            }
        }
    };
    #[cfg(unix)]
    crate::observe::delay_signals(write);
    #[cfg(not(unix))]
    write();
    result
}

/// Adds the directories that it creates to `made`.
fn stage_and_rename(
    targets: &[Target<'_>],
    made: &mut Vec<PathBuf>,
) -> Result<Vec<PathBuf>, WriteError> {
    // Two runs that end together would otherwise both find their files unchanged.
    let _locks = lock_directories(targets);
    // By their real paths, since one directory can be mounted under two names.
    let mut staged: BTreeMap<PathBuf, (&Target<'_>, TempPath)> = BTreeMap::new();
    let mut written_twice = Vec::new();
    for target in targets {
        let failed = |error| WriteError::Failed(target.path(), error);
        let path = make_parents(target.dir, Path::new(target.name), made).map_err(failed)?;
        let Some(temporary) = target.stage(&path, targets).map_err(failed)? else {
            if !target.may_replace(&path) {
                written_twice.push(target.path());
            }
            continue;
        };
        let other = staged.insert(path, (target, temporary));
        if other.is_some_and(|(other, _)| other.bytes() != target.bytes()) {
            return Err(failed(io::Error::other("the program has written it under two names")));
        }
    }
    if let Some((_, (target, _))) = staged.iter().find(|(path, (it, _))| !it.may_replace(path)) {
        return Err(WriteError::Changed { path: target.path(), written: 0 });
    }
    for (written, (path, (target, temporary))) in staged.into_iter().enumerate() {
        // Thousands of renames take long enough for an edit. A symlink's target may be one of them.
        if !path.is_symlink() && !target.may_replace(&path) {
            return Err(WriteError::Changed { path: target.path(), written });
        }
        // A rename leaves the targets of symlinks and hard links untouched.
        if let Err(failure) = temporary.persist(path) {
            let why = format!("{}; {written} other files are written", failure.error);
            return Err(WriteError::Failed(target.path(), io::Error::other(why)));
        }
    }
    Ok(written_twice)
}

/// Waits for other runs that write to these directories. It goes on without a lock that the file
/// system lacks, or that is held for long, as by `flock DIR evalmesh run`.
fn lock_directories(targets: &[Target<'_>]) -> Vec<File> {
    const PAUSE: Duration = Duration::from_millis(2);
    const MAX_PAUSES: u32 = 1000;
    /// So that a map waits for such a lock once, and not in each job.
    static GIVEN_UP: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());
    let guarded = targets.iter().filter(|it| !matches!(it.replaces, Replaces::Anything));
    let roots: BTreeSet<_> = guarded.filter_map(|it| it.dir.canonicalize().ok()).collect();
    // Shared locks above them exclude a run that writes to an outer directory.
    let paths: BTreeSet<_> = roots.iter().flat_map(|it| it.ancestors()).collect();
    let mut given_up = GIVEN_UP.lock().unwrap_or_else(PoisonError::into_inner);
    let mut directories = Vec::new();
    for path in paths {
        let Ok(directory) = File::open(path) else { continue };
        let lock = if roots.contains(path) { File::try_lock } else { File::try_lock_shared };
        let mut pauses = 0;
        while matches!(lock(&directory), Err(fs::TryLockError::WouldBlock))
            && !given_up.contains(path)
        {
            std::thread::sleep(PAUSE);
            pauses += 1;
            if pauses == MAX_PAUSES {
                given_up.insert(path.to_owned());
                let path = printable(&path.to_string_lossy());
                note!("evalmesh: {path} stays locked, so files are written without waiting for it");
            }
        }
        directories.push(directory);
    }
    directories
}

impl Target<'_> {
    pub(super) fn path(&self) -> PathBuf {
        self.dir.join(self.name)
    }

    fn bytes(&self) -> &[u8] {
        self.file.data.bytes().map_or(&[], |bytes| bytes)
    }

    fn may_replace(&self, path: &Path) -> bool {
        match self.replaces {
            Replaces::Anything => true,
            Replaces::Nothing => path.symlink_metadata().is_err(),
            Replaces::Only(given) => has_content(path, given),
            Replaces::Version(given) => {
                path.canonicalize().is_ok_and(|real| Version::of(&real) == Some(given))
            }
        }
    }

    /// Writes the content beside `path`. `None` if the file has it already, and so keeps its time.
    fn stage(&self, path: &Path, all: &[Self]) -> io::Result<Option<TempPath>> {
        match path.symlink_metadata() {
            Ok(found) if found.is_dir() => return Err(io::ErrorKind::IsADirectory.into()),
            Ok(found) if !found.is_file() && !found.is_symlink() => {
                return Err(io::Error::other("it is a pipe, a socket or a device"));
            }
            _ => {}
        }
        // A symlink stands for its target, which may be in a private directory.
        let old = path.is_file().then(|| self.effective_permissions(path)).transpose()?;
        // A moved file brings its mode.
        let differs_anyway = self.moved_from.is_some() || self.loses_its_target(path, all);
        let must_replace = differs_anyway && self.may_replace(path);
        let keeps_mode = old.as_ref().is_some_and(|old| self.permissions(old.clone()) == *old);
        if !must_replace && keeps_mode && has_content(path, self.bytes()) {
            return Ok(None);
        }
        #[cfg(target_os = "linux")]
        check_replaceable(path)?;
        // A rename asks only for the permissions of the directory.
        #[cfg(unix)]
        if old.is_some() && !(path.is_symlink() && matches!(self.replaces, Replaces::Anything)) {
            rustix::fs::access(path, rustix::fs::Access::WRITE_OK)?;
            // What that process writes later would go to a file without a name.
            if crate::observe::is_open(path, crate::observe::Opened::ForWriting) {
                return Err(io::Error::other("another process has it open for writing"));
            }
        }
        let mut options = File::options();
        options.write(true).create_new(true);
        // Whoever opens it before its mode is set could read what is written later.
        #[cfg(unix)]
        std::os::unix::fs::OpenOptionsExt::mode(
            &mut options,
            if old.is_some() || self.moved_from.is_some() {
                0o600
            } else {
                permissions::widest_mode(self.limits)
            },
        );
        // The file's own name is left out, since it may be as long as a name can be.
        let mut temporary = tempfile::Builder::new()
            .prefix(STAGED_PREFIX)
            .make_in(path.with_file_name(""), |path| options.open(path))?;
        let file = temporary.as_file_mut();
        #[cfg(unix)]
        if let Some(original) = self.moved_from.as_deref().or(old.is_some().then_some(path)) {
            copy_owner_and_attributes(original, file)?;
        }
        let permissions = match self.inherited(old) {
            Some(old) => old,
            None => permissions::of_new_file(&file.metadata()?, self.limits),
        };
        file.set_permissions(self.permissions(permissions))?;
        file.write_all(self.bytes())?;
        Ok(Some(temporary.into_temp_path()))
    }

    /// Whether `path` is a symlink to a file that gets other bytes.
    fn loses_its_target(&self, path: &Path, all: &[Self]) -> bool {
        let is_its_target =
            |other: &Self| other.path().canonicalize().ok() == path.canonicalize().ok();
        path.is_symlink() && all.iter().any(|it| it.bytes() != self.bytes() && is_its_target(it))
    }

    /// The mode of the renamed file, else of the replaced one. Others gain access to neither.
    fn inherited(&self, old: Option<fs::Permissions>) -> Option<fs::Permissions> {
        let moved = self.moved_from.iter().flat_map(|path| self.effective_permissions(path));
        moved.chain(old).reduce(narrow)
    }

    /// Those of a file whose content comes here, less what the directories that it leaves deny.
    fn effective_permissions(&self, moved: &Path) -> io::Result<fs::Permissions> {
        let own = moved.metadata()?.permissions();
        #[cfg(unix)]
        let own = {
            use std::os::unix::fs::{MetadataExt, PermissionsExt};

            let (mut mode, group) = (own.mode(), moved.metadata()?.gid());
            let target = self.dir.canonicalize()?.join(self.name);
            let moved = moved.canonicalize()?;
            for left in moved.ancestors().skip(1).take_while(|it| !target.starts_with(it)) {
                let may_search = mode_for_group(left, group)?;
                for (search, all) in [(0o010, 0o070), (0o001, 0o007)] {
                    if may_search & search == 0 {
                        mode &= !all;
                    }
                }
            }
            fs::Permissions::from_mode(mode)
        };
        Ok(own)
    }

    /// For an executable file, sets the execute bit wherever the read bit is set.
    fn permissions(&self, plain: fs::Permissions) -> fs::Permissions {
        #[cfg(unix)]
        if self.file.executable {
            use std::os::unix::fs::PermissionsExt;

            return fs::Permissions::from_mode(plain.mode() | (plain.mode() & 0o444) >> 2);
        }
        plain
    }
}

/// Fails where a rename would, so that this is known before any file is replaced.
#[cfg(target_os = "linux")]
fn check_replaceable(path: &Path) -> io::Result<()> {
    use std::os::unix::fs::MetadataExt;

    use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};

    const STICKY: u32 = 0o1000;
    let Ok(file) = statx(CWD, path, AtFlags::SYMLINK_NOFOLLOW, StatxFlags::UID) else {
        return Ok(());
    };
    let fixed = StatxAttributes::MOUNT_ROOT | StatxAttributes::APPEND | StatxAttributes::IMMUTABLE;
    if file.stx_attributes.intersects(fixed) {
        return Err(io::Error::other("it is a mount point, append-only or immutable"));
    }
    let directory = path.with_file_name("").metadata()?;
    let user = rustix::process::geteuid().as_raw();
    if directory.mode() & STICKY != 0 && ![0, file.stx_uid, directory.uid()].contains(&user) {
        return Err(io::Error::other("in its directory only its owner may replace it"));
    }
    Ok(())
}

impl NewDirectory<'_> {
    fn make(&self, made: &mut Vec<PathBuf>) -> io::Result<()> {
        let path = self.dir.join(self.name);
        make_parents(self.dir, &Path::new(self.name).join("any file"), made)?;
        // One that was there keeps its files, and so must keep protecting them.
        if let Some(original) = &self.moved_from
            && made.contains(&path)
        {
            #[cfg(unix)]
            copy_owner_and_attributes(original, &File::open(&path)?)?;
            fs::set_permissions(path, original.metadata()?.permissions())?;
        }
        Ok(())
    }

    /// The mode that gives others only what both this directory and the renamed one give them.
    /// `None` if it has that already.
    #[cfg(unix)]
    fn narrower_mode(&self) -> Option<(PathBuf, fs::Permissions)> {
        use std::os::unix::fs::{MetadataExt, PermissionsExt};

        let path = self.dir.join(self.name);
        let own = path.symlink_metadata().ok().filter(fs::Metadata::is_dir)?;
        let original = mode_for_group(self.moved_from.as_ref()?, own.gid()).ok()?;
        let narrower = own.mode() & (original | !0o077);
        (narrower != own.mode()).then(|| (path, fs::Permissions::from_mode(narrower)))
    }
}

pub(super) fn has_content(path: &Path, bytes: &[u8]) -> bool {
    path.metadata().is_ok_and(|found| found.is_file() && found.len() == bytes.len() as u64)
        && fs::read(path).is_ok_and(|found| found == bytes)
}

/// Creates the directories above `dir/name` one by one, so that none of them can be a symlink.
/// Returns the real path of the file.
fn make_parents(dir: &Path, name: &Path, made: &mut Vec<PathBuf>) -> io::Result<PathBuf> {
    if let Some(parent) = dir.parent() {
        fs::create_dir_all(parent)?;
    }
    // Drop a trailing slash, with which `symlink_metadata` would follow a symlink.
    let mut path: PathBuf = dir.components().collect();
    // Each round checks or creates the directory that is to contain `part`, starting with `dir`.
    for part in name {
        if part.eq_ignore_ascii_case(GIT) {
            return Err(io::Error::other("programs do not write into .git"));
        }
        let created = fs::create_dir(&path);
        if created.is_ok() {
            made.push(path.clone());
        }
        match path.symlink_metadata() {
            Ok(found) if found.is_dir() => {}
            Ok(_) => {
                let why = format!("{} is a symlink, or not a directory", path.display());
                return Err(io::Error::other(why));
            }
            Err(error) => return Err(created.err().unwrap_or(error)),
        }
        path.push(part);
    }
    Ok(dir.canonicalize()?.join(name))
}

#[cfg(all(test, unix))]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    /// Writes `new` to each name.
    fn write(dir: &Path, names: &[(&str, Replaces<'_>)]) -> Result<(), WriteError> {
        let file = &OutputFile {
            path: "x".parse().expect("a name"),
            executable: false,
            data: "new".into(),
        };
        let limits = &BTreeSet::new();
        let targets = names.iter().map(|&(name, replaces)| Target {
            dir,
            name,
            file,
            replaces,
            moved_from: None,
            limits,
        });
        write_all(&[], &targets.collect::<Vec<_>>()).map(drop)
    }

    #[test]
    fn files_are_not_written_through_links() {
        let root = tempfile::tempdir().unwrap();
        let (dir, elsewhere) = (root.path().join("out"), root.path().join("elsewhere"));
        fs::create_dir(&elsewhere).unwrap();
        fs::write(elsewhere.join("kept"), "old").unwrap();
        let write_one = |name: &str| write(&dir, &[(name, Replaces::Anything)]);
        write_one("a/b").unwrap();
        write_one("a/b").unwrap();
        assert_eq!(fs::read(dir.join("a/b")).unwrap(), b"new");
        symlink(elsewhere.join("kept"), dir.join("link")).unwrap();
        fs::hard_link(elsewhere.join("kept"), dir.join("second name")).unwrap();
        symlink(&elsewhere, dir.join("linked")).unwrap();
        write_one("link").unwrap();
        write_one("second name").unwrap();
        write_one("linked/kept").unwrap_err();
        write_one("linked/more/kept").unwrap_err();
        write_one("a/.Git/hooks/x").unwrap_err();
        assert_eq!(fs::read(dir.join("link")).unwrap(), b"new");
        symlink(&elsewhere, root.path().join("other")).unwrap();
        for name in ["other", "other/"] {
            write(&root.path().join(name), &[("kept", Replaces::Anything)]).unwrap_err();
        }
        assert_eq!(fs::read(elsewhere.join("kept")).unwrap(), b"old");
        assert_eq!(fs::read_dir(&elsewhere).unwrap().count(), 1);
        assert_eq!(fs::read_dir(dir.join("a")).unwrap().count(), 1, "nothing is left behind");
    }

    #[test]
    fn a_link_is_written_beside_its_target_and_stays_as_private() {
        use std::os::unix::fs::PermissionsExt;

        let root = tempfile::tempdir().unwrap();
        let [file, link] = ["a", "b"].map(|name| root.path().join(name));
        fs::write(&file, "old").unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
        symlink(&file, &link).unwrap();
        write(root.path(), &["a", "b"].map(|name| (name, Replaces::Only(b"old")))).unwrap();
        assert_eq!(link.symlink_metadata().unwrap().permissions().mode() & 0o777, 0o600);
    }

    #[test]
    fn a_file_that_the_program_did_not_see_keeps_all_from_being_written() {
        use Replaces::*;
        // What the program saw, what is there now, whether that is a conflict, and what is left.
        let cases = [
            (Only(b"old"), Some("old"), false, Some("new")),
            (Only(b"old"), Some("new"), false, Some("new")),
            (Only(b"old"), Some("odd"), true, Some("odd")),
            (Only(b"old"), None, true, None),
            (Only(b"new"), Some("odd"), true, Some("odd")),
            (Nothing, None, false, Some("new")),
            (Nothing, Some("odd"), true, Some("odd")),
        ];
        for (replaces, before, is_conflict, after) in cases {
            let root = tempfile::tempdir().unwrap();
            let path = root.path().join("z");
            if let Some(before) = before {
                fs::write(&path, before).unwrap();
            }
            let result = write(root.path(), &[("a/b", Nothing), ("z", replaces)]);
            assert_eq!(
                matches!(result, Err(WriteError::Changed { .. })),
                is_conflict,
                "{before:?}"
            );
            assert_eq!(fs::read_to_string(&path).ok().as_deref(), after);
            assert_eq!(root.path().join("a").exists(), !is_conflict);
        }
    }
}
