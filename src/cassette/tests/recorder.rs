//! The recorder thread: nothing is lost, whoever goes away.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::sync_channel;
use std::time::Duration;

use super::hooked::Hooked;
use super::*;
use crate::ledger::{Compactor, FaultyStorage, LedgerError, Op, Storage};

/// How long a test waits for another thread.
const PATIENCE: Duration = Duration::from_secs(10);

fn start(storage: &MemoryStorage, epoch: u8) -> RecorderHandle {
    Recorder::start(open(storage, epoch), None).expect("a thread")
}

#[test]
fn many_callers_share_commits_and_all_of_theirs_is_there() {
    let storage = MemoryStorage::new();
    let (told, heard) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicU64::new(0)));
    let tell = told.clone();
    let on_durable: OnDurable = Box::new(move |durable| {
        assert!(tell.swap(durable, Ordering::SeqCst) < durable, "it only grows");
    });
    let recorder = Recorder::start(open(&storage, 1), Some(on_durable)).expect("a thread");
    std::thread::scope(|scope| {
        for caller in 0..4 {
            let (recorder, heard) = (recorder.clone(), heard.clone());
            scope.spawn(move || {
                for n in caller * 100..caller * 100 + 100 {
                    let class = if n % 2 == 0 { Class::Observed } else { Class::Portable };
                    let (record, bytes) =
                        observed(&identity(), n, class, &Reply::ok(n.to_string()));
                    let (cassette, heard) = (recorder.cassette().clone(), heard.clone());
                    recorder.record(record, bytes, move |result| {
                        let outcome = result.expect("recorded");
                        assert!(outcome.appended && (outcome.durable || n % 2 == 1));
                        assert_eq!(
                            text(&cassette, n),
                            Ok(n.to_string()),
                            "shown before it is acknowledged"
                        );
                        heard.fetch_add(1, Ordering::SeqCst);
                    });
                }
            });
        }
    });
    assert_eq!(recorder.close().expect("closes"), 401);
    assert_eq!((heard.load(Ordering::SeqCst), told.load(Ordering::SeqCst)), (400, 401));
    storage.crash();
    let cassette = open(&storage, 2).cassette();
    assert!((0..400).all(|n| text(&cassette, n) == Ok(n.to_string())));
}

#[test]
fn a_batched_record_becomes_durable_by_itself() {
    let (sender, durable) = sync_channel(10);
    let on_durable: OnDurable = Box::new(move |length| {
        let _ = sender.send(length);
    });
    let recorder =
        Recorder::start(open(&MemoryStorage::new(), 1), Some(on_durable)).expect("a thread");
    let (record, bytes) = portable(1, "batched");
    recorder.record(record, bytes, |result| assert!(result.is_ok()));
    assert_eq!(durable.recv_timeout(PATIENCE), Ok(2));
    assert_eq!(recorder.cassette().ledger().durable(), 2);
}

#[test]
fn no_record_waits_for_the_long_payload_of_another() {
    let disk = MemoryStorage::new();
    let storage = FaultyStorage::new(disk.clone());
    let options = CassetteOptions::default();
    let (writer, _) =
        CassetteWriter::open(Arc::new(storage.clone()), &opening(1), options).expect("opens");
    let recorder = Recorder::start(writer, None).expect("a thread");
    // Only payload files need synced directories.
    storage.slow(Op::SyncDir, Duration::from_millis(300));
    let (sender, order) = sync_channel(2);
    std::thread::scope(|scope| {
        let (other, long) = (recorder.clone(), sender.clone());
        scope.spawn(move || {
            let (record, bytes) = portable(1, &"long".repeat(10_000));
            other.record(record, bytes, move |_| long.send("long").expect("a test"));
        });
        while disk.list("blobs").expect("there").is_empty() {
            std::thread::yield_now();
        }
        let (record, bytes) = portable(2, "short");
        recorder.record(record, bytes, move |_| sender.send("short").expect("a test"));
        assert_eq!(order.recv_timeout(PATIENCE), Ok("short"));
        assert_eq!(order.recv_timeout(PATIENCE), Ok("long"));
    });
}

#[test]
fn deleted_segments_are_reported() {
    let small = OpenParams { segment_bytes: 2000, ..opening(1) };
    let options = CassetteOptions { disk_bytes: Some(10_000), ..CassetteOptions::default() };
    let (mut writer, _) =
        CassetteWriter::open(Arc::new(MemoryStorage::new()), &small, options).expect("opens");
    for n in 0..100 {
        let (record, bytes) = portable(n, "short");
        writer.record(record, bytes).expect("records");
    }
    writer.commit().expect("commits");
    let ledger = writer.cassette().ledger().clone();
    let (sender, entries) = sync_channel(10);
    let on_durable: OnDurable = Box::new(move |_| {
        let _ = sender.send(ledger.durable_entries());
    });
    let recorder = Recorder::start(writer, Some(on_durable)).expect("a thread");
    // The budget is checked when a part of it was recorded.
    for n in 100..110 {
        let (record, bytes) = portable(n, "more");
        recorder.record(record, bytes, |result| assert!(result.is_ok()));
    }
    while entries.recv_timeout(PATIENCE).expect("the deletion is reported").start == 0 {}
    // Or the recorder would wait for room in the channel while it is closed.
    drop(entries);
}

#[test]
fn a_closed_recorder_says_so_and_what_went_before_is_durable() {
    let storage = MemoryStorage::new();
    let recorder = start(&storage, 1);
    let (record, bytes) = portable(1, "kept");
    recorder.record(record.clone(), bytes.clone(), |_| panic!("a caller's bug"));
    let other = recorder.clone();
    assert_eq!(recorder.close().expect("closes"), 2);
    assert!(matches!(other.close(), Err(LedgerError::Closed)));
    let (sender, outcome) = sync_channel(1);
    other.record(record, bytes, move |result| {
        let _ = sender.send(result);
    });
    assert!(matches!(outcome.recv_timeout(PATIENCE), Ok(Err(LedgerError::Closed))));
    storage.crash();
    assert_eq!(text(&open(&storage, 2).cassette(), 1), Ok("kept".to_owned()));
}

#[test]
fn the_last_handle_may_go_away_anywhere_even_inside_a_completion() {
    let storage = MemoryStorage::new();
    let recorder = start(&storage, 1);
    let (sender, done) = sync_channel(1);
    let last = recorder.clone();
    let (go, wait) = sync_channel::<()>(1);
    let (record, bytes) = portable(1, "kept");
    recorder.record(record, bytes, move |result| {
        let _ = wait.recv_timeout(PATIENCE);
        drop(last);
        let _ = sender.send(result.is_ok());
    });
    drop(recorder);
    go.send(()).expect("it waits");
    assert_eq!(done.recv_timeout(PATIENCE), Ok(true));

    let recorder = start(&storage.fork(), 2);
    let (record, bytes) = portable(2, "kept too");
    recorder.record(record, bytes, |_| {});
    let cassette = recorder.cassette().clone();
    drop(recorder);
    assert_eq!(cassette.ledger().durable(), cassette.ledger().length());
    assert_eq!(text(&cassette, 2), Ok("kept too".to_owned()));
}

#[test]
fn a_full_queue_is_a_typed_answer() {
    let recorder = start(&MemoryStorage::new(), 1);
    let answer = Reply::ok("x").answer();
    let (entered, inside) = sync_channel(1);
    let (go, wait) = sync_channel::<()>(1);
    recorder.retract(id(0), answer, 0, move |_| {
        let _ = entered.send(());
        let _ = wait.recv_timeout(PATIENCE);
    });
    inside.recv_timeout(PATIENCE).expect("the thread stands still");
    let busy = Arc::new(AtomicU64::new(0));
    for n in 0..limits::MAX_QUEUED_OPS as u64 + 3 {
        let busy = busy.clone();
        recorder.retract(id(0), answer, n, move |result| match result {
            Ok(_) => {}
            Err(LedgerError::Busy { what, bound }) => {
                assert_eq!((what, bound), ("operations", limits::MAX_QUEUED_OPS as u64));
                busy.fetch_add(1, Ordering::SeqCst);
            }
            Err(other) => panic!("{other}"),
        });
    }
    assert_eq!(busy.load(Ordering::SeqCst), 3);
    go.send(()).expect("it waits");
    assert_eq!(recorder.close().expect("closes"), limits::MAX_QUEUED_OPS as u64 + 2);
}

#[test]
fn a_failed_disk_is_told_to_everybody_and_nothing_acknowledged_is_lost() {
    let disk = MemoryStorage::new();
    let storage = FaultyStorage::new(disk.clone());
    let options = CassetteOptions::default();
    let (writer, _) =
        CassetteWriter::open(Arc::new(storage.clone()), &opening(1), options).expect("opens");
    let recorder = Recorder::start(writer, None).expect("a thread");
    let ask = |n: u64| {
        let (sender, outcome) = sync_channel(1);
        let (record, bytes) = observed(&identity(), n, Class::Observed, &Reply::ok("x"));
        recorder.record(record, bytes, move |result| {
            let _ = sender.send(result);
        });
        outcome.recv_timeout(PATIENCE).expect("an answer")
    };
    assert!(ask(1).expect("records").durable);
    storage.fail(Some(Op::Sync), 0, std::io::ErrorKind::StorageFull);
    assert!(matches!(ask(2), Err(LedgerError::Io { .. })));
    assert!(matches!(ask(3), Err(LedgerError::Poisoned { .. })));
    assert!(matches!(recorder.close(), Err(LedgerError::Poisoned { .. })));
    disk.crash();
    let cassette = open(&disk, 2).cassette();
    assert!(text(&cassette, 1).is_ok() && text(&cassette, 2).is_err());
}

#[test]
fn adopted_replies_are_stored_and_retracted_ones_are_not() {
    let storage = MemoryStorage::new();
    let recorder = start(&storage, 1);
    let theirs = |n: u64| Box::new(foreign(n, Class::Portable, &Reply::ok(format!("theirs {n}"))));
    let (done, retracted) = sync_channel(1);
    recorder.retract(id(3), theirs(3).answer(), 1, move |result| drop(done.send(result)));
    retracted.recv_timeout(PATIENCE).expect("answers").expect("retracts");
    for n in [1, 3, 2, 1] {
        recorder.adopt(theirs(n), true);
    }
    recorder.close().expect("closes");
    for cassette in [recorder.cassette().clone(), open(&storage, 2).cassette()] {
        assert_eq!(text(&cassette, 1).as_deref(), Ok("theirs 1"));
        assert_eq!(text(&cassette, 2).as_deref(), Ok("theirs 2"));
        assert_eq!(text(&cassette, 3), Err(NotHeld::Retracted));
        assert_eq!(cassette.stats().records, 2);
        let proven = cassette.evidence(id(2), u64::MAX, &identity()).expect("reads").expect("held");
        assert!(proven.evidence.verify(&Ed25519).is_ok(), "the producer's evidence is unchanged");
    }
}

#[test]
fn a_slow_disk_holds_up_neither_callers_nor_readers_and_a_caller_that_left_changes_nothing() {
    let disk = MemoryStorage::new();
    let storage = FaultyStorage::new(disk.clone());
    let (writer, _) =
        CassetteWriter::open(Arc::new(storage.clone()), &opening(1), CassetteOptions::default())
            .expect("opens");
    let recorder = Recorder::start(writer, None).expect("a thread");
    let observe = |n: u64| {
        let (record, bytes) = observed(&identity(), n, Class::Observed, &Reply::ok("text"));
        let (done, outcome) = sync_channel(1);
        recorder.record(record, bytes, move |result| drop(done.send(result)));
        outcome
    };
    assert!(observe(1).recv().expect("answers").is_ok());
    storage.slow(Op::Sync, std::time::Duration::from_millis(300));
    let waiting = observe(2);
    drop(observe(3));
    assert_eq!(text(recorder.cassette(), 1).as_deref(), Ok("text"), "reading goes on");
    assert!(waiting.try_recv().is_err(), "all this took less than one sync");
    assert!(waiting.recv().expect("answers").expect("recorded").durable);
    recorder.close().expect("closes");
    disk.crash();
    let cassette = open(&disk, 2).cassette();
    for n in 1..=3 {
        assert_eq!(text(&cassette, n).as_deref(), Ok("text"), "{n}");
    }
}

#[test]
fn a_disk_budget_is_kept_and_nobody_who_records_waits_for_that() {
    const BUDGET: u64 = 400_000;
    let disk: Arc<dyn Storage> = Arc::new(MemoryStorage::new());
    let (evicting, evictions) = sync_channel(100_000);
    let (go, wait) = sync_channel::<()>(0);
    let wait = std::sync::Mutex::new(wait);
    // The first deletion takes until `go` is dropped.
    let hook = Arc::new(move |_: &str| {
        if std::thread::current().name() == Some("disk-budget") {
            let _ = evicting.send(());
            let _ = wait.lock().expect("a lock").recv();
        }
    });
    let storage = Arc::new(Hooked { inner: disk, hook });
    let small = OpenParams { segment_bytes: 20_000, ..opening(1) };
    let options = CassetteOptions { disk_bytes: Some(BUDGET), ..CassetteOptions::default() };
    let (writer, _) = CassetteWriter::open(storage, &small, options).expect("opens");
    let recorder = Recorder::start(writer, None).expect("a thread");
    let compactor = Compactor::new(recorder.cassette().ledger().clone());
    // Files that are written during the first count may count twice: more than this tiny budget.
    compactor.disk_bytes().expect("counts");
    let text = |n: u64| n.to_string().repeat(if n.is_multiple_of(2) { 100 } else { 10_000 });
    std::thread::scope(|scope| {
        for caller in 0..16 {
            let recorder = &recorder;
            scope.spawn(move || {
                for n in caller * 20..caller * 20 + 20 {
                    let (record, bytes) = portable(n, &text(n));
                    let (done, outcome) = sync_channel(1);
                    recorder.record(record, bytes, move |result| drop(done.send(result)));
                    outcome.recv_timeout(PATIENCE).expect("in time").expect("recorded");
                }
            });
        }
    });
    evictions.recv_timeout(PATIENCE).expect("an eviction has begun");
    assert!(compactor.disk_bytes().expect("counts") > 2 * BUDGET);
    drop(go);
    // Polled, because the hook runs before a deleted file is subtracted from the count.
    let is_kept = (0..1000).any(|_| {
        std::thread::sleep(PATIENCE / 1000);
        compactor.disk_bytes().expect("counts") <= BUDGET
    });
    assert!(is_kept, "{:?} bytes are left", compactor.disk_bytes());
    recorder.close().expect("closes");
}
