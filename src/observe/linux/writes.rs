//! Notices when another process writes to a path that the command has changed.
//!
//! The observer sees the command open a file, but neither write nor close it, so a file's times
//! cannot tell whose work it holds. inotify reports every finished write and every removal, but not
//! whose it is. So both are counted: an event beyond those that the command has announced is that
//! of another process.
//!
//! Invariant: a change of the command is announced before it happens, so it is never taken for
//! another's.

use std::collections::{BTreeMap, HashMap};
use std::ffi::{OsStr, OsString};
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};

use super::sys::files::{is_open, mount_of};
use crate::observe::{Change, Interference, Opened};

/// The kernel queues 16,384 events by default. The queue is read after so many accesses.
const ACCESSES_PER_READ: u32 = 256;

/// The directory's watch descriptor, which survives a rename, and the name in it.
type EntryId = (i32, OsString);

/// Watches the directories in which a command changes something.
#[derive(Default)]
pub(crate) struct WriteWatch {
    /// Made at the first change.
    inotify: Option<OwnedFd>,
    entries: HashMap<EntryId, Entry>,
    /// The first watch descriptor of each directory, by its path without symlinks.
    dirs: BTreeMap<PathBuf, i32>,
    found: Vec<Interference>,
    accesses: u32,
}

/// The announced changes of one path whose events have not arrived.
#[derive(Default)]
struct Entry {
    path: PathBuf,
    writes: u32,
    /// Those of the `writes` that end under another name, if an announced rename succeeds.
    moving: u32,
    removals: u32,
    /// Of directories and hard links. A file that is created counts as a write.
    creations: u32,
    /// Changes of its mode, owner or times.
    attributes: u32,
}

impl WriteWatch {
    /// Notes a change that the command is about to attempt.
    pub(crate) fn on_change(&mut self, path: &Path, change: Change<'_>) {
        // What happened to a path before the command's first change does not count.
        self.read_events();
        let exists = || path.symlink_metadata().is_ok();
        match change {
            Change::Truncate | Change::Write => {
                self.expect(&followed(path), |entry| entry.writes += 1);
            }
            Change::CreateNew if !exists() => self.expect(path, |entry| entry.writes += 1),
            Change::CreateDir | Change::Link { .. } if !exists() => {
                self.expect(path, |entry| entry.creations += 1);
            }
            Change::SetAttributes | Change::SetTimes => {
                self.expect(&followed(path), |entry| entry.attributes += 1);
            }
            Change::SetOfLink => self.expect(path, |entry| entry.attributes += 1),
            Change::Remove | Change::RemoveDir if exists() => {
                self.forget_dir(path);
                self.note_open_writer(path);
                self.expect(path, |entry| entry.removals += 1);
            }
            // An attempt that fails must not be counted, or it would excuse another's change.
            Change::Rename { to } if exists() && mount_of_parent(path) == mount_of_parent(to) => {
                self.forget_dir(path);
                self.forget_dir(to);
                self.note_open_writer(to);
                // If the file is still open, it is closed under its new name, unless the rename
                // fails.
                let mut open = 0;
                self.expect(path, |entry| {
                    entry.removals += 1;
                    (open, entry.moving) = (entry.writes, entry.writes);
                });
                self.expect(to, |entry| entry.writes += open + 1);
            }
            _ => {}
        }
    }

    /// Whether another process has put another directory in the place of one that the command has
    /// changed something in. The watch would have gone with the old one.
    pub(crate) fn is_replaced(&mut self, dir: &Path) -> bool {
        self.dirs.get(dir).copied().is_some_and(|first| self.watch(dir) != Ok(first))
    }

    /// Notes that the command reads something, which may fill the kernel's queue.
    pub(crate) fn on_access(&mut self) {
        self.accesses += 1;
        if self.accesses >= ACCESSES_PER_READ {
            self.read_events();
        }
    }

    /// All that was found so far, in order.
    pub(crate) fn interferences(&mut self) -> &[Interference] {
        self.read_events();
        &self.found
    }

    /// Examines a file that is about to lose its name. A writer causes no event until it closes the
    /// file, which may be after the run.
    fn note_open_writer(&mut self, path: &Path) {
        let is_file = path.symlink_metadata().is_ok_and(|it| it.is_file());
        if !is_file || !is_open(path, Opened::ForWriting) {
            return;
        }
        let path = in_real_dir(path);
        let id = || Some((*self.dirs.get(path.parent()?)?, path.file_name()?.to_owned()));
        if id().and_then(|id| self.entries.get(&id)).is_some_and(|entry| entry.writes == 0) {
            self.found.push(Interference::Changed(path));
        }
    }

    fn expect(&mut self, path: &Path, announce: impl FnOnce(&mut Entry)) {
        // The change fails if there is no such directory.
        let Some((dir, name)) = path.parent().zip(path.file_name()) else { return };
        let watch = match self.watch(dir) {
            Ok(watch) => watch,
            Err(rustix::io::Errno::NOENT | rustix::io::Errno::NOTDIR) => return,
            Err(_) => return self.found.push(Interference::Unwatched(in_real_dir(path))),
        };
        let new = || {
            let path = in_real_dir(path);
            if let Some(dir) = path.parent().filter(|dir| !self.dirs.contains_key(*dir)) {
                self.dirs.insert(dir.to_owned(), watch);
            }
            Entry { path, ..Entry::default() }
        };
        announce(self.entries.entry((watch, name.to_owned())).or_insert_with(new));
    }

    /// Notes that the command itself moves or removes this path, if it is a directory.
    fn forget_dir(&mut self, path: &Path) {
        if path.symlink_metadata().is_ok_and(|it| it.is_dir()) {
            let path = in_real_dir(path);
            let below = self.dirs.range(path.clone()..).map(|(dir, _)| dir);
            let below: Vec<_> = below.take_while(|dir| dir.starts_with(&path)).cloned().collect();
            for dir in below {
                self.dirs.remove(&dir);
            }
        }
    }

    fn watch(&mut self, dir: &Path) -> rustix::io::Result<i32> {
        let inotify = match &self.inotify {
            Some(inotify) => inotify,
            None => {
                self.inotify.insert(inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?)
            }
        };
        // The kernel merges equal events that follow each other. `OPEN` keeps two closes apart.
        let events = WatchFlags::OPEN
            | WatchFlags::ATTRIB
            | WatchFlags::CREATE
            | WatchFlags::CLOSE_WRITE
            | WatchFlags::MOVED_TO
            | WatchFlags::MOVED_FROM
            | WatchFlags::DELETE;
        inotify::add_watch(inotify, dir, events | WatchFlags::ONLYDIR)
    }

    fn read_events(&mut self) {
        self.accesses = 0;
        let Some(inotify) = &self.inotify else { return };
        let mut buffer = [MaybeUninit::uninit(); 8192];
        let mut reader = inotify::Reader::new(inotify, &mut buffer);
        // Reading fails once the queue is empty.
        while let Ok(event) = reader.next() {
            let what = event.events();
            if what.contains(ReadFlags::QUEUE_OVERFLOW) {
                self.found.push(Interference::Overflow);
            }
            let Some(name) = event.file_name().filter(|_| !what.contains(ReadFlags::OPEN)) else {
                continue;
            };
            let id = (event.wd(), OsStr::from_bytes(name.to_bytes()).to_owned());
            let Some(entry) = self.entries.get_mut(&id) else { continue };
            if !entry.accounts_for(what) {
                self.found.push(Interference::Changed(entry.path.clone()));
            }
        }
    }
}

impl Entry {
    /// Whether the command has announced this event. It then is not expected any more.
    fn accounts_for(&mut self, event: ReadFlags) -> bool {
        if event.contains(ReadFlags::MOVED_FROM) {
            self.writes = self.writes.saturating_sub(std::mem::take(&mut self.moving));
        } else if event.intersects(ReadFlags::CLOSE_WRITE | ReadFlags::MOVED_TO) {
            self.moving = self.moving.saturating_sub(1);
        }
        let announced = if event.contains(ReadFlags::ATTRIB) {
            &mut self.attributes
        } else if event.intersects(ReadFlags::CLOSE_WRITE | ReadFlags::MOVED_TO) {
            &mut self.writes
        } else if !event.contains(ReadFlags::CREATE) {
            &mut self.removals
        } else if self.creations > 0 || self.writes == 0 {
            &mut self.creations
        } else if self.path.is_symlink() {
            // It is announced as a new file, but is never closed.
            &mut self.writes
        } else {
            return true;
        };
        announced.checked_sub(1).map(|rest| *announced = rest).is_some()
    }
}

impl Drop for WriteWatch {
    fn drop(&mut self) {
        // Closing it waits for the kernel to release the watches, which takes milliseconds.
        if let Some(inotify) = self.inotify.take() {
            drop(std::thread::Builder::new().spawn(move || drop(inotify)));
        }
    }
}

fn mount_of_parent(path: &Path) -> Option<u64> {
    mount_of(path.parent()?)
}

/// Follows the symlinks in the last component. Where they lead need not exist.
fn followed(path: &Path) -> PathBuf {
    /// Linux's limit on symlinks followed in one path.
    const MAX_SYMLINKS: usize = 40;
    let mut path = path.to_owned();
    for _ in 0..MAX_SYMLINKS {
        let Ok(target) = path.read_link() else { break };
        path.pop();
        path.push(target);
    }
    path
}

/// Resolves the symlinks in all but the last component.
fn in_real_dir(path: &Path) -> PathBuf {
    let real = || Some(path.parent()?.canonicalize().ok()?.join(path.file_name()?));
    real().unwrap_or_else(|| path.to_owned())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// What is found if the command writes `out`, and then this happens.
    fn found_after(then: impl FnOnce(&mut WriteWatch, &Path, &Path)) -> Vec<String> {
        let dir = tempfile::tempdir().unwrap();
        let (out, other) = (dir.path().join("out"), dir.path().join("other"));
        let mut watch = WriteWatch::default();
        watch.on_change(&out, Change::Truncate);
        fs::write(&out, "own").unwrap();
        then(&mut watch, &out, &other);
        let name = |found: &Interference| match found {
            Interference::Changed(path) => path.file_name().unwrap().display().to_string(),
            other => panic!("{other:?}"),
        };
        watch.interferences().iter().map(name).collect()
    }

    #[test]
    fn changes_that_were_not_announced_are_found() {
        assert_eq!(found_after(|_, out, _| fs::write(out, "own").unwrap()), ["out"]);
        assert_eq!(found_after(|_, out, _| fs::remove_file(out).unwrap()), ["out"]);
        let replace = |_: &mut _, out: &Path, other: &Path| {
            fs::write(other, "").unwrap();
            fs::rename(other, out).unwrap();
        };
        assert_eq!(found_after(replace), ["out"]);
        let protect = |_: &mut _, out: &Path, _: &Path| {
            fs::set_permissions(out, std::os::unix::fs::PermissionsExt::from_mode(0o400)).unwrap();
        };
        assert_eq!(found_after(protect), ["out"]);
        let link = |watch: &mut WriteWatch, out: &Path, _: &Path| {
            watch.on_change(out, Change::Remove);
            fs::remove_file(out).unwrap();
            std::os::unix::fs::symlink("other", out).unwrap();
        };
        assert_eq!(found_after(link), ["out"]);
        let mut writer = None;
        let keep_open = |watch: &mut WriteWatch, out: &Path, _: &Path| {
            // A process that another test forks holds our descriptors for a moment.
            while is_open(out, Opened::ForWriting) {}
            writer = Some(fs::File::create(out).unwrap());
            watch.on_change(out, Change::Remove);
            fs::remove_file(out).unwrap();
        };
        assert_eq!(found_after(keep_open), ["out"]);
    }

    #[test]
    fn the_commands_own_changes_and_reads_are_not() {
        let found = found_after(|watch, out, other| {
            fs::read(out).unwrap();
            std::os::unix::fs::symlink("out", other).unwrap();
            watch.on_change(other, Change::Write);
            let open = fs::File::options().append(true).open(other).unwrap();
            watch.on_change(other, Change::Remove);
            fs::remove_file(other).unwrap();
            watch.on_change(out, Change::Rename { to: other });
            fs::rename(out, other).unwrap();
            drop(open);
        });
        assert_eq!(found, [""; 0]);
    }
}
