//! Disks that fail: the writer stops, says so, and nothing that was acknowledged is lost.

use std::io;

use super::*;

fn faulty() -> (MemoryStorage, FaultyStorage, Ledger) {
    let disk = MemoryStorage::new();
    let storage = FaultyStorage::new(disk.clone());
    let (ledger, _) = Ledger::open(Arc::new(storage.clone()), &opening(1)).expect("opens");
    (disk, storage, ledger)
}

#[test]
fn a_failed_sync_poisons_until_reopened() {
    let (disk, storage, mut ledger) = faulty();
    append(&mut ledger, 1, 3);
    assert_eq!(ledger.commit().expect("commits"), 2);
    append(&mut ledger, 2, 3);
    storage.fail(Some(Op::Sync), 0, io::ErrorKind::Other);
    assert!(matches!(ledger.commit(), Err(LedgerError::Io { .. })));
    assert_eq!(ledger.reader().durable(), 2);
    let (record, blobs) = record(3, 3);
    for _ in 0..3 {
        assert!(matches!(
            ledger.append(&Entry::Observed(record.clone()), &blobs, true),
            Err(LedgerError::Poisoned { .. })
        ));
        assert!(matches!(ledger.flush(), Err(LedgerError::Poisoned { .. })));
        assert!(matches!(ledger.commit(), Err(LedgerError::Poisoned { .. })));
    }
    assert!(is_record(&ledger.reader(), 1, 1, 3), "reading goes on");
    assert!(ledger.reader().evidence(1, &identity()).expect("reads").is_some());
    drop(ledger);
    disk.crash();
    let (mut ledger, recovery) = open(&disk, 2);
    assert_eq!(recovery.entries, 2);
    append(&mut ledger, 3, 3);
    ledger.commit().expect("commits");
    assert!(is_record(&ledger.reader(), 1, 1, 3) && is_record(&ledger.reader(), 3, 3, 3));
}

#[test]
fn what_a_failed_sync_left_in_memory_is_written_again_by_the_next_opening() {
    let (disk, storage, mut ledger) = faulty();
    append(&mut ledger, 1, 3);
    storage.fail(Some(Op::Sync), 0, io::ErrorKind::Other);
    ledger.commit().expect_err("the sync fails");
    drop(ledger);
    // The process restarts, but not the machine: reads still see the record.
    let (ledger, _) = open(&disk, 2);
    let durable = ledger.reader().durable();
    assert!(durable == 3 && is_record(&ledger.reader(), 1, 1, 3));
    drop(ledger);
    disk.crash();
    let (ledger, recovery) = open(&disk, 3);
    assert!(recovery.is_clean() && recovery.entries == durable, "{recovery:?}");
    assert!(is_record(&ledger.reader(), 1, 1, 3));
}

#[test]
fn a_full_disk_costs_only_what_was_not_written_and_ends_when_there_is_space() {
    for torn in [0, 1, 7, 8, 31, 33, 100, 200, 300, 400] {
        let (disk, storage, mut ledger) = faulty();
        append(&mut ledger, 1, 3);
        ledger.commit().expect("commits");
        storage.fill(0, torn);
        for _ in 0..3 {
            append_all(&mut ledger, 2..5, 3);
            let full = ledger.commit().expect_err("full");
            assert!(
                matches!(&full, LedgerError::Io { source, .. }
                    if source.kind() == io::ErrorKind::StorageFull),
                "{full}"
            );
            assert!(full.hint().is_some());
            assert!(ledger.reader().check_writable().is_err());
        }
        storage.heal();
        ledger.reader().check_writable().expect("there is space again");
        assert_eq!(append(&mut ledger, 9, 3), 2, "no sequence number is left out");
        let durable = ledger.commit().expect("commits");
        drop(ledger);
        disk.crash();
        let (ledger, recovery) = open(&disk, 2);
        assert!(recovery.is_clean() && recovery.entries == durable, "{torn}: {recovery:?}");
        assert!(is_record(&ledger.reader(), 1, 1, 3) && is_record(&ledger.reader(), 2, 9, 3));
    }
}

#[test]
fn a_payload_that_cannot_be_written_costs_only_its_own_record() {
    for (op, kind) in [
        (Op::Name, io::ErrorKind::Other),
        (Op::Write, io::ErrorKind::StorageFull),
        (Op::Sync, io::ErrorKind::Other),
        (Op::SyncDir, io::ErrorKind::Other),
    ] {
        let (disk, storage, mut ledger) = faulty();
        append(&mut ledger, 1, 3);
        let (entry, blobs) = record(2, 100_000);
        let mut failed = 0;
        for after in 0.. {
            storage.fail(Some(op), after, kind);
            if ledger.append(&Entry::Observed(entry.clone()), &blobs, true).is_ok() {
                break;
            }
            failed += 1;
            let left = disk.list("blobs").expect("there");
            assert!(!left.iter().any(|name| name.starts_with("tmp-")), "{op:?} {after}: {left:?}");
        }
        assert!(failed > 0, "{op:?} never fails");
        storage.heal();
        ledger.commit().expect("commits");
        assert!(is_record(&ledger.reader(), 1, 1, 3) && is_record(&ledger.reader(), 2, 2, 100_000));
    }
}

#[test]
fn a_segment_that_cannot_be_created_is_created_later() {
    for op in [Op::Name, Op::Write, Op::SyncDir] {
        for after in 0..3 {
            let disk = MemoryStorage::new();
            let storage = FaultyStorage::new(disk.clone());
            let small = OpenParams { segment_bytes: 700, ..opening(1) };
            let (mut ledger, _) = Ledger::open(Arc::new(storage.clone()), &small).expect("opens");
            let mut written = Vec::new();
            for n in 0..20 {
                if n == 10 {
                    storage.fail(Some(op), after, io::ErrorKind::Other);
                }
                let seq = append(&mut ledger, n, 100);
                if ledger.commit().is_ok() {
                    written.push((seq, n));
                }
            }
            assert!(written.len() >= 19, "{op:?} {after}: {written:?}");
            drop(ledger);
            disk.crash();
            let (ledger, recovery) = open(&disk, 2);
            assert!(recovery.is_clean(), "{op:?} {after}: {recovery:?}");
            assert!(written.iter().all(|(seq, n)| is_record(&ledger.reader(), *seq, *n, 100)));
        }
    }
}

#[test]
fn whatever_operation_fails_nothing_acknowledged_is_lost() {
    for after in 0.. {
        let disk = MemoryStorage::new();
        let storage = FaultyStorage::new(disk.clone());
        storage.fail(None, after, io::ErrorKind::Other);
        let small = OpenParams { segment_bytes: 700, ..opening(1) };
        let mut acknowledged = Vec::new();
        if let Ok((mut ledger, _)) = Ledger::open(Arc::new(storage.clone()), &small) {
            for n in 0..8 {
                let len = if n == 4 { 20_000 } else { 10 };
                let (record, blobs) = record(n, len);
                let appended = ledger.append(&Entry::Observed(record), &blobs, true);
                if let Ok(seq) = appended.and_then(|seq| ledger.commit().map(|_| seq)) {
                    acknowledged.push((seq, n, len));
                }
            }
        }
        let is_left = (0..=after).any(|_| storage.list("").is_err());
        storage.heal();
        disk.crash();
        let (ledger, recovery) = open(&disk, 2);
        assert_eq!(recovery.damaged, 0, "operation {after}: {recovery:?}");
        for (seq, n, len) in acknowledged {
            assert!(is_record(&ledger.reader(), seq, n, len), "operation {after}, record {n}");
        }
        if is_left {
            assert!(after > 20, "the fault was beyond the last operation");
            break;
        }
    }
}

#[test]
fn a_disk_that_does_not_answer_is_not_a_loss() {
    let (_, storage, mut ledger) = faulty();
    append(&mut ledger, 1, 3);
    ledger.commit().expect("commits");
    storage.fail(Some(Op::Read), 0, io::ErrorKind::TimedOut);
    let error = ledger.reader().read(1).expect_err("the disk fails");
    assert!(matches!(error, ReadError::Io { .. }) && !error.is_loss());
    assert!(is_record(&ledger.reader(), 1, 1, 3), "once it answers, all is well");
}

#[test]
fn what_cannot_be_served_or_read_again_is_not_taken() {
    let (_, _, mut ledger) = faulty();
    let (record, blobs) = record(1, 3);
    let before = ledger.next_seq();
    let entry = Entry::Observed(record.clone());
    assert!(matches!(ledger.append(&entry, &[], true), Err(LedgerError::Payload { position: 0 })));
    let other = [Blob::new(Bytes::from_static(b"other"))];
    assert!(matches!(
        ledger.append(&entry, &other, true),
        Err(LedgerError::Payload { position: 0 })
    ));
    let file = |path: &str| crate::record::FileRef {
        path: path.parse().expect("a path"),
        executable: false,
        data: blobs[0].blob_ref(),
    };
    let disordered = Record { files: vec![file("b"), file("a")], ..record.clone() };
    assert!(matches!(
        ledger.append(&Entry::Observed(disordered), &blobs, true),
        Err(LedgerError::Files)
    ));
    let huge = Record { host: "x".repeat(2 * 1024 * 1024).into(), ..record.clone() };
    assert!(matches!(
        ledger.append(&Entry::Observed(huge), &blobs, true),
        Err(LedgerError::TooLarge { .. })
    ));
    let epoch = Entry::Epoch {
        epoch: EpochId::from_bytes([3; 16]),
        start: 1,
        parent: None,
        node: record.producer,
        opened_at: 0,
    };
    assert!(matches!(ledger.append(&epoch, &[], false), Err(LedgerError::EpochEntry)));
    assert_eq!(ledger.next_seq(), before);
    ledger.append(&entry, &blobs, true).expect("a refusal is no poison");
    ledger.commit().expect("commits");
}

#[test]
fn a_bit_that_is_wrong_once_is_noticed_once() {
    let (_, storage, mut ledger) = faulty();
    append(&mut ledger, 1, 500);
    append(&mut ledger, 2, 40_000);
    ledger.commit().expect("commits");
    let reader = ledger.reader();
    for bit in (0..8 * 700).step_by(13) {
        storage.flip(0, bit);
        let served = is_record(&reader, 1, 1, 500);
        let padding =
            bit / 8 >= usize::try_from(place(&ledger, 2) - place(&ledger, 1)).expect("small") - 8;
        assert!(!served || padding, "bit {bit} was wrong and served");
        storage.heal();
        assert!(is_record(&reader, 1, 1, 500), "bit {bit}: the next read is whole");
    }
    let blob = record(2, 40_000).1[0].blob_ref();
    storage.flip(0, 8 * 12_345);
    assert!(matches!(reader.payload(2, blob), Err(ReadError::PayloadDamaged { .. })));
    assert!(reader.payload(2, blob).is_ok());
}

#[test]
fn a_clock_that_jumps_changes_nothing() {
    let storage = MemoryStorage::new();
    for (epoch, now) in [(1, 5_000_000), (2, 10), (3, u64::MAX), (4, 0)] {
        let opening = OpenParams { now, ..opening(epoch) };
        let (mut ledger, recovery) =
            Ledger::open(Arc::new(storage.clone()), &opening).expect("opens");
        assert!(recovery.is_clean());
        append(&mut ledger, u64::from(epoch), 3);
        let (record, _) = record(u64::from(epoch), 3);
        let at = now.wrapping_sub(1);
        ledger
            .append(
                &Entry::Retracted { request: record.request, answer: record.answer(), at },
                &[],
                false,
            )
            .expect("appends");
        ledger.commit().expect("commits");
        let reader = ledger.reader();
        let seqs: Vec<u64> = (0..reader.length())
            .map(|seq| reader.read(seq).expect("reads").expect("there").seq)
            .collect();
        assert_eq!(
            seqs,
            (0..3 * u64::from(epoch)).collect::<Vec<_>>(),
            "order is that of appending"
        );
        assert!(reader.evidence(seqs[seqs.len() - 2], &identity()).expect("reads").is_some());
    }
}

#[test]
fn repairs_are_reported_by_the_first_opening_that_succeeds() {
    let damaged = MemoryStorage::new();
    let (mut ledger, _) = open(&damaged, 1);
    append_all(&mut ledger, 0..3, 5);
    ledger.commit().expect("commits");
    let last = place(&ledger, 3);
    drop(ledger);
    // A damaged last record looks like a torn tail, and is cut off.
    let file = damaged.open(&segment(0)).expect("there");
    file.write_at(&[0xff; 8], last + 16).expect("writes");
    damaged.create_new("segments/stray").expect("new");
    for op in [Op::Read, Op::Write, Op::Sync, Op::Name, Op::SyncDir] {
        let mut failed = 0;
        for after in 0..40 {
            let storage = FaultyStorage::new(damaged.fork());
            storage.fail(Some(op), after, io::ErrorKind::Other);
            let first = Ledger::open(Arc::new(storage.clone()), &opening(2));
            storage.heal();
            let open = |epoch| Ledger::open(Arc::new(storage.clone()), &opening(epoch));
            let recovery = if let Ok((_, recovery)) = first {
                recovery
            } else {
                failed += 1;
                let (_, recovery) = open(3).expect("opens");
                assert!(open(4).expect("opens").1.is_clean(), "{op:?} {after}: reported twice");
                recovery
            };
            let reported = (recovery.cut.is_some(), recovery.damaged);
            assert_eq!(reported, (true, 1), "{op:?} {after}: {recovery:?}");
        }
        assert!(failed > 0, "{op:?} never fails an opening");
    }
}

#[test]
fn repairs_that_cannot_be_read_any_more_are_reported_as_such() {
    let disk = MemoryStorage::new();
    drop(open(&disk, 1));
    disk.create_new("repairs").expect("new").write_at(b"not a list of repairs", 0).expect("writes");
    let storage = FaultyStorage::new(disk.clone());
    for after in 0..2 {
        storage.fail(Some(Op::Sync), after, io::ErrorKind::Other);
        Ledger::open(Arc::new(storage.clone()), &opening(2)).expect_err("the disk fails");
    }
    let (_, recovery) = open(&disk, 3);
    assert!(recovery.damages.iter().any(|damage| damage.cause == Cause::Repairs), "{recovery:?}");
    assert!(open(&disk, 4).1.is_clean(), "reported twice");
}
