//! A reverse index from the inputs of answers to their records, for queries such as "which answers
//! were computed from `src/main.rs`?". The module `selection` runs these queries.
//!
//! An *answer* is the cached result of an evaluation, and its *record* says who computed it, when
//! and from what. Records are entries of the ledger, the node's log on disk, numbered by `seq`.
//! The record of a tool (a cached function) or of a command has a *trace*: a list of *roots*, which
//! are the files and other things that the evaluation depended on.
//!
//! The index is in memory only, and is built by a scan of the ledger at the first query.
//!
//! Keys are 64-bit hashes (fingerprints) and can collide, so callers must check the records found.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::id::Digest;
use crate::ledger::{LedgerReader, ReadError};
use crate::record::{Record, Root, RootKind, RouteStep};

use super::limits::MAX_PROVENANCE_KEYS;

/// The path that a root names, if any. That of a nested tool is relative to its own directory, so
/// that an outer answer is selected whenever the inner one is.
pub(super) fn path_of(root: &Root) -> Option<Cow<'_, str>> {
    #[cfg(feature = "node")]
    if let Some(json) = root.name.strip_prefix(Root::ELSEWHERE)
        && root.kind == RootKind::External
    {
        #[derive(serde::Deserialize)]
        struct Inner {
            kind: RootKind,
            name: String,
        }
        let inner: Inner = serde_json::from_str(json).ok()?;
        return is_path(inner.kind).then_some(inner.name.into());
    }
    is_path(root.kind).then_some(Cow::Borrowed(&root.name))
}

fn is_path(kind: RootKind) -> bool {
    use RootKind::{Absent, Content, Directory, LinkText, State, Tree, Type};
    matches!(kind, Content | Absent | Directory | Tree | LinkText | Type | State)
}

/// The key of a path, or of the name of a kind of program.
pub(super) fn text_key(name: &str) -> u64 {
    Digest::of(name.as_bytes()).fingerprint()
}

/// The keys under which a record is indexed:
/// - its kind of program, if it has a trace;
/// - the paths in its trace;
/// - the id of the tool call that it answers, which the trace has as a [`RootKind::Question`];
/// - the ids of the upstream requests, whose answers it used.
pub(super) fn provenance_keys(record: &Record) -> Vec<u64> {
    let kind = record.trace.iter().map(|_| text_key(record.kind.as_str()));
    let roots = record.trace.iter().flat_map(|trace| &trace.roots);
    let roots = roots.filter_map(|root| match root.kind {
        // The field is a full digest; the method shortens it to 64 bits.
        RootKind::Question if RouteStep::of(root).is_none() => Some(root.fingerprint.fingerprint()),
        _ => path_of(root).map(|path| text_key(&path)),
    });
    let upstream = record.upstream.iter().map(|upstream| upstream.request.fingerprint());
    kind.chain(roots).chain(upstream).collect()
}

/// The index, shared by the ledger's writer and all its readers.
pub(super) struct ProvenanceIndex {
    /// Held by the reader that builds the table.
    building: Mutex<()>,
    table: Mutex<Table>,
}

struct Table {
    state: State,
    /// Pairs of key and sequence number.
    entries: BTreeSet<(u64, u64)>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    /// Nobody has needed it yet.
    NotBuilt,
    /// A reader is scanning the ledger.
    Building,
    Complete,
    /// The table would take too much memory. The ledger is read instead.
    TooLarge,
}

impl ProvenanceIndex {
    pub(super) fn new(ledger: &LedgerReader) -> Self {
        // A ledger that was empty at startup needs no scan.
        let state = if ledger.length_at_open() == 0 { State::Complete } else { State::NotBuilt };
        let table = Mutex::new(Table { state, entries: BTreeSet::new() });
        Self { building: Mutex::default(), table }
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Indexes a written entry. Does nothing before the first query, whose scan will find it.
    pub(super) fn add(&self, keys: Vec<u64>, seq: u64) {
        let mut table = self.table();
        if matches!(table.state, State::NotBuilt | State::TooLarge) {
            return;
        }
        table.entries.extend(keys.into_iter().map(|key| (key, seq)));
        if table.entries.len() > MAX_PROVENANCE_KEYS {
            *table = Table { state: State::TooLarge, entries: BTreeSet::new() };
        }
    }

    /// The sequence numbers of the entries with one of `keys`, newest first. If `keys` is `None`,
    /// those of all indexed entries.
    ///
    /// Returns `None` if the index is [`State::TooLarge`]; the caller must then scan the ledger.
    pub(super) fn find(
        &self,
        ledger: &LedgerReader,
        keys: Option<&[u64]>,
    ) -> Result<Option<Vec<u64>>, ReadError> {
        if matches!(self.table().state, State::NotBuilt | State::Building) {
            self.build(ledger)?;
        }
        let table = self.table();
        let with_key = |key: &u64| table.entries.range((*key, 0)..=(*key, u64::MAX));
        let mut found: Vec<u64> = match keys {
            Some(keys) => keys.iter().flat_map(with_key).map(|(_, seq)| *seq).collect(),
            None => table.entries.iter().map(|(_, seq)| *seq).collect(),
        };
        found.sort_unstable();
        found.reverse();
        found.dedup();
        Ok((table.state == State::Complete).then_some(found))
    }

    fn build(&self, ledger: &LedgerReader) -> Result<(), ReadError> {
        let _building = self.building.lock().unwrap_or_else(PoisonError::into_inner);
        if self.table().state != State::NotBuilt {
            return Ok(());
        }
        // From here on `add` takes effect, so entries written during the scan are not missed.
        self.table().state = State::Building;
        let mut result = Ok(());
        for seq in (ledger.log_start()..ledger.length()).rev() {
            match record_at(ledger, seq) {
                Ok(Some(record)) => self.add(provenance_keys(&record), seq),
                Ok(None) => {}
                Err(error) => {
                    result = Err(error);
                    break;
                }
            }
        }
        let mut table = self.table();
        match &result {
            Ok(()) if table.state == State::Building => table.state = State::Complete,
            // The table became `TooLarge` during the scan.
            Ok(()) => {}
            Err(_) => *table = Table { state: State::NotBuilt, entries: BTreeSet::new() },
        }
        result
    }
}

/// The record in an entry. `None` if it has none, or is damaged or deleted.
pub(super) fn record_at(ledger: &LedgerReader, seq: u64) -> Result<Option<Record>, ReadError> {
    match ledger.read(seq) {
        Ok(stored) => Ok(stored.and_then(|stored| stored.entry.into_record())),
        Err(error) if error.is_loss() => Ok(None),
        Err(error) => Err(error),
    }
}
