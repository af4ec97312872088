//! Reads and writes tapes. The first line names the format; the others are entries.
//!
//! Invariant: a tape is replaced as a whole, under a lock, and never if it could not be read.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Write};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};

use tokio::sync::OwnedMutexGuard;

use super::journal::{Event, Journal};
use super::{Added, Attempt, Entry, former, order};
use crate::error::EvalError;
use crate::id::{ContentId, Digest};
use crate::memo::contents::file_hash;
use crate::node::unix_micros;

const FORMAT_FIELD: &str = "evalmesh_tape";
const FORMAT: u64 = 1;

type Entries = Arc<[Arc<Entry>]>;

/// What this process knows of a tape.
#[derive(Default)]
pub(in crate::tools) struct Tape {
    path: PathBuf,
    was_empty: OnceLock<bool>,
    /// The hash of the file when it was last read, and its entries.
    read: Mutex<Option<(Digest, Entries)>>,
    /// The calls that are running, by their first questions.
    running: Mutex<BTreeMap<ContentId, Weak<tokio::sync::Mutex<()>>>>,
    waits: Mutex<Vec<Weak<Wait>>>,
    /// The latest of the times that order the starts and ends of runs, and the calls of `forget`.
    latest: Mutex<u64>,
    /// Set once another program has used the tape through a node with a data directory.
    journal: OnceLock<Journal>,
    /// Shared by the attempts under way. The next two maps matter only to those.
    open: Mutex<Arc<()>>,
    /// When each call was last forgotten.
    forgotten: Mutex<BTreeMap<ContentId, u64>>,
    /// When the runs of the entries that this process has added began and ended.
    runs: Mutex<BTreeMap<ContentId, Range<u64>>>,
}

/// A nested call that waits for its turn, and so holds up its callers.
struct Wait {
    callers: BTreeSet<ContentId>,
    wanted: ContentId,
}

impl Wait {
    fn closes_circle(&self, mut others: Vec<Arc<Self>>) -> bool {
        let mut awaited = vec![self.wanted];
        while let Some(id) = awaited.pop() {
            if self.callers.contains(&id) {
                return true;
            }
            let holding_up = others.extract_if(.., |other| other.callers.contains(&id));
            awaited.extend(holding_up.map(|other| other.wanted));
        }
        false
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Tape {
    pub(in crate::tools) fn at(path: &Path) -> Arc<Self> {
        static ALL: Mutex<BTreeMap<PathBuf, Arc<Tape>>> = Mutex::new(BTreeMap::new());
        let new = || Arc::new(Self { path: path.to_owned(), ..Self::default() });
        Arc::clone(lock(&ALL).entry(path.to_owned()).or_insert_with(new))
    }

    pub(in crate::tools) fn path(&self) -> &Path {
        &self.path
    }

    /// Waits until no other caller in this process holds the turn for the question `wanted`.
    /// Returns `None` at once if the holder is waiting for one of `callers`, the enclosing calls.
    pub(in crate::tools) async fn turn(
        &self,
        wanted: ContentId,
        callers: BTreeSet<ContentId>,
    ) -> Option<OwnedMutexGuard<()>> {
        let wait = Arc::new(Wait { callers, wanted });
        if !wait.callers.is_empty() {
            let mut waits = lock(&self.waits);
            waits.retain(|wait| wait.strong_count() > 0);
            if wait.closes_circle(waits.iter().filter_map(Weak::upgrade).collect()) {
                return None;
            }
            waits.push(Arc::downgrade(&wait));
        }
        let turn = {
            let mut running = lock(&self.running);
            running.retain(|_, turn| turn.strong_count() > 0);
            let turn = running.get(&wanted).and_then(Weak::upgrade).unwrap_or_default();
            running.insert(wanted, Arc::downgrade(&turn));
            turn
        };
        Some(turn.lock_owned().await)
    }

    /// Whether the tape had no entries when this process first read it.
    pub(in crate::tools) fn was_empty(&self) -> Result<bool, EvalError> {
        let is_empty = self.entries()?.is_empty();
        Ok(*self.was_empty.get_or_init(|| is_empty))
    }

    /// The entries as they are now. A missing file has none.
    pub(in crate::tools) fn entries(&self) -> Result<Entries, EvalError> {
        let mut read = lock(&self.read);
        let hash = file_hash(&self.path);
        if let Some((_, entries)) = read.as_ref().filter(|(known, _)| *known == hash) {
            return Ok(Arc::clone(entries));
        }
        let bytes = fs::read(&self.path);
        // The file may have been replaced since it was hashed.
        let hash = crate::memo::fingerprint::of_bytes(bytes.as_deref());
        let text = match bytes {
            Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
            Err(error) => return Err(self.error("cannot be read", error)),
            Ok(bytes) => String::from_utf8(bytes).map_err(|it| self.error("is not text", it))?,
        };
        let entries: Entries = self.parse(&text)?.into();
        *read = Some((hash, Arc::clone(&entries)));
        Ok(entries)
    }

    fn parse(&self, text: &str) -> Result<Vec<Arc<Entry>>, EvalError> {
        let lines = (1..).zip(text.trim_start_matches('\u{feff}').lines());
        let mut lines = lines.filter(|(_, line)| !line.trim().is_empty());
        if let Some((number, _)) = lines.clone().find(|(_, it)| it.starts_with(['<', '=', '>'])) {
            let hint = "keep the lines of both sides, except those that one side has removed, and \
                        delete the markers";
            return Err(self.error(&format!("has a merge conflict in line {number}"), hint));
        }
        if text.contains(&format!("\"{FORMAT_FIELD}\"")) {
            let is_comment = |line: &str| ["#", "//", "/*"].iter().any(|it| line.starts_with(it));
            if let Some((number, _)) = lines.clone().find(|(_, it)| is_comment(it.trim_start())) {
                let hint = "delete it; a tape has one JSON object in each line, and no comments";
                return Err(self.error(&format!("has a comment in line {number}"), hint));
            }
            if let Some((number, _)) = lines.clone().find(|(_, it)| ["{", "["].contains(&it.trim()))
            {
                let hint = "put each entry back on one line, as `jq -c .` does, and exclude tapes \
                            from your formatter";
                return Err(self.error(&format!("was pretty-printed from line {number}"), hint));
            }
        }
        let format = |line: &str| {
            serde_json::from_str::<serde_json::Value>(line).ok()?.get(FORMAT_FIELD)?.as_u64()
        };
        match lines.next().map(|(_, line)| format(line)) {
            None | Some(Some(FORMAT)) => {}
            Some(Some(other)) => {
                return Err(self.error(&format!("has format {other}"), "it needs a newer evalmesh"));
            }
            Some(None) => return Err(self.error("is some other file", "name a new one")),
        }
        // A merge of two new tapes has the first line twice.
        let header = header();
        let entries = lines.filter(|(_, line)| *line != header).map(|(number, line)| {
            let damaged = |why| self.error(&format!("is damaged in line {number}"), why);
            Entry::parse(line).map(Arc::new).map_err(damaged)
        });
        let mut entries = entries.collect::<Result<_, _>>()?;
        former::remove_duplicates(&mut entries);
        Ok(entries)
    }

    /// Begins an attempt, before the search for the entries that it replaces.
    pub(in crate::tools) fn begin(&self, call: ContentId, is_refresh: bool) -> Attempt {
        let open = lock(&self.open);
        if Arc::strong_count(&open) == 1 {
            lock(&self.forgotten).clear();
            lock(&self.runs).clear();
        }
        let began = self.next_number();
        Attempt {
            call,
            former: None,
            began,
            earlier: BTreeMap::new(),
            unconfirmed: BTreeMap::new(),
            is_refresh,
            may_give_way: false,
            is_resumed: false,
            _open: Arc::clone(&open),
        }
    }

    #[cfg(all(unix, feature = "cli"))]
    pub(in crate::tools) fn keep_journal_in(&self, data_dir: &Path) {
        self.journal.get_or_init(|| Journal { data_dir: data_dir.to_owned() });
    }

    fn note(&self, event: &Event) {
        if let Some(Err(error)) = self.journal.get().map(|it| it.append(&self.path, event)) {
            tracing::warn!(%error, "the order of taped runs will not outlast this node");
        }
    }

    /// Learns what has happened under earlier nodes. That is kept while an attempt is under way.
    pub(in crate::tools) fn read_journal(&self) {
        let events = self.journal.get().map_or_default(|it| it.events(&self.path));
        // Dates from before the clock was set back would keep new runs off the tape.
        let now = self.next_number();
        for event in events {
            match event {
                Event::Added { entry, run } if run.end < now => {
                    let mut runs = lock(&self.runs);
                    if runs.get(&entry).is_none_or(|known| known.end < run.end) {
                        runs.insert(entry, run);
                    }
                }
                Event::Forgotten { call, at } if at < now => self.raise_forgotten(call, at),
                _ => {}
            }
        }
    }

    fn raise_forgotten(&self, call: ContentId, at: u64) {
        lock(&self.forgotten).entry(call).and_modify(|it| *it = at.max(*it)).or_insert(at);
    }

    fn forget_runs_before(&self, call: ContentId, at: u64) {
        self.raise_forgotten(call, at);
        self.note(&Event::Forgotten { call, at });
    }

    /// Follows the clock, so that the numbers of an earlier node are smaller.
    fn next_number(&self) -> u64 {
        let mut latest = lock(&self.latest);
        *latest = unix_micros().max(*latest + 1);
        *latest
    }

    /// Keeps the runs of a call that are under way off the tape.
    pub(in crate::tools) fn forget_runs(&self, call: ContentId) {
        self.forget_runs_before(call, self.next_number());
    }

    /// Removes all that a run might have replaced, and keeps earlier runs off the tape.
    pub(in crate::tools) fn clear_before(&self, attempt: &Attempt) -> Result<(), EvalError> {
        self.forget_runs_before(attempt.call, attempt.began);
        let is_replaced = |it: &Arc<Entry>| match lock(&self.runs).get(&it.id) {
            Some(run) if run.end > attempt.began => {
                it.key == attempt.call && run.start < attempt.began
            }
            _ => attempt.earlier.contains_key(&it.id),
        };
        if !self.entries()?.iter().any(is_replaced) {
            return Ok(());
        }
        self.change(|entries| former::remove(entries, attempt.former, is_replaced))
    }

    /// Adds an entry. Of overlapping runs, the one that has begun later stays. With `has_choice`,
    /// other copies of the tool may have asked other inner tools, so their entries stay too.
    pub(in crate::tools) fn add(
        &self,
        entry: Entry,
        attempt: &Attempt,
        has_choice: bool,
    ) -> Result<Added, EvalError> {
        let mut event = None;
        let added = self.change(|entries| {
            let mut runs = lock(&self.runs);
            let rival_run = |other: &Entry| {
                let run = runs.get(&other.id).filter(|run| run.end > attempt.began)?;
                let is_same_tool = !has_choice
                    || entry.recorded_by.iter().all(|it| other.recorded_by.contains(it))
                    || (other.choice == entry.choice && !entry.choice.has_namesakes());
                let is_rival = is_same_tool && other.key == entry.key && other.may_fit_with(&entry);
                (is_rival || other.has_same_calls(&entry)).then_some(run)
            };
            if lock(&self.forgotten).get(&attempt.call).is_some_and(|at| *at > attempt.began) {
                return Added::Withdrawn;
            }
            if let Some(old) = entries.iter_mut().find(|it| attempt.confirms(it, &entry)) {
                *old = Arc::new(old.confirmed_by(&entry));
                return Added::Confirming(Arc::clone(old));
            }
            if entries.iter().filter_map(|it| rival_run(it)).all(|run| run.start < attempt.began) {
                let equal = entries.iter().find(|old| old.text == entry.text);
                let equal = equal.map(|old| old.confirmed_by(&entry));
                former::remove(entries, attempt.former, |old| {
                    attempt.replaces(old, &entry) || rival_run(old).is_some()
                });
                let run = attempt.began..self.next_number();
                runs.insert(entry.id, run.clone());
                event = Some(Event::Added { entry: entry.id, run });
                entries.push(Arc::new(equal.unwrap_or(entry)));
            } else if attempt.is_resumed && entries.iter().all(|it| it.text != entry.text) {
                return Added::Withdrawn;
            }
            Added::New
        })?;
        if let Some(event) = event {
            self.note(&event);
        }
        Ok(added)
    }

    pub(in crate::tools) fn change<T>(
        &self,
        change: impl FnOnce(&mut Vec<Arc<Entry>>) -> T,
    ) -> Result<T, EvalError> {
        let unwritable = |error| self.error("cannot be written", error);
        // A symbolic link stays one.
        let path = fs::canonicalize(&self.path).unwrap_or_else(|_| self.path.clone());
        let directory = path.parent().unwrap_or(&path);
        fs::create_dir_all(directory).map_err(unwritable)?;
        // The file is replaced, so the lock is on its directory. Not every system allows that.
        let _lock = File::open(directory).and_then(|opened| opened.lock().map(|()| opened));
        let before = self.entries()?;
        let mut entries = before.to_vec();
        let successors = former::count_successors(&entries);
        let changed = change(&mut entries);
        former::remove_duplicates(&mut entries);
        former::remove_orphans(&mut entries, &successors);
        order::arrange(&mut entries, &before);
        let mut text = header() + "\n";
        text.extend(entries.iter().flat_map(|entry| [&entry.text, "\n"]));
        let temporary = path.with_extension(format!("{}.new", std::process::id()));
        let mut read = lock(&self.read);
        let written = File::create(&temporary).and_then(|mut file| {
            copy_access(&path, &file);
            file.write_all(text.as_bytes())?;
            file.sync_all()?;
            fs::rename(&temporary, &path)
        });
        if let Err(error) = written {
            let _ = fs::remove_file(&temporary);
            return Err(unwritable(error));
        }
        *read = Some((crate::memo::fingerprint::of_bytes(Ok(text.as_bytes())), entries.into()));
        Ok(changed)
    }

    fn error(&self, what: &str, why: impl std::fmt::Display) -> EvalError {
        EvalError::Failed(format!("the tape {} {what}: {why}", self.path.display()))
    }
}

/// Gives a new tape the readers of the `old` one. Where its owner or group cannot be kept, the mode
/// would be for other people, so the file stays as any new one. Some file systems refuse all this.
fn copy_access(old: &Path, new: &File) {
    let Ok(before) = fs::metadata(old) else { return };
    #[cfg(unix)]
    {
        use std::os::unix::fs::{MetadataExt, fchown};

        let _ = fchown(new, Some(before.uid()), Some(before.gid()));
        let group_has_rights = before.mode() & 0o070 != 0;
        let is_kept = |now: fs::Metadata| {
            now.uid() == before.uid() && (now.gid() == before.gid() || !group_has_rights)
        };
        if !new.metadata().is_ok_and(is_kept) {
            return;
        }
    }
    let _ = new.set_permissions(before.permissions());
    #[cfg(target_os = "linux")]
    {
        use rustix::fs::{XattrFlags, fsetxattr, getxattr};

        // No attribute is larger.
        let (name, mut list) = (c"system.posix_acl_access", vec![0; 64 * 1024]);
        if let Ok(len) = getxattr(old, name, list.as_mut_slice()) {
            let _ = fsetxattr(new, name, &list[..len], XattrFlags::empty());
        }
    }
}

fn header() -> String {
    format!("{{\"{FORMAT_FIELD}\":{FORMAT}}}")
}
