//! When changes become visible, what survives a crash, and what is refused.

use super::*;
use crate::ledger::{FaultyStorage, LedgerError, Op};

#[test]
fn a_record_is_visible_once_it_is_as_durable_as_demanded() {
    let storage = MemoryStorage::new();
    let mut writer = open(&storage, 1);
    let cassette = writer.cassette();
    let (batched, bytes) = portable(1, "batched");
    let batched = writer.record(batched, bytes).expect("records");
    let (durable, bytes) = observed(&identity(), 2, Class::Observed, &Reply::ok("durable"));
    let durable = writer.record(durable, bytes).expect("records");
    assert_eq!(durable.durability, Durability::Durable);
    assert_eq!(batched.durability, Durability::Batched(limits::BATCHED_SYNC_DELAY));
    assert_eq!(
        (text(&cassette, 1), text(&cassette, 2)),
        (Err(NotHeld::NeverSeen), Err(NotHeld::NeverSeen))
    );
    assert!(!writer.is_complete(&batched) && !writer.is_complete(&durable));

    writer.flush().expect("writes");
    assert!(writer.is_complete(&batched) && !writer.is_complete(&durable));
    assert_eq!(
        (text(&cassette, 1), text(&cassette, 2)),
        (Ok("batched".to_owned()), Err(NotHeld::NeverSeen))
    );
    assert!(!writer.recorded(&batched).durable);
    let crashed = open(&storage.after_crash(0), 2).cassette();
    assert_eq!(text(&crashed, 1), Err(NotHeld::NeverSeen), "written is not durable");

    assert_eq!(writer.commit().expect("commits"), writer.durable());
    assert!(writer.is_complete(&durable) && writer.recorded(&batched).durable);
    assert_eq!(text(&cassette, 2), Ok("durable".to_owned()));
    let crashed = open(&storage.after_crash(0), 2).cassette();
    assert_eq!(
        (text(&crashed, 1), text(&crashed, 2)),
        (Ok("batched".to_owned()), Ok("durable".to_owned()))
    );
}

#[test]
fn the_options_set_the_durability_of_all_records() {
    for durability in [Durability::Written, Durability::Durable] {
        let options =
            CassetteOptions { durability: Some(durability), ..CassetteOptions::default() };
        let storage = Arc::new(MemoryStorage::new());
        let (mut writer, _) = CassetteWriter::open(storage, &opening(1), options).expect("opens");
        for class in [Class::Observed, Class::Portable] {
            let (record, bytes) = observed(&identity(), 1, class, &Reply::ok("x"));
            assert_eq!(writer.record(record, bytes).expect("records").durability, durability);
        }
        let ticket = writer.retract(id(1), Reply::ok("x").answer(), 1).expect("retracts");
        assert_eq!(ticket.durability, Durability::Durable, "a retraction must not be forgotten");
    }
}

#[test]
fn a_retracted_answer_is_not_served_or_adopted_but_other_answers_are() {
    let storage = MemoryStorage::new();
    let mut writer = open(&storage, 1);
    let cassette = writer.cassette();
    let answer = Reply::ok("wrong").answer();
    let (record, bytes) = portable(1, "wrong");
    writer.record(record, bytes).expect("records");
    writer.commit().expect("commits");
    assert_eq!(text(&cassette, 1), Ok("wrong".to_owned()));
    writer.retract(id(1), answer, 5).expect("retracts");
    // It is refused as soon as the retraction is appended.
    let refuse = |writer: &mut CassetteWriter| {
        let wrong = foreign(1, Class::Portable, &Reply::ok("wrong"));
        let refused = writer.adopt(wrong, true).expect_err("retracted");
        assert!(matches!(refused, LedgerError::Retracted { .. }) && refused.hint().is_some());
    };
    refuse(&mut writer);
    writer.commit().expect("commits");
    assert_eq!(text(&cassette, 1), Err(NotHeld::Retracted));
    assert!(cassette.evidence(id(1), u64::MAX, &identity()).expect("reads").is_none());
    refuse(&mut writer);
    drop(writer);

    let mut writer = open(&storage, 2);
    let cassette = writer.cassette();
    assert_eq!(text(&cassette, 1), Err(NotHeld::Retracted));
    refuse(&mut writer);
    let right = foreign(1, Class::Portable, &Reply::ok("right"));
    writer.adopt(right, true).expect("another answer is stored");
    writer.commit().expect("commits");
    assert_eq!(text(&cassette, 1), Ok("right".to_owned()));
    // An answer that was computed again counts again, after the first valid one.
    let (record, bytes) = portable(1, "wrong");
    writer.record(record, bytes).expect("records");
    writer.retract(id(1), Reply::ok("right").answer(), 6).expect("retracts");
    writer.commit().expect("commits");
    assert_eq!(text(&cassette, 1), Ok("wrong".to_owned()));
    assert_eq!(cassette.stats().retracted, 2);
    drop(writer);
    assert_eq!(text(&open(&storage, 3).cassette(), 1), Ok("wrong".to_owned()));
}

#[test]
fn a_retraction_may_come_before_the_answer() {
    let mut writer = open(&MemoryStorage::new(), 1);
    writer.retract(id(1), Reply::ok("wrong").answer(), 5).expect("retracts");
    writer.commit().expect("commits");
    let wrong = foreign(1, Class::Portable, &Reply::ok("wrong"));
    assert!(matches!(writer.adopt(wrong, true), Err(LedgerError::Retracted { .. })));
    assert_eq!(text(&writer.cassette(), 1), Err(NotHeld::Retracted));
}

#[test]
fn an_answer_is_adopted_once() {
    let mut writer = open(&MemoryStorage::new(), 1);
    let reply = foreign(1, Class::Observed, &Reply::ok("theirs"));
    let adopt = |writer: &mut CassetteWriter| writer.adopt(reply.clone(), false).expect("adopts");
    let first = adopt(&mut writer);
    let second = adopt(&mut writer);
    assert_eq!((first.appended, second.appended, second.seq), (true, false, first.seq));
    assert!(!writer.is_complete(&second), "it is complete when the first one is");
    writer.commit().expect("commits");
    let third = adopt(&mut writer);
    assert!(!third.appended && writer.is_complete(&third));
    assert_eq!(writer.cassette().stats().records, 1);
    assert_eq!(text(&writer.cassette(), 1), Ok("theirs".to_owned()));
}

#[test]
fn payloads_of_another_record_are_refused() {
    let mut writer = open(&MemoryStorage::new(), 1);
    let (record, _) = portable(1, "text");
    for (wrong, at) in [(vec![], 0), (vec!["other"], 0), (vec!["text", "more"], 1)] {
        let wrong = wrong.into_iter().map(Bytes::from).collect();
        let error = writer.record(record.clone(), wrong).expect_err("not its payloads");
        assert!(matches!(error, LedgerError::Payload { position } if position == at), "{error}");
    }
    assert_eq!(writer.commit().expect("commits"), 1, "nothing was appended");
}

#[test]
fn after_a_failed_sync_unacknowledged_records_are_not_visible() {
    let disk = MemoryStorage::new();
    let storage = FaultyStorage::new(disk.clone());
    let options = CassetteOptions::default();
    let (mut writer, _) =
        CassetteWriter::open(Arc::new(storage.clone()), &opening(1), options).expect("opens");
    let cassette = writer.cassette();
    let (record, bytes) = observed(&identity(), 1, Class::Observed, &Reply::ok("kept"));
    writer.record(record, bytes).expect("records");
    writer.commit().expect("commits");
    let (record, bytes) = observed(&identity(), 2, Class::Observed, &Reply::ok("lost"));
    let ticket = writer.record(record.clone(), bytes.clone()).expect("appends");
    storage.fail(Some(Op::Sync), 0, std::io::ErrorKind::Other);
    assert!(matches!(writer.commit(), Err(LedgerError::Io { .. })));
    assert!(!writer.is_complete(&ticket));
    assert!(matches!(writer.record(record, bytes), Err(LedgerError::Poisoned { .. })));
    assert!(matches!(writer.commit(), Err(LedgerError::Poisoned { .. })));
    assert_eq!(
        (text(&cassette, 1), text(&cassette, 2)),
        (Ok("kept".to_owned()), Err(NotHeld::NeverSeen))
    );
    drop(writer);
    disk.crash();
    assert_eq!(text(&open(&disk, 2).cassette(), 1), Ok("kept".to_owned()));
}

#[test]
fn what_was_appended_is_visible_after_closing() {
    let mut writer = open(&MemoryStorage::new(), 1);
    let cassette = writer.cassette();
    let (record, bytes) = portable(1, "last");
    writer.record(record, bytes).expect("records");
    writer.close().expect("closes");
    assert_eq!(text(&cassette, 1), Ok("last".to_owned()));
}

#[test]
fn a_retraction_counts_once_even_if_a_write_fails_before_it_is_durable() {
    let storage = FaultyStorage::new(MemoryStorage::new());
    let options = CassetteOptions::default();
    let (mut writer, _) =
        CassetteWriter::open(Arc::new(storage.clone()), &opening(1), options).expect("opens");
    writer.retract(id(1), Reply::ok("wrong").answer(), 5).expect("retracts");
    writer.flush().expect("writes");
    let (record, bytes) = portable(2, "text");
    writer.record(record, bytes).expect("appends");
    storage.fail(Some(Op::Write), 0, std::io::ErrorKind::StorageFull);
    writer.commit().expect_err("the disk is full");
    writer.commit().expect("commits");
    let stats = writer.cassette().stats();
    assert_eq!((stats.retracted, stats.records), (1, 0));
}

#[test]
fn a_pending_retraction_holds_if_a_later_record_of_its_answer_cannot_be_written() {
    let storage = FaultyStorage::new(MemoryStorage::new());
    let options = CassetteOptions::default();
    let (mut writer, _) =
        CassetteWriter::open(Arc::new(storage.clone()), &opening(1), options).expect("opens");
    let (record, bytes) = portable(1, "wrong");
    let answer = record.answer();
    writer.retract(id(1), answer, 5).expect("retracts");
    writer.flush().expect("writes");
    writer.record(record, bytes).expect("appends");
    storage.fail(Some(Op::Write), 0, std::io::ErrorKind::StorageFull);
    writer.flush().expect_err("the disk is full");
    // Only a retraction that is in effect is copied.
    let copy = Entry::Retracted { request: id(1), answer, at: 5 };
    assert!(writer.append_eviction_entries(vec![copy]).expect("appends").appended);
}

#[test]
fn a_ticket_says_whether_anything_was_appended() {
    let mut writer = open(&MemoryStorage::new(), 1);
    assert!(!writer.append_eviction_entries(Vec::new()).expect("appends").appended);
    let checkpoint = Entry::Checkpoint { floor: 0, head: None, at: 1 };
    assert!(writer.append_eviction_entries(vec![checkpoint]).expect("appends").appended);
}

#[test]
fn a_failed_write_does_not_revive_a_retraction_that_a_record_has_overtaken() {
    let storage = FaultyStorage::new(MemoryStorage::new());
    let options = CassetteOptions::default();
    let (mut writer, _) =
        CassetteWriter::open(Arc::new(storage.clone()), &opening(1), options).expect("opens");
    let (record, bytes) = portable(1, "right");
    let answer = record.answer();
    writer.retract(id(1), answer, 5).expect("retracts");
    writer.record(record, bytes).expect("appends");
    writer.flush().expect("writes");
    let (record, bytes) = portable(2, "other");
    writer.record(record, bytes).expect("appends");
    storage.fail(Some(Op::Write), 0, std::io::ErrorKind::StorageFull);
    writer.flush().expect_err("the disk is full");
    let copy = Entry::Retracted { request: id(1), answer, at: 5 };
    assert!(!writer.append_eviction_entries(vec![copy]).expect("skips it").appended);
}
