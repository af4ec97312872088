//! The writer never waits for a reader whose disk access hangs.

use std::io;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

use super::*;
use crate::ledger::{Storage, StorageFile, StoredEntry};

const PATIENCE: Duration = Duration::from_secs(20);

/// A disk on which a read can hang.
#[derive(Debug)]
struct Disk {
    storage: MemoryStorage,
    reads: Arc<Reads>,
}

#[derive(Debug)]
struct Reads {
    /// Whether the next read hangs.
    hang: AtomicBool,
    hanging: SyncSender<()>,
    go_on: Mutex<Receiver<()>>,
}

struct File {
    file: Arc<dyn StorageFile>,
    reads: Arc<Reads>,
}

impl Disk {
    fn file(&self, file: io::Result<Arc<dyn StorageFile>>) -> io::Result<Arc<dyn StorageFile>> {
        Ok(Arc::new(File { file: file?, reads: self.reads.clone() }))
    }
}

impl Storage for Disk {
    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        self.storage.list(dir)
    }

    fn create_new(&self, path: &str) -> io::Result<Arc<dyn StorageFile>> {
        self.file(self.storage.create_new(path))
    }

    fn open(&self, path: &str) -> io::Result<Arc<dyn StorageFile>> {
        self.file(self.storage.open(path))
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        self.storage.remove(path)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.storage.rename(from, to)
    }

    fn create_dir(&self, path: &str) -> io::Result<()> {
        self.storage.create_dir(path)
    }

    fn sync_dir(&self, path: &str) -> io::Result<()> {
        self.storage.sync_dir(path)
    }
}

impl StorageFile for File {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        if self.reads.hang.swap(false, Ordering::SeqCst) {
            self.reads.hanging.send(()).expect("the test waits");
            self.reads.go_on.lock().expect("a lock").recv().expect("the test goes on");
        }
        self.file.read_at(buffer, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.file.write_at(bytes, offset)
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync()
    }
}

/// Reads something that is not in memory. The entry is one that was read before.
type Read = fn(&Cassette, &StoredEntry);

#[test]
fn a_record_is_written_while_a_read_hangs() {
    let storage = MemoryStorage::new();
    let mut writer = open(&storage, 1);
    for n in 0..600 {
        let (record, bytes) = portable(n, "text");
        writer.record(record, bytes).expect("records");
    }
    writer.close().expect("closes");
    let reading: [(&str, Read); 4] = [
        ("a look-up", |cassette, _| assert_eq!(text(cassette, 5).as_deref(), Ok("text"))),
        ("a payload", |cassette, _| {
            let found = cassette.blob(crate::id::Digest::of(b"text")).expect("reads");
            assert_eq!(found.as_deref(), Some(&b"text"[..]));
        }),
        ("the announcement log", |cassette, _| {
            assert_eq!(cassette.ledger().batch(0, 1000).expect("entries").items.len(), 601);
        }),
        ("a proof", |cassette, stored| {
            let evidence = cassette.ledger().evidence_of(stored, &identity()).expect("provable");
            assert!(evidence.expect("durable").verify(&Ed25519).is_ok());
        }),
    ];
    for (what, read) in reading {
        let (hanging, is_hanging) = sync_channel(1);
        let (go_on, may_go_on) = sync_channel(1);
        let reads = Reads { hang: false.into(), hanging, go_on: Mutex::new(may_go_on) };
        let disk = Disk { storage: storage.fork(), reads: Arc::new(reads) };
        let reads = disk.reads.clone();
        let (mut writer, _) =
            CassetteWriter::open(Arc::new(disk), &opening(2), CassetteOptions::default())
                .expect("opens");
        let cassette = writer.cassette();
        let stored = cassette.ledger().read(5).expect("reads").expect("there");
        std::thread::scope(|scope| {
            reads.hang.store(true, Ordering::SeqCst);
            scope.spawn(|| read(&cassette, &stored));
            is_hanging.recv_timeout(PATIENCE).expect("it reads the disk");
            let (committed, is_committed) = sync_channel(1);
            scope.spawn(move || {
                let (record, bytes) = portable(5, "text");
                writer.record(record, bytes).expect("records");
                committed.send(writer.commit().is_ok()).expect("the test waits");
            });
            let outcome = is_committed.recv_timeout(PATIENCE);
            go_on.send(()).expect("the reader waits");
            assert_eq!(outcome, Ok(true), "{what}");
        });
    }
}
