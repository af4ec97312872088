//! The slots of a node. A slot is a wasm program that is registered under a name. Calls of it are
//! answered like any other request, except that an observer runs for every call. Slots survive a
//! restart of the node.
//!
//! `Slots` holds the programs in memory; this file adds persistence and the methods of `Node`. A
//! `Registration` is what a user submits: name, code, kind and limits. A `Version` is a registered
//! program with its number, which grows each time the slot's program is replaced.
//!
//! Each slot has a file `slots/HEX.slot` in the data directory, where HEX is the digest of its
//! name. The file contains a format byte, the postcard form of `SlotFile`, and the BLAKE3 hash of
//! both. A registration whose file cannot be written is rolled back. A damaged file is left alone,
//! and its slot does not exist.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use super::Node;
use crate::error::EvalError;
use crate::eval::{Answer, Eval, Origin};
use crate::evaluator::slots::{Reconciled, Registration, SlotError, SlotKind, Slots, Version};
use crate::evaluator::wasm::WasmEvaluator;
use crate::evaluator::{CancelOnDrop, Job};
use crate::id::Digest;
use crate::node::status::SlotStatus;
use crate::private_files;
use crate::request::{Name, Request};

/// The first byte of a file: the version of its format.
const SLOT_V2: u8 = 2;
/// The format before, which is only read.
const SLOT_V1: u8 = 1;
/// The file extension. A file that is being written has another one.
const EXTENSION: &str = "slot";

/// The slots and their directory.
pub(super) struct NodeSlots {
    slots: Slots,
    /// `None` for a node without a data directory.
    directory: Option<PathBuf>,
    /// Locked while a slot and its file change, so that they always match.
    change_lock: Mutex<()>,
}

/// What the file of a slot holds.
#[derive(Serialize, Deserialize)]
struct SlotFile {
    registration: Registration,
    /// The slot's version: 1 for its first program, and one more for each replacement.
    number: u64,
}

impl NodeSlots {
    /// Reads the slots in this directory.
    pub(super) fn open(evaluator: WasmEvaluator, directory: Option<PathBuf>) -> Self {
        let slots = Slots::new(evaluator);
        for entry in directory
            .iter()
            .filter_map(|directory| fs::read_dir(directory).ok())
            .flatten()
            .flatten()
        {
            let path = entry.path();
            if path.extension().is_none_or(|extension| extension != EXTENSION) {
                continue;
            }
            let restored = fs::read(&path).and_then(|bytes| decode(&bytes)).and_then(|stored| {
                slots.restore(&stored.registration, stored.number).map_err(io::Error::other)
            });
            if let Err(error) = restored {
                tracing::warn!(file = %path.display(), %error, "this slot cannot be read");
            }
        }
        Self { slots, directory, change_lock: Mutex::new(()) }
    }

    /// Registers a program; see [`Slots::register`].
    pub(super) fn register(&self, wanted: &Registration) -> Result<Arc<Version>, SlotError> {
        let _guard = self.change_lock.lock().unwrap_or_else(PoisonError::into_inner);
        let before = self.slots.find(&wanted.name);
        let version = self.slots.register(wanted)?;
        // The same program was registered before.
        if before.as_ref().is_some_and(|before| before.number == version.number) {
            return Ok(version);
        }
        if let Err(error) = self.write_file(&version) {
            // Restore the previous program.
            match before {
                Some(before) => drop(self.slots.restore(&before.registration(), before.number)),
                None => drop(self.slots.evict(&wanted.name)),
            }
            return Err(SlotError::NotKept { slot: wanted.name.clone(), why: error.to_string() });
        }
        Ok(version)
    }

    /// Removes a slot. `false` if there was none.
    pub(super) fn evict(&self, name: &Name) -> Result<bool, SlotError> {
        let _guard = self.change_lock.lock().unwrap_or_else(PoisonError::into_inner);
        self.remove_file(name)
            .map_err(|error| SlotError::NotKept { slot: name.clone(), why: error.to_string() })?;
        let version = self.slots.find(name);
        self.slots.evict(name);
        Ok(version.inspect(|version| log_removal(version)).is_some())
    }

    /// Registers these programs and removes all other slots; see [`Slots::reconcile`].
    fn reconcile(&self, wanted: &[Registration]) -> Result<Reconciled, SlotError> {
        let _guard = self.change_lock.lock().unwrap_or_else(PoisonError::into_inner);
        let before = self.slots.list();
        let changes = self.slots.reconcile(wanted)?;
        // Removals come last, so a crash in between loses no slot that is wanted.
        let touched = || changes.added.iter().chain(&changes.replaced).chain(&changes.evicted);
        let saved = touched().try_for_each(|name| {
            let not_kept = |why| SlotError::NotKept { slot: name.clone(), why };
            self.save(name).map_err(|error| not_kept(error.to_string()))
        });
        if let Err(error) = saved {
            for name in &changes.added {
                self.slots.evict(name);
            }
            for version in &before {
                drop(self.slots.restore(&version.registration(), version.number));
            }
            touched().for_each(|name| drop(self.save(name)));
            return Err(error);
        }
        let removed = before.iter().filter(|version| changes.evicted.contains(&version.name));
        removed.for_each(|version| log_removal(version));
        Ok(changes)
    }

    pub(super) fn list(&self) -> Vec<Arc<Version>> {
        self.slots.list()
    }

    /// The current program of a slot. Fails if there is none, or if its kind (its function
    /// signature) is not `wanted`.
    fn get(&self, name: &Name, wanted: Option<SlotKind>) -> Result<Arc<Version>, SlotError> {
        match (wanted, self.slots.find(name)) {
            (None, Some(version)) => Ok(version),
            // If `wanted` is `None` here, the slot is missing. `Command` only fills in the error.
            (wanted, _) => self.slots.get(name, wanted.unwrap_or(SlotKind::Command)),
        }
    }

    /// Makes the file of a slot match what is in memory.
    fn save(&self, name: &Name) -> io::Result<()> {
        match self.slots.find(name) {
            Some(version) => self.write_file(&version),
            None => self.remove_file(name),
        }
    }

    fn remove_file(&self, name: &Name) -> io::Result<()> {
        let Some(directory) = &self.directory else { return Ok(()) };
        match fs::remove_file(slot_file(directory, name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }

    fn write_file(&self, version: &Version) -> io::Result<()> {
        let Some(directory) = &self.directory else { return Ok(()) };
        private_files::create_dir_all(directory)?;
        let stored = SlotFile { registration: version.registration(), number: version.number };
        let mut bytes = postcard::to_vec(&(SLOT_V2, stored)).map_err(io::Error::other)?;
        let hash = Digest::of(&bytes);
        bytes.extend(hash.as_bytes());
        private_files::replace_durably(&slot_file(directory, &version.name), &bytes)
    }
}

fn log_removal(version: &Version) {
    let Version { name, number, digest, .. } = version;
    tracing::info!(slot = %name, version = number, program = %digest, "slot removed");
}

fn slot_file(directory: &Path, name: &Name) -> PathBuf {
    directory.join(format!("{}.{EXTENSION}", Digest::of(name.as_str().as_bytes())))
}

fn decode(bytes: &[u8]) -> io::Result<SlotFile> {
    let bad = |what: &str| io::Error::new(io::ErrorKind::InvalidData, what.to_owned());
    let (body, hash) = bytes.split_last_chunk::<32>().ok_or_else(|| bad("too short"))?;
    if Digest::of(body).as_bytes() != hash {
        return Err(bad("damaged"));
    }
    let file = match body.split_first() {
        Some((&SLOT_V2, stored)) => postcard::from_bytes(stored).ok(),
        Some((&SLOT_V1, stored)) => decode_v1(stored),
        _ => return Err(bad("of another version")),
    };
    file.ok_or_else(|| bad("malformed"))
}

/// Format 1 has a fuel limit before the other limits. Wasm programs have no fuel, so it is dropped.
fn decode_v1(stored: &[u8]) -> Option<SlotFile> {
    let ((name, kind, code), rest) = postcard::take_from_bytes(stored).ok()?;
    let (_fuel, rest) = postcard::take_from_bytes::<Option<u64>>(rest).ok()?;
    let (limits, probe, number) = postcard::from_bytes(rest).ok()?;
    Some(SlotFile { registration: Registration { name, kind, code, limits, probe }, number })
}

impl From<&Version> for SlotStatus {
    fn from(version: &Version) -> Self {
        let Version { name, kind, number, digest, limits, .. } = version;
        let bytes = version.len();
        Self {
            name: name.clone(),
            kind: *kind,
            number: *number,
            digest: *digest,
            bytes,
            limits: limits.clone(),
        }
    }
}

impl Node {
    /// Registers a program under a name, or replaces the one with that name. Compiles the program,
    /// which may take seconds. See [`Slots::register`].
    pub fn register_slot(&self, wanted: &Registration) -> Result<Arc<Version>, SlotError> {
        self.inner.slots.register(wanted)
    }

    /// Removes a slot. `false` if there was none.
    pub fn evict_slot(&self, name: &Name) -> Result<bool, SlotError> {
        self.inner.slots.evict(name)
    }

    /// Registers all of these programs and removes every other slot. If one of them is refused,
    /// nothing changes. Compiles the programs, which may take seconds.
    pub fn reconcile_slots(&self, wanted: &[Registration]) -> Result<Reconciled, SlotError> {
        self.inner.slots.reconcile(wanted)
    }

    /// The slots of this node, by name.
    #[must_use]
    pub fn slots(&self) -> Vec<SlotStatus> {
        self.inner.slots.list().iter().map(|version| version.as_ref().into()).collect()
    }

    /// Calls the program in a slot. `args` are for slots that hold a WASI command. Fails if `kind`
    /// is given and the slot is of another kind. The call is answered like any other request: from
    /// the cache, by a peer, or by running the program. Only an observer always runs, on this
    /// node, and is not recorded.
    pub async fn call_slot(
        &self,
        name: &Name,
        kind: Option<SlotKind>,
        args: Vec<String>,
        input: Option<bytes::Bytes>,
    ) -> Result<Answer, SlotError> {
        let version = self.inner.slots.get(name, kind)?;
        let call_failed =
            |source: EvalError| SlotError::Call { slot: name.clone(), kind: version.kind, source };
        let request = version.request(args, input);
        let answer = match version.kind {
            SlotKind::Observe => self.run_uncached(request).await,
            _ => self.eval(request).await,
        };
        match &answer {
            Ok(Answer { origin, reply, .. }) => tracing::debug!(
                slot = %name, version = version.number, %origin, status = ?reply.status,
                "slot called"
            ),
            Err(error) => {
                tracing::debug!(slot = %name, version = version.number, %error, "slot called");
            }
        }
        answer.map_err(call_failed)
    }

    /// Runs a wasm program without a look-up, and without joining an equal call that is running.
    async fn run_uncached(&self, request: Request) -> Result<Answer, EvalError> {
        // Builds the id, which hashes the program and its input.
        let job = self.run_blocking(move || Job::inline(request)).await?;
        let (id, _cancel) = (job.id, CancelOnDrop(job.cancel.clone()));
        let (done, outcome) = oneshot::channel();
        self.inner.evaluators.start_job(job, Box::new(move |result| drop(done.send(result))));
        let reply = outcome.await.map_err(|_| EvalError::Closed)??.reply;
        Ok(Answer { id, reply, origin: Origin::Computed, recorded: false })
    }
}

#[cfg(test)]
mod tests {
    use super::super::blocking::block_on;
    use super::*;

    fn registration(slot: &str, result: u32) -> Registration {
        let text = format!(
            r#"(module (memory (export "memory") 1)
              (func (export "alloc") (param i32) (result i32) (i32.const 64))
              (func (export "run") (param i32 i32) (result i64) (i64.const {result})))"#
        );
        let code = wat::parse_str(text).unwrap().into();
        let (kind, limits) = (SlotKind::Shape, crate::evaluator::slots::SlotLimits::default());
        Registration { name: slot.parse().unwrap(), kind, code, limits, probe: None }
    }

    fn call(node: &Node, slot: &str, kind: Option<SlotKind>) -> Result<Answer, SlotError> {
        let name = slot.parse().unwrap();
        let future = node.call_slot(&name, kind, Vec::new(), Some(b"x".as_slice().into()));
        block_on(future)
    }

    #[test]
    fn slots_outlive_the_node_and_calls_are_remembered() {
        let directory = tempfile::tempdir().unwrap();
        let start = || Node::builder().data_dir(directory.path()).start().unwrap();
        let node = start();
        assert_eq!(node.register_slot(&registration("a/b", 1)).unwrap().number, 1);
        assert_eq!(node.register_slot(&registration("a/b", 2)).unwrap().number, 2);
        assert_eq!(node.register_slot(&registration("a/b", 2)).unwrap().number, 2);
        node.register_slot(&registration("gone", 1)).unwrap();
        assert_eq!(call(&node, "a/b", None).unwrap().origin, Origin::Computed);
        assert_eq!(call(&node, "a/b", Some(SlotKind::Shape)).unwrap().origin, Origin::Ram);
        assert_eq!(
            (node.evict_slot(&"gone".parse().unwrap()), node.evict_slot(&"gone".parse().unwrap())),
            (Ok(true), Ok(false))
        );
        node.shutdown();
        let node = start();
        let [slot] = &node.slots()[..] else { panic!("one slot") };
        assert_eq!((slot.name.as_str(), slot.number, slot.kind), ("a/b", 2, SlotKind::Shape));
        assert_eq!(call(&node, "a/b", None).unwrap().origin, Origin::Disk);
        assert!(matches!(
            call(&node, "a/b", Some(SlotKind::Filter)),
            Err(SlotError::OtherKind { .. })
        ));
        assert!(matches!(call(&node, "gone", None), Err(SlotError::Missing { .. })));
        node.shutdown();
        let file = slot_file(&directory.path().join("slots"), &"a/b".parse().unwrap());
        let mut bytes = fs::read(&file).unwrap();
        bytes[20] ^= 1;
        fs::write(&file, bytes).unwrap();
        let node = start();
        assert!(
            node.slots().is_empty() && file.exists(),
            "a damaged file is no slot, and is left alone"
        );
        node.shutdown();
    }

    #[test]
    fn a_reconciliation_that_cannot_be_saved_changes_nothing() {
        let directory = tempfile::tempdir().unwrap();
        let start = || Node::builder().data_dir(directory.path()).start().unwrap();
        let node = start();
        node.reconcile_slots(&[registration("a", 1), registration("b", 1)]).unwrap();
        let before = node.slots();
        // `a` is replaced and `c` is added before `b` turns out not to be removable.
        let file = slot_file(&directory.path().join("slots"), &"b".parse().unwrap());
        let saved = directory.path().join("b");
        fs::rename(&file, &saved).unwrap();
        fs::create_dir(&file).unwrap();
        let refused = node.reconcile_slots(&[registration("a", 2), registration("c", 1)]);
        assert!(matches!(refused, Err(SlotError::NotKept { .. })), "{refused:?}");
        assert_eq!(node.slots(), before);
        node.shutdown();
        fs::remove_dir(&file).unwrap();
        fs::rename(&saved, &file).unwrap();
        assert_eq!(start().slots(), before);
    }

    #[test]
    fn what_cannot_be_kept_is_not_registered() {
        let directory = tempfile::tempdir().unwrap();
        let node = Node::builder().data_dir(directory.path()).start().unwrap();
        fs::write(directory.path().join("slots"), "in the way").unwrap();
        assert!(matches!(
            node.register_slot(&registration("a", 1)),
            Err(SlotError::NotKept { .. })
        ));
        assert!(node.slots().is_empty());
        node.shutdown();
    }
}
