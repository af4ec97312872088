//! Answers of nodes that are no members do not count, whoever held on to them.

use super::*;
use crate::id::NodeId;
use crate::membership::{Members, Role, Trust};
use crate::record::Upstream;

/// Two other nodes.
fn others() -> [Identity; 2] {
    [8, 9].map(|seed| Identity::from_seed([seed; 32]))
}

/// The fleet of this node, with these members. `now` is when it became so.
fn trust(cassette: &Cassette, members: &[&Identity], now: u64) {
    let me = identity();
    let mut fleet = Members::new(me.node());
    let grants: Vec<_> =
        members.iter().map(|node| fleet.sign(&me, node.node(), Some(Role::Member))).collect();
    fleet.merge(me.node(), grants);
    let alone = || Trust { me: me.node(), members: Arc::new(Members::new(me.node())), lost_at: 0 };
    let trust = cassette.trust().unwrap_or_else(alone);
    cassette.set_trust(trust.with_members(Arc::new(fleet), now));
}

fn adopt(writer: &mut CassetteWriter, producer: &Identity, text: &str) -> bool {
    let reply = foreign_of(producer, 1, Class::Portable, &Reply::ok(text.to_owned()));
    let ticket = writer.adopt(reply, true).expect("adopts");
    writer.commit().expect("commits");
    ticket.appended
}

/// Who produced the answer to question 1 that this node gives its callers, and its peers.
fn producers(cassette: &Cassette) -> [Option<NodeId>; 2] {
    let held = match cassette.lookup(id(1)).expect("the disk answers") {
        Lookup::Hit(held) => Some(held.record().producer),
        Lookup::Miss(why) => {
            assert_eq!(why, NotHeld::Untrusted);
            None
        }
    };
    let cached = cassette.lookup_cached(id(1)).map(|held| held.record().producer);
    assert!(cached.is_none() || cached == held);
    let served = cassette.answer_for_peer(id(1), &identity()).expect("the disk answers");
    let served = served.map(|(evidence, _)| Record::decode(&evidence.record).expect("a record"));
    [held, served.map(|record| record.producer)]
}

#[test]
fn an_expelled_producers_answer_is_neither_found_nor_served() {
    let storage = MemoryStorage::new();
    let [bad, good] = &others();
    let mut writer = open(&storage, 1);
    trust(&writer.cassette(), &[bad, good], 1);
    adopt(&mut writer, bad, "bad");
    assert_eq!(producers(&writer.cassette()), [Some(bad.node()); 2]);
    // It was in memory until now. After that it is read from disk.
    for epoch in 2..4 {
        let cassette = writer.cassette();
        trust(&cassette, &[good], 2);
        assert_eq!(producers(&cassette), [None; 2]);
        trust(&cassette, &[bad, good], 3);
        assert_eq!(producers(&cassette), [Some(bad.node()); 2], "invited again");
        writer.close().expect("closes");
        writer = open(&storage, epoch);
    }
    adopt(&mut writer, good, "good");
    let cassette = writer.cassette();
    assert_eq!(producers(&cassette), [Some(bad.node()); 2], "the first one");
    trust(&cassette, &[good], 4);
    assert_eq!(producers(&cassette), [Some(good.node()); 2], "the next one");
}

#[test]
fn the_same_answer_of_another_producer_is_adopted_although_an_expelled_ones_is_held() {
    let [bad, good] = &others();
    let mut writer = open(&MemoryStorage::new(), 1);
    trust(&writer.cassette(), &[bad, good], 1);
    assert!(adopt(&mut writer, bad, "same"));
    assert!(!adopt(&mut writer, good, "same"), "it is held already");
    trust(&writer.cassette(), &[good], 2);
    assert!(adopt(&mut writer, good, "same"));
    assert_eq!(producers(&writer.cassette()), [Some(good.node()); 2]);
    assert!(!adopt(&mut writer, good, "same"), "once is enough");
}

#[test]
fn answers_that_may_depend_on_a_lost_member_are_computed_again() {
    let [bad, good] = &others();
    let cassette = open(&MemoryStorage::new(), 1).cassette();
    trust(&cassette, &[bad, good], 1);
    let nested = |observed_at| {
        let upstream = vec![Upstream { request: id(2), answer: Reply::ok("x").answer() }];
        let (record, _) = observed(&identity(), 1, Class::Portable, &Reply::ok("y"));
        Record { observed_at, upstream, ..record }
    };
    assert!(cassette.is_trusted(&nested(5)));
    trust(&cassette, &[good], 1_000);
    let minute = 60_000_000;
    assert!(!cassette.is_trusted(&nested(5)) && !cassette.is_trusted(&nested(minute + 1_000)));
    assert!(cassette.is_trusted(&nested(minute + 1_001)));
    assert!(cassette.is_trusted(&Record { upstream: Vec::new(), ..nested(5) }));
}

/// `bad` and `good` have answered question 1. Both answers were deleted, and are known to be lost,
/// but that of `bad` is still in memory.
fn deleted(bad: &Identity, good: &Identity) -> CassetteWriter {
    let mut writer = open(&MemoryStorage::new(), 1);
    let cassette = writer.cassette();
    trust(&cassette, &[bad, good], 1);
    adopt(&mut writer, bad, "in memory");
    writer.ledger.start_segment().expect("starts");
    adopt(&mut writer, good, &"in a file".repeat(5000));
    assert_eq!(writer.evict(0, 1).expect("evicts").deleted_segments, 1);
    let found = cassette.lookup_filtered(id(1), |record| record.producer == good.node());
    assert!(matches!(found, Ok(Lookup::Miss(_))));
    assert!(cassette.lookup_cached(id(1)).is_some());
    writer
}

#[test]
fn an_expelled_producers_answer_is_passed_over_if_it_is_only_in_memory() {
    let [bad, good] = &others();
    let cassette = deleted(bad, good).cassette();
    trust(&cassette, &[good], 2);
    assert_eq!(producers(&cassette), [None; 2]);
}

#[test]
fn an_answer_that_cannot_be_proven_makes_room_for_one_that_can() {
    let [bad, good] = &others();
    let mut writer = deleted(bad, good);
    adopt(&mut writer, good, "new");
    assert_eq!(producers(&writer.cassette()), [Some(bad.node()), None], "only in memory");
    assert_eq!(producers(&writer.cassette()), [Some(good.node()); 2]);
}
