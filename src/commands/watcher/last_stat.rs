//! Shares one `lstat` among all that examine the path of an access.
//!
//! The accessing thread is suspended meanwhile, so one moment is as good as another. Nothing is
//! kept for the next access, which must notice what other processes have changed.

use std::cell::RefCell;
use std::ffi::OsString;
use std::fs::{self, Metadata};
use std::io;
use std::path::Path;

#[derive(Default)]
pub(super) struct LastStat {
    is_in_access: bool,
    last: RefCell<Option<(OsString, Result<Metadata, io::ErrorKind>)>>,
}

impl LastStat {
    pub(super) fn begin_access(&mut self) {
        *self = Self { is_in_access: true, ..Self::default() };
    }

    pub(super) fn end_access(&mut self) {
        *self = Self::default();
    }

    /// The same as [`fs::symlink_metadata`].
    pub(super) fn of(&self, path: &Path) -> io::Result<Metadata> {
        if !self.is_in_access {
            return fs::symlink_metadata(path);
        }
        let mut last = self.last.borrow_mut();
        last.take_if(|(known, _)| known != path.as_os_str());
        let stat = || (path.into(), fs::symlink_metadata(path).map_err(|error| error.kind()));
        let (_, found) = last.get_or_insert_with(stat);
        Ok(found.clone()?)
    }

    /// The same as [`Path::is_symlink`].
    pub(super) fn is_symlink(&self, path: &Path) -> bool {
        self.of(path).is_ok_and(|it| it.is_symlink())
    }

    /// The same as [`Path::is_file`].
    pub(super) fn is_file(&self, path: &Path) -> bool {
        self.of(path).is_ok_and(|it| it.is_file() || it.is_symlink() && path.is_file())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_result_lasts_for_one_access_to_one_path() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("file");
        let mut stat = LastStat::default();
        stat.begin_access();
        assert!(!stat.is_file(&file));
        fs::write(&file, "").unwrap();
        assert!(!stat.is_file(&file));

        stat.begin_access();
        assert!(stat.is_file(&file));
        assert_eq!(stat.of(&file.join("a")).unwrap_err().kind(), io::ErrorKind::NotADirectory);

        stat.end_access();
        assert!(stat.is_file(&file));
        fs::remove_file(&file).unwrap();
        assert!(!stat.is_file(&file));
    }
}
