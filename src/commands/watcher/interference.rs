//! Keeps the work of other processes out of an answer's files; see [`WriteWatch`].

use std::cell::RefCell;
use std::collections::HashSet;
use std::path::{Path, PathBuf};

use crate::commands::reasons::unrecordable::Unrecordable;
use crate::observe::{Change, Interference, WriteWatch};

/// Watches all that a command and its parts write.
#[derive(Default)]
pub(crate) struct Writes(RefCell<WriteWatch>);

/// Where a run began among the findings.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Mark(usize);

impl Writes {
    pub(crate) fn on_change(&self, path: &Path, change: Change<'_>) {
        self.0.borrow_mut().on_change(path, change);
    }

    pub(crate) fn on_access(&self) {
        self.0.borrow_mut().on_access();
    }

    /// Also empties the kernel's queue.
    pub(crate) fn mark(&self) -> Mark {
        Mark(self.0.borrow_mut().interferences().len())
    }

    /// Fails if another process may have changed one of a run's `outputs` between two marks.
    pub(crate) fn check(
        &self,
        began: Mark,
        ended: Mark,
        outputs: &HashSet<PathBuf>,
    ) -> Result<(), Unrecordable> {
        let mut watch = self.0.borrow_mut();
        for (index, found) in watch.interferences().iter().enumerate().skip(began.0) {
            match found {
                // Also after the end, since the files are read only then.
                Interference::Changed(path) if outputs.contains(path) => {
                    return Err(Unrecordable::ChangedDuringRun(path.clone()));
                }
                Interference::Unwatched(path) if outputs.contains(path) => {
                    return Err(Unrecordable::Unwatched);
                }
                // Reading thousands of files after the end fills the queue, too.
                Interference::Overflow if index < ended.0 && !outputs.is_empty() => {
                    return Err(Unrecordable::Unwatched);
                }
                _ => {}
            }
        }
        let dirs: HashSet<_> = outputs.iter().filter_map(|path| path.parent()).collect();
        match dirs.into_iter().find(|dir| watch.is_replaced(dir)) {
            Some(dir) => Err(Unrecordable::ChangedDuringRun(dir.to_owned())),
            None => Ok(()),
        }
    }
}
