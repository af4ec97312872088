//! Writes the files of a program's answer to this machine: all of them, or none.
//!
//! Invariant: nothing is written through a symlink, outside of the given directories, or into
//! `.git`. Answers may come from other machines, so their files are not trusted.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use tempfile::TempPath;

use crate::cli::{Failure, exit};
use crate::id::ContentId;
use crate::program_inputs::GIT;
use crate::reply::OutputFile;

/// A file that is to be written to `dir/name`.
pub(super) struct Target<'a> {
    pub(super) dir: &'a Path,
    pub(super) name: &'a str,
    pub(super) file: &'a OutputFile,
    pub(super) replaces: Replaces<'a>,
}

/// What may be lost when a file is written.
#[derive(Clone, Copy)]
pub(super) enum Replaces<'a> {
    Anything,
    /// The program saw no such file.
    Nothing,
    /// The program saw this content.
    Only(&'a [u8]),
}

#[derive(Debug)]
pub(super) enum WriteError {
    /// The file is not the one that the program saw.
    Changed(PathBuf),
    Failed(PathBuf, io::Error),
}

impl WriteError {
    pub(super) fn into_failure(self, id: ContentId) -> Failure {
        let message = match self {
            Self::Changed(path) => format!(
                "{} has changed during the run, or was not given to the program, so no file is \
                 written; run it again, or see its files with `evalmesh get {id} --output-dir DIR`",
                path.display()
            ),
            Self::Failed(path, error) => format!("cannot write {}: {error}", path.display()),
        };
        Failure::new(exit::FAILED, message, None)
    }
}

pub(super) fn write_all(targets: &[Target<'_>]) -> Result<(), WriteError> {
    let mut made = Vec::new();
    let result = stage_and_rename(targets, &mut made);
    if result.is_err() {
        for directory in made.iter().rev() {
            // This fails only if somebody else has put a file there.
            let _ = fs::remove_dir(directory);
        }
    }
    result
}

/// Adds the directories that it creates to `made`.
fn stage_and_rename(targets: &[Target<'_>], made: &mut Vec<PathBuf>) -> Result<(), WriteError> {
    // By their real paths, since one directory can be mounted under two names.
    let mut staged: BTreeMap<PathBuf, (&Target<'_>, TempPath)> = BTreeMap::new();
    for target in targets {
        if matches!(target.replaces, Replaces::Only(given) if given == target.bytes()) {
            continue;
        }
        let failed = |error| WriteError::Failed(target.path(), error);
        let path = make_parents(target.dir, Path::new(target.name), made).map_err(failed)?;
        let Some(temporary) = target.stage(&path).map_err(failed)? else { continue };
        let other = staged.insert(path, (target, temporary));
        if other.is_some_and(|(other, _)| other.bytes() != target.bytes()) {
            return Err(failed(io::Error::other("the program has written it under two names")));
        }
    }
    // As late as possible, so that little time is left for an edit that goes unnoticed.
    for (path, (target, _)) in &staged {
        let is_unchanged = match target.replaces {
            Replaces::Anything => true,
            Replaces::Nothing => path.symlink_metadata().is_err(),
            Replaces::Only(given) => has_content(path, given),
        };
        // Another run may just have written the same.
        if !is_unchanged && (path.is_symlink() || !has_content(path, target.bytes())) {
            return Err(WriteError::Changed(target.path()));
        }
    }
    // A rename leaves the targets of symlinks and hard links untouched.
    for (path, (target, temporary)) in staged {
        temporary.persist(path).map_err(|it| WriteError::Failed(target.path(), it.error))?;
    }
    Ok(())
}

impl Target<'_> {
    fn path(&self) -> PathBuf {
        self.dir.join(self.name)
    }

    fn bytes(&self) -> &[u8] {
        self.file.data.bytes().map_or(&[], |bytes| bytes)
    }

    /// Writes the content beside `path`. `None` if the file has it already, and so keeps its time.
    fn stage(&self, path: &Path) -> io::Result<Option<TempPath>> {
        let old = path.symlink_metadata().ok();
        if old.as_ref().is_some_and(fs::Metadata::is_dir) {
            return Err(io::ErrorKind::IsADirectory.into());
        }
        let old = old.filter(fs::Metadata::is_file).map(|old| old.permissions());
        if old.as_ref().is_some_and(|old| self.permissions(old.clone()) == *old)
            && has_content(path, self.bytes())
        {
            return Ok(None);
        }
        // The file's own name is left out, since it may be as long as a name can be.
        let mut temporary = tempfile::Builder::new()
            .prefix(".evalmesh.")
            .make_in(path.with_file_name(""), |path| File::create_new(path))?;
        let file = temporary.as_file_mut();
        let permissions = match old {
            Some(old) => old,
            None => file.metadata()?.permissions(),
        };
        file.set_permissions(self.permissions(permissions))?;
        file.write_all(self.bytes())?;
        Ok(Some(temporary.into_temp_path()))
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

fn has_content(path: &Path, bytes: &[u8]) -> bool {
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
        let file =
            &OutputFile { path: "x".parse().unwrap(), executable: false, data: "new".into() };
        let targets = names.iter().map(|&(name, replaces)| Target { dir, name, file, replaces });
        write_all(&targets.collect::<Vec<_>>())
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
    fn a_file_that_the_program_did_not_see_keeps_all_from_being_written() {
        use Replaces::*;
        // What the program saw, what is there now, whether that is a conflict, and what is left.
        let cases = [
            (Only(b"old"), Some("old"), false, Some("new")),
            (Only(b"old"), Some("new"), false, Some("new")),
            (Only(b"old"), Some("odd"), true, Some("odd")),
            (Only(b"old"), None, true, None),
            (Only(b"new"), Some("odd"), false, Some("odd")),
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
            assert_eq!(matches!(result, Err(WriteError::Changed(_))), is_conflict, "{before:?}");
            assert_eq!(fs::read_to_string(&path).ok().as_deref(), after);
            assert_eq!(root.path().join("a").exists(), !is_conflict);
        }
    }
}
