//! Questions with many observations.

use super::*;
use crate::ledger::{FaultyStorage, Op};

fn observation(time: u64) -> (Record, Vec<Bytes>) {
    let (record, bytes) = observed(&identity(), 1, Class::Observed, &Reply::ok(time.to_string()));
    (Record { observed_at: time, ..record }, bytes)
}

/// Has one observation for each time from 1 to 100, out of order.
fn history(storage: &FaultyStorage) -> CassetteWriter {
    let (storage, options) = (Arc::new(storage.clone()), CassetteOptions::default());
    let (mut writer, _) = CassetteWriter::open(storage, &opening(1), options).expect("opens");
    for number in 1..=100 {
        let (record, bytes) = observation(number * 37 % 101);
        writer.record(record, bytes).expect("records");
        writer.commit().expect("commits");
    }
    writer
}

#[test]
fn replacing_an_expired_observation_does_not_read_the_earlier_ones() {
    let storage = FaultyStorage::new(MemoryStorage::new());
    let writer = history(&storage);
    let cassette = writer.cassette();
    let replace = || {
        let signed = cassette.sign_replacement(&identity(), id(1)).expect("reads").expect("signs");
        assert_eq!(signed.until, 99);
        cassette.store_retractions(vec![signed]).1.expect("stores");
        let found = cassette.lookup_with(id(1), u64::MAX, 101, |_| true);
        assert!(matches!(found, Ok(Lookup::Miss(_))));
        assert_eq!(cassette.observed_at(id(1), &Class::Observed, 5), 101);
        assert!(!cassette.has_equivalent_record(&observation(101).0).expect("reads"));
    };
    replace();
    storage.fail(Some(Op::Read), 10, std::io::ErrorKind::TimedOut);
    replace();
    assert!(cassette.records_of(id(1)).is_err(), "the fault is still to come");
}

#[test]
fn the_latest_record_is_found_whether_it_is_valid_or_not() {
    let mut writer = history(&FaultyStorage::new(MemoryStorage::new()));
    for time in [100, 50, 7] {
        writer.retract(id(1), observation(time).0.answer(), 200 + time).expect("retracts");
    }
    writer.commit().expect("commits");
    let cassette = writer.cassette();
    for limit in 0..=100 {
        let latest = cassette.latest_record(id(1), |it| it.observed_at <= limit).expect("reads");
        assert_eq!(latest.map_or(0, |it| it.observed_at), limit);
    }
    assert_eq!(cassette.observed_at(id(1), &Class::Observed, 5), 301);
    let found = cassette.lookup_with(id(1), u64::MAX, 60, |it| it.observed_at <= 60);
    assert!(matches!(found, Ok(Lookup::Hit(held)) if held.record().observed_at == 60));
}

#[test]
fn the_standing_records_are_found_without_reading_the_retracted_ones() {
    let storage = FaultyStorage::new(MemoryStorage::new());
    let mut writer = history(&storage);
    for time in 3..=100 {
        writer.retract(id(1), observation(time).0.answer(), 200 + time).expect("retracts");
    }
    let (record, bytes) = observation(50);
    writer.record(Record { observed_at: 400, ..record }, bytes).expect("records");
    writer.commit().expect("commits");
    let cassette = writer.cassette();
    let times = || -> Vec<_> {
        let records = cassette.standing_records_of(id(1)).expect("reads");
        records.iter().map(|record| record.observed_at).collect()
    };
    // An answer that is recorded again stands in all its records.
    assert_eq!(times(), [50, 2, 1, 400]);
    storage.fail(Some(Op::Read), 10, std::io::ErrorKind::TimedOut);
    assert_eq!(times(), [50, 2, 1, 400]);
    assert!(cassette.records_of(id(1)).is_err(), "the fault is still to come");
}
