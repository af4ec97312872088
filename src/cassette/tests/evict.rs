//! Making room: budgets, pins, retracted payloads, left-over files; and that proofs survive all of
//! it.

use std::collections::BTreeSet;
use std::io::Write;
use std::sync::OnceLock;

use super::hooked::Hooked;
use super::*;
use crate::cassette::prepared::PreparedRecord;
use crate::cassette::reply_cache::CachedReply;
use crate::id::Digest;
use crate::identity::Ed25519;
use crate::ledger::{
    Compactor, FaultyStorage, FileStorage, Inspector, LedgerError, Storage, Visit, pins,
};
use crate::limits::MAX_PAYLOAD;
use crate::reply::BlobRef;

const SMALL: u64 = 20_000;

fn small(epoch: u8) -> OpenParams {
    OpenParams { segment_bytes: SMALL, ..opening(epoch) }
}

fn open_small(storage: &dyn Fn() -> Arc<dyn Storage>, epoch: u8) -> CassetteWriter {
    CassetteWriter::open(
        storage(),
        &small(epoch),
        CassetteOptions { ram_bytes: 0, ..CassetteOptions::default() },
    )
    .expect("opens")
    .0
}

fn large(n: u64) -> String {
    n.to_string().repeat(20_000)
}

/// Ten questions with large answers in files, then forty with small ones in frames.
fn fill(writer: &mut CassetteWriter) {
    for n in 0..50 {
        let text = if n < 10 { large(n) } else { format!("{n}").repeat(500) };
        let (record, bytes) = portable(n, &text);
        writer.record(record, bytes).expect("records");
    }
    writer.commit().expect("commits");
}

/// What a inspector finds to be damaged.
fn damages(storage: &dyn Storage) -> Vec<String> {
    let mut found = Vec::new();
    let inspector = Inspector::open(storage).expect("looks").expect("there");
    inspector
        .verify(&Ed25519, &mut |visited| {
            if let Visit::Finding(finding) = visited
                && finding.is_damage()
            {
                found.push(finding.to_string());
            }
        })
        .expect("reads");
    found
}

fn all_proven(cassette: &Cassette, records: u64) {
    let evidence = (0..cassette.ledger().durable())
        .filter_map(|seq| cassette.ledger().evidence(seq, &identity()).expect("provable"));
    let proven = evidence.filter(|evidence| evidence.verify(&Ed25519).is_ok()).count();
    assert_eq!(proven as u64, records, "every record is there, whatever became of its payloads");
}

#[test]
fn a_budget_drops_payloads_oldest_first_and_spares_pinned_and_served_ones() {
    let disk = MemoryStorage::new();
    let shared = || Arc::new(disk.clone()) as Arc<dyn Storage>;
    let mut writer = open_small(&shared, 1);
    fill(&mut writer);
    let cassette = writer.cassette();
    pins::store(&disk, &[id(1), id(12)].into()).expect("stores");
    assert_eq!(text(&cassette, 0), Ok(large(0)), "served lately");
    let used = Compactor::new(cassette.ledger().clone()).disk_bytes().expect("reads");
    let freed = writer.evict(used - 50_000, 1).expect("evicts");
    assert!(freed.bytes >= 50_000 && freed.rewritten_segments == 0, "{freed:?}");
    assert_eq!(text(&cassette, 0), Ok(large(0)), "a second chance");
    assert_eq!(text(&cassette, 1), Ok(large(1)), "pinned");
    assert_eq!(text(&cassette, 2), Err(NotHeld::PayloadGone));
    assert!(text(&cassette, 9).is_ok(), "no more than needed");
    assert_eq!(cassette.stats().damaged, 0, "dropped is not damaged");

    let freed = writer.evict(0, 2).expect("evicts");
    assert!(freed.rewritten_segments > 1, "{freed:?}");
    for n in [1, 12] {
        assert!(text(&cassette, n).is_ok(), "{n} is pinned");
    }
    for n in [0, 5, 11, 20] {
        assert_eq!(text(&cassette, n), Err(NotHeld::PayloadGone), "{n}");
    }
    all_proven(&cassette, 50);
    assert_eq!(damages(&disk), Vec::<String>::new());
    let (record, bytes) = portable(5, &large(5));
    writer.record(record, bytes).expect("records");
    writer.commit().expect("commits");
    assert_eq!(text(&cassette, 5), Ok(large(5)), "recorded again, served again");
    drop(writer);

    let writer = open_small(&shared, 2);
    let cassette = writer.cassette();
    assert!(cassette.stats().recovery.is_clean());
    for (n, there) in [(1, true), (12, true), (5, true), (0, false), (20, false)] {
        assert_eq!(text(&cassette, n).is_ok(), there, "{n} after reopening");
    }
    all_proven(&cassette, 51);
}

#[test]
fn compaction_gives_back_retracted_payloads_and_left_over_files() {
    let disk = MemoryStorage::new();
    let shared = || Arc::new(disk.clone()) as Arc<dyn Storage>;
    let mut writer = open_small(&shared, 1);
    fill(&mut writer);
    let answer = |n: u64| Reply::ok(format!("{n}").repeat(500)).answer();
    writer.retract(id(11), answer(11), 5).expect("retracts");
    writer.retract(id(12), answer(12), 5).expect("retracts");
    let (again, bytes) = portable(12, &"12".repeat(500));
    writer.record(again, bytes).expect("records");
    writer.commit().expect("commits");
    disk.create_dir("blobs/00").expect("new");
    disk.create_new(&format!("blobs/00/{}", "0".repeat(64)))
        .expect("new")
        .write_at(&[1; 777], 0)
        .expect("writes");
    let mut turns = Vec::new();
    let freed = writer.compact(&mut |done, all| turns.push((done, all))).expect("compacts");
    assert_eq!(
        (freed.rewritten_segments, freed.payloads),
        (1, 2),
        "one answer in a frame, one file"
    );
    assert!(freed.bytes > 777 + 900, "{freed:?}");
    assert!(
        turns.first().is_some_and(|(done, all)| *done == 0 && *all > 1)
            && turns.last().is_some_and(|(done, all)| done == all)
    );
    assert_eq!(
        writer.compact(&mut |_, _| {}).expect("compacts"),
        crate::ledger::Freed::default(),
        "nothing is left to do"
    );
    let check = |cassette: &Cassette| {
        assert_eq!(text(cassette, 11), Err(NotHeld::Retracted));
        assert_eq!(text(cassette, 12), Ok("12".repeat(500)));
        assert_eq!(text(cassette, 13), Ok("13".repeat(500)));
        assert_eq!(text(cassette, 3), Ok(large(3)));
        all_proven(cassette, 51);
    };
    check(&writer.cassette());
    assert_eq!(damages(&disk), Vec::<String>::new());
    drop(writer);
    check(&open_small(&shared, 2).cassette());
    disk.crash();
    check(&open_small(&shared, 3).cassette());
}

#[test]
fn whatever_fails_while_room_is_made_nothing_is_lost_that_was_not_to_go() {
    for after in (0..).step_by(3) {
        let disk = MemoryStorage::new();
        let faulty = FaultyStorage::new(disk.clone());
        let shared = || Arc::new(faulty.clone()) as Arc<dyn Storage>;
        let mut writer = open_small(&shared, 1);
        fill(&mut writer);
        pins::store(&disk, &[id(1), id(12)].into()).expect("stores");
        faulty.fail(None, after, std::io::ErrorKind::Other);
        let outcome = writer.evict(0, 1);
        faulty.heal();
        disk.crash();
        drop(writer);
        let writer = open_small(&shared, 2);
        let cassette = writer.cassette();
        assert_eq!(cassette.stats().recovery.damaged, 0, "operation {after}");
        assert_eq!(
            (text(&cassette, 1), text(&cassette, 12)),
            (Ok(large(1)), Ok("12".repeat(500))),
            "operation {after}"
        );
        all_proven(&cassette, 50);
        assert_eq!(damages(&disk), Vec::<String>::new(), "operation {after}");
        if outcome.is_ok() {
            assert!(after > 100, "the fault was beyond the last operation");
            break;
        }
    }
}

#[test]
fn the_floor_spares_pinned_records_and_keeps_what_was_retracted() {
    let disk = MemoryStorage::new();
    let shared = || Arc::new(disk.clone()) as Arc<dyn Storage>;
    let mut writer = open_small(&shared, 1);
    let answer = |n: u64| Reply::ok(format!("{n}").repeat(500)).answer();
    let theirs = foreign(11, Class::Portable, &Reply::ok("11".repeat(500)));
    writer.adopt(theirs.clone(), true).expect("adopts");
    writer.retract(id(11), answer(11), 5).expect("retracts");
    fill(&mut writer);
    writer.retract(id(11), answer(11), 6).expect("retracts");
    writer.retract(id(12), answer(12), 6).expect("retracts");
    let (again, bytes12) = portable(12, &"12".repeat(500));
    writer.record(again, bytes12).expect("records");
    for n in 50..100 {
        let (record, bytes) = portable(n, &n.to_string().repeat(500));
        writer.record(record, bytes).expect("records");
    }
    writer.commit().expect("commits");
    let cassette = writer.cassette();

    pins::store(&disk, &[id(30)].into()).expect("stores");
    let pinned = writer.drop_segments(u64::MAX, 9).expect("drops");
    let floor = cassette.ledger().log_start();
    assert!(pinned.deleted_segments > 0 && floor > 5, "{pinned:?}, {floor}");
    assert!(text(&cassette, 30).is_ok(), "pinned");
    pins::store(&disk, &BTreeSet::new()).expect("stores");
    let freed = writer.evict(10_000, 10).expect("evicts");
    assert!(
        freed.deleted_segments > 0 && cassette.ledger().log_start() > floor,
        "{freed:?}: facts alone were too many"
    );
    for epoch in 2..4 {
        let cassette = writer.cassette();
        assert!(text(&cassette, 5).is_err(), "dropped");
        assert!(cassette.is_retracted(id(11), answer(11)), "said again above the floor");
        let refused = writer.adopt(theirs.clone(), true).expect_err("retracted");
        assert!(matches!(refused, LedgerError::Retracted { .. }), "{refused}");
        assert!(
            !cassette.is_retracted(id(12), answer(12)),
            "recorded again after it was retracted"
        );
        assert_eq!(cassette.stats().damaged, 0, "dropped is not damaged");
        drop(writer);
        writer = open_small(&shared, epoch);
        assert!(writer.cassette().stats().recovery.is_clean());
    }
    assert_eq!(damages(&disk), Vec::<String>::new());
}

#[test]
fn answers_are_found_at_every_step_of_a_compaction() {
    let directory = tempfile::tempdir().expect("a directory");
    let disk: Arc<dyn Storage> = Arc::new(FileStorage::open(directory.path()).expect("opens"));
    let mut writer = open_small(&|| disk.clone(), 1);
    fill(&mut writer);
    let answer = |n: u64| Reply::ok(format!("{n}").repeat(500)).answer();
    writer.retract(id(11), answer(11), 5).expect("retracts");
    writer.close().expect("closes");

    let reader: Arc<OnceLock<Cassette>> = Arc::default();
    let (files, cassette) = (disk.clone(), reader.clone());
    let hook = Arc::new(move |_: &str| {
        let Some(cassette) = cassette.get() else { return };
        // So many files in use close all others.
        let _many: Vec<_> = (0..300).map(|_| files.open_pooled("lock").expect("opens")).collect();
        for n in 12..20 {
            assert_eq!(text(cassette, n), Ok(n.to_string().repeat(500)), "{n}");
            let digest = Digest::of(n.to_string().repeat(500).as_bytes());
            assert!(cassette.blob(digest).expect("reads").is_some(), "{n}");
        }
    });
    let mut writer =
        open_small(&|| Arc::new(Hooked { inner: disk.clone(), hook: hook.clone() }), 2);
    reader.set(writer.cassette()).expect("set once");
    assert_eq!(writer.compact(&mut |_, _| {}).expect("compacts").rewritten_segments, 1);
}

#[test]
fn a_retraction_that_is_appended_again_is_not_dropped_in_turn() {
    let disk = MemoryStorage::new();
    let shared = || Arc::new(disk.clone()) as Arc<dyn Storage>;
    let mut writer = open_small(&shared, 1);
    let answer = Reply::ok("x").answer();
    for n in 0..1000 {
        writer.retract(id(n), answer, 5).expect("retracts");
    }
    writer.commit().expect("commits");
    assert!(writer.drop_segments(u64::MAX, 9).expect("drops").deleted_segments > 1);
    drop(writer);
    let cassette = open_small(&shared, 2).cassette();
    let forgotten = (0..1000).filter(|n| !cassette.is_retracted(id(*n), answer)).count();
    assert_eq!(forgotten, 0);
}

/// Whether a file on disk contains this text.
fn is_on_disk(disk: &MemoryStorage, text: &str) -> bool {
    let shards = disk.list("blobs").expect("lists");
    let dirs = shards.iter().map(|shard| format!("blobs/{shard}")).chain(["segments".to_owned()]);
    let mut files = dirs.flat_map(|dir| {
        let names = disk.list(&dir).expect("lists").into_iter();
        names.map(move |name| format!("{dir}/{name}"))
    });
    files.any(|path| {
        let file = disk.open(&path).expect("there");
        let len = usize::try_from(file.len().expect("known")).expect("small");
        let bytes = file.read_exact(0, len).expect("reads");
        bytes.windows(text.len()).any(|window| window == text.as_bytes())
    })
}

#[test]
fn compaction_leaves_nothing_of_a_retracted_secret() {
    let disk = MemoryStorage::new();
    let shared = || Arc::new(disk.clone()) as Arc<dyn Storage>;
    let mut writer = open_small(&shared, 1);
    let texts = ["large secret".repeat(2000), "short secret".to_owned(), "no secret".repeat(2000)];
    for (n, text) in (0..).zip(&texts) {
        let (record, bytes) = portable(n, text);
        writer.record(record, bytes).expect("records");
        writer.retract(id(n), Reply::ok(text.clone()).answer(), 1).expect("retracts");
    }
    let (record, bytes) = portable(3, &texts[2]);
    writer.record(record, bytes).expect("records");
    writer.commit().expect("commits");
    assert!(is_on_disk(&disk, "large secret") && is_on_disk(&disk, "short secret"));
    let freed = writer.compact(&mut |_, _| {}).expect("compacts");
    assert_eq!((freed.payloads, freed.rewritten_segments), (2, 1), "{freed:?}");
    assert!(!is_on_disk(&disk, "large secret") && !is_on_disk(&disk, "short secret"));
    drop(writer);
    let writer = open_small(&shared, 2);
    assert!(writer.cassette().stats().recovery.is_clean());
    assert_eq!(
        text(&writer.cassette(), 3),
        Ok(texts[2].clone()),
        "another answer has this payload"
    );
}

#[test]
fn a_full_disk_is_compacted_as_far_as_that_needs_no_space() {
    let disk = MemoryStorage::new();
    let faulty = FaultyStorage::new(disk.clone());
    let mut writer = open_small(&|| Arc::new(faulty.clone()), 1);
    for (n, text) in [(0, "large secret".repeat(2000)), (1, "short secret".to_owned())] {
        let (record, bytes) = portable(n, &text);
        writer.record(record, bytes).expect("records");
        writer.retract(id(n), Reply::ok(text).answer(), 1).expect("retracts");
    }
    writer.commit().expect("commits");
    faulty.fill(0, 0);
    let error = writer.compact(&mut |_, _| {}).expect_err("no space for a copy");
    assert!(
        matches!(&error, LedgerError::Io { source, .. }
            if source.kind() == std::io::ErrorKind::StorageFull),
        "{error}"
    );
    assert!(!is_on_disk(&disk, "large secret"), "deleting needs no space");
    faulty.heal();
    writer.compact(&mut |_, _| {}).expect("compacts");
    assert!(!is_on_disk(&disk, "short secret"));
}

#[test]
fn a_full_disk_does_not_keep_payload_files_from_being_evicted() {
    let disk = MemoryStorage::new();
    let faulty = FaultyStorage::new(disk.clone());
    let mut writer = open_small(&|| Arc::new(faulty.clone()), 1);
    for n in 0..50 {
        let text = if n < 40 { n.to_string().repeat(500) } else { large(n) };
        let (record, bytes) = portable(n, &text);
        writer.record(record, bytes).expect("records");
    }
    writer.commit().expect("commits");
    let used = Compactor::new(writer.cassette().ledger().clone()).disk_bytes().expect("counts");
    faulty.fill(0, 0);
    let freed = writer.evict(used - 100_000, 1).expect("evicts");
    assert!(freed.bytes >= 100_000 && freed.rewritten_segments == 0, "{freed:?}");
    assert!(text(&writer.cassette(), 0).is_ok(), "no segment could be rewritten");
}

#[test]
fn what_is_in_use_and_what_nobody_can_compute_again_goes_last() {
    let disk = MemoryStorage::new();
    let options = CassetteOptions::default();
    let (mut writer, _) =
        CassetteWriter::open(Arc::new(disk.clone()), &small(1), options).expect("opens");
    for n in 100..102 {
        let reply = Reply::ok(large(n));
        let (record, bytes) = observed(&identity(), n, Class::Observed, &reply);
        writer.record(record, bytes).expect("records");
    }
    fill(&mut writer);
    let cassette = writer.cassette();
    let used = || Compactor::new(cassette.ledger().clone()).disk_bytes().expect("counts");
    let mut use_and_evict = |bytes| {
        for n in [3, 12] {
            assert_eq!(served(&cassette, n).expect("held").1, Tier::Ram);
        }
        writer.evict(used() - bytes, 1).expect("evicts");
    };
    // Nine of the large answers have 20,000 bytes each.
    use_and_evict(180_000);
    use_and_evict(10_000);
    drop(writer);
    let cassette = open_small(&|| Arc::new(disk.clone()), 2).cassette();
    for n in [100, 101, 3, 12] {
        assert!(text(&cassette, n).is_ok(), "{n}");
    }
    let gone = (0..50).filter(|n| text(&cassette, *n).is_err()).count();
    assert!(gone > 9, "{gone}");
}

#[test]
fn files_that_no_record_names_go_before_observations() {
    let disk = MemoryStorage::new();
    let mut writer = open_small(&|| Arc::new(disk.clone()), 1);
    let reply = Reply::ok(large(1));
    let (record, bytes) = observed(&identity(), 1, Class::Observed, &reply);
    writer.record(record, bytes).expect("records");
    writer.commit().expect("commits");
    let ledger = writer.cassette().ledger().clone();
    for n in 10..30 {
        let mut upload = ledger.payload_writer();
        upload.write_all(large(n).as_bytes()).expect("writes");
        upload.finish().expect("durable");
    }
    let used = Compactor::new(ledger).disk_bytes().expect("counts");
    let freed = writer.evict(used - 100_000, 1).expect("evicts");
    assert!(freed.bytes >= 100_000, "{freed:?}");
    assert_eq!(text(&writer.cassette(), 1), Ok(large(1)));
}

#[test]
fn a_deleted_payload_is_missed_even_if_it_was_too_long_to_be_read_into_memory() {
    let directory = tempfile::tempdir().expect("a directory");
    let disk: Arc<dyn Storage> = Arc::new(FileStorage::open(directory.path()).expect("opens"));
    let options = CassetteOptions { ram_bytes: usize::MAX, ..CassetteOptions::default() };
    let (mut writer, _) = CassetteWriter::open(disk.clone(), &opening(1), options).expect("opens");
    // The file has holes instead of bytes. Nobody reads it.
    let name = BlobRef { digest: Digest::of(b"long"), len: MAX_PAYLOAD + 1 };
    let digest = name.digest.to_string();
    let shard = format!("blobs/{}", &digest[..2]);
    disk.create_dir(&shard).expect("new");
    let file = disk.create_new(&format!("{shard}/{digest}")).expect("new");
    file.set_len(name.len).expect("no bytes are written");
    let payload = writer.cassette().ledger().stored_blob(name).expect("reads").expect("there");
    let record = Record { stdout: Some(name), ..portable(1, "").0 };
    let found = CachedReply::new(1, record.clone(), [Payload::Stored(name)]);
    let prepared = PreparedRecord::new(record, vec![payload]).expect("it is the one that is named");
    writer.record_prepared(Box::new(prepared)).expect("records");
    writer.commit().expect("commits");
    // A lookup before the eviction does this.
    let index = &writer.cassette().inner.index;
    index.cache_reply(id(1), &found, index.version(&id(1)));
    assert_eq!(writer.evict(0, 1).expect("evicts").payloads, 1);
    let found = writer.cassette().lookup(id(1)).expect("reads");
    assert!(matches!(found, Lookup::Miss(NotHeld::PayloadGone)), "{found:?}");
}

#[test]
fn all_observations_of_a_pinned_question_are_kept() {
    let disk = MemoryStorage::new();
    let mut writer = open_small(&|| Arc::new(disk.clone()), 1);
    for time in [5, 9] {
        let (record, bytes) = observed(&identity(), 100, Class::Observed, &Reply::ok("seen"));
        writer.record(Record { observed_at: time, ..record }, bytes).expect("records");
        fill(&mut writer);
    }
    pins::store(&disk, &[id(100)].into()).expect("stores");
    assert_eq!(writer.drop_segments(u64::MAX, 10).expect("drops").deleted_segments, 0);
    pins::store(&disk, &BTreeSet::new()).expect("stores");
    assert!(writer.drop_segments(u64::MAX, 11).expect("drops").deleted_segments > 1);
}

#[test]
fn an_older_observation_is_not_served_in_place_of_an_evicted_one() {
    let disk = MemoryStorage::new();
    let mut writer = open(&disk, 1);
    for (time, text) in [(1, "old".to_owned()), (2, large(1))] {
        let (record, bytes) = observed(&identity(), 1, Class::Observed, &Reply::ok(text));
        writer.record(Record { observed_at: time, ..record }, bytes).expect("records");
    }
    // Only the long payload has a file that can be deleted.
    writer.evict(0, 3).expect("evicts");
    drop(writer);
    let cassette = open(&disk, 2).cassette();
    for _ in 0..2 {
        assert_eq!(text(&cassette, 1), Err(NotHeld::PayloadGone));
    }
}

#[test]
fn the_answers_of_nested_calls_go_after_other_reproducible_ones() {
    use crate::record::{NESTED_ANSWERS, Root, RootKind, Trace, Upstream};
    use crate::reply::{OutputFile, Payload};

    let disk = MemoryStorage::new();
    let mut writer = open_small(&|| Arc::new(disk.clone()), 1);
    let mut reply = Reply::ok(large(7));
    let path = NESTED_ANSWERS.parse().expect("a path");
    reply.files.push(OutputFile { path, executable: false, data: Payload::Inline("list".into()) });
    let (mut outer, payloads) = observed(&identity(), 7, Class::Observed, &reply);
    let call = Root { kind: RootKind::Question, name: String::new(), fingerprint: Digest::of(b"") };
    outer.trace = Some(Trace { roots: vec![call] });
    let used = |n| Upstream { request: id(n), answer: Reply::ok(large(n)).answer() };
    outer.upstream = vec![used(0), used(1)];
    // 2 and 3 share the files of the inner answers, of which one is recorded after the outer one.
    let cheap = |(n, value)| portable(n, &large(value));
    let before = [(2, 0), (3, 1), (0, 0)].map(cheap).into_iter().chain([(outer, payloads)]);
    for (record, bytes) in before.chain([(1, 1), (4, 4), (5, 5)].map(cheap)) {
        writer.record(record, bytes).expect("records");
    }
    writer.commit().expect("commits");

    let cassette = writer.cassette();
    for expected in [&[0, 1, 7][..], &[7]] {
        let used = Compactor::new(cassette.ledger().clone()).disk_bytes().expect("reads");
        writer.evict(used - 30_000, 1).expect("evicts");
        let held = [0, 1, 4, 5, 7].into_iter().filter(|n| text(&cassette, *n).is_ok());
        assert_eq!(held.collect::<Vec<_>>(), expected);
    }
}
