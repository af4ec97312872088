//! The schedule, driven by hand with explicit times.

use super::*;

const ME: NodeId = NodeId::from_bytes([5; 32]);
const LOWER: NodeId = NodeId::from_bytes([1; 32]);
const HIGHER: NodeId = NodeId::from_bytes([9; 32]);

fn addr(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port))
}

fn schedule(now: Instant, ports: &[u16]) -> DialSchedule {
    let mut schedule = DialSchedule::new(ME, Timings::DEFAULT);
    for port in ports {
        schedule.add_configured(&PeerAddr { addr: addr(*port).into(), node: None }, now);
    }
    schedule
}

#[test]
fn a_configured_address_is_dialed_for_ever_with_growing_waits() {
    let mut now = Instant::now();
    let mut schedule = schedule(now, &[1]);
    let mut waits = Vec::new();
    for _ in 0..40 {
        let due = schedule.next_due().unwrap();
        waits.push(due - now);
        now = due;
        let dial = schedule.next_dial(now).unwrap();
        assert_eq!((schedule.next_dial(now), schedule.next_due()), (None, None));
        assert!(schedule.on_failed(dial.id, &DialFailure::OtherSecret, now));
    }
    assert_eq!(waits[0], Duration::ZERO);
    assert!(waits[1] < Duration::from_millis(300) && waits[2] > waits[1]);
    let max_backoff = Timings::DEFAULT.max_backoff;
    assert!(
        waits[10..].iter().all(|wait| *wait >= max_backoff * 3 / 4 && *wait <= max_backoff * 5 / 4)
    );
    assert!(waits[10..].windows(2).any(|pair| pair[0] != pair[1]), "no jitter");
}

#[test]
fn a_node_with_enough_peers_dials_only_those_that_are_wanted_and_others_now_and_then() {
    let now = Instant::now();
    let mut schedule = schedule(now, &[1, 2, 3]);
    for n in 0..ENOUGH_PEERS as u64 {
        let mut name = [7; 32];
        name[..8].copy_from_slice(&n.to_le_bytes());
        schedule.on_connected(NodeId::from_bytes(name), now);
    }
    assert!(schedule.next_dial(now).is_some());
    assert_eq!(schedule.next_dial(now), None);
    assert_eq!(schedule.next_due(), Some(now + Timings::DEFAULT.throttled_dial_interval));
    schedule.add_requested(HIGHER, addr(9), now);
    assert_eq!(schedule.next_dial(now).map(|dial| dial.addr), Some(addr(9).into()));
    assert!(schedule.next_dial(now + Timings::DEFAULT.throttled_dial_interval).is_some());
    let mut name = [7; 32];
    name[..8].fill(0);
    schedule.on_disconnected(NodeId::from_bytes(name), now);
    assert!(schedule.next_dial(now).is_some(), "it has lost one");
}

#[test]
fn a_connected_node_is_not_dialed_and_a_disconnected_one_is() {
    let now = Instant::now();
    let mut schedule = schedule(now, &[1, 2]);
    let first = schedule.next_dial(now).unwrap();
    schedule.on_reached(first.id, HIGHER);
    schedule.on_connected(HIGHER, now);
    let second = schedule.next_dial(now).unwrap();
    schedule.on_reached(second.id, HIGHER);
    assert_eq!(schedule.next_due(), None);
    schedule.on_disconnected(HIGHER, now);
    let due = schedule.next_due().unwrap();
    assert!(due > now);
    assert!(schedule.next_dial(due).is_some());
    assert_eq!(
        schedule.next_dial(due + Timings::DEFAULT.max_backoff),
        None,
        "the same node is dialed once at a time"
    );
}

#[test]
fn a_peer_that_hung_up_is_reported_if_nothing_explains_it() {
    let now = Instant::now();
    let mut schedule = schedule(now, &[1]);
    let dial = schedule.next_dial(now).unwrap();
    schedule.on_reached(dial.id, LOWER);
    assert!(!schedule.on_failed(dial.id, &DialFailure::HungUp, now));
    let dial = schedule.next_dial(schedule.next_due().unwrap()).unwrap();
    assert!(dial.unreported_hangup);
    assert!(!schedule.on_failed(dial.id, &DialFailure::HungUp, now));
    schedule.on_connected(LOWER, now);
    schedule.on_disconnected(LOWER, now);
    assert!(!schedule.next_dial(schedule.next_due().unwrap()).unwrap().unreported_hangup);
}

#[test]
fn a_connection_that_lasted_resets_the_wait() {
    let mut now = Instant::now();
    let mut schedule = schedule(now, &[1]);
    for _ in 0..10 {
        now = schedule.next_due().unwrap();
        let dial = schedule.next_dial(now).unwrap();
        assert!(schedule.on_failed(dial.id, &DialFailure::TimedOut, now));
    }
    now = schedule.next_due().unwrap();
    let dial = schedule.next_dial(now).unwrap();
    schedule.on_reached(dial.id, HIGHER);
    schedule.on_connected(HIGHER, now);
    now += Timings::DEFAULT.stable_after;
    schedule.on_disconnected(HIGHER, now);
    assert!(schedule.next_due().unwrap() - now <= Timings::DEFAULT.initial_backoff * 5 / 4);
}

#[test]
fn the_lower_node_dials_a_discovered_address_first() {
    let now = Instant::now();
    let mut schedule = schedule(now, &[]);
    assert!(schedule.add_discovered(LOWER, addr(2), now));
    assert!(schedule.next_due().unwrap() >= now + Timings::DEFAULT.higher_id_delay / 2);
    assert!(schedule.add_discovered(HIGHER, addr(3), now));
    assert!(!schedule.add_discovered(HIGHER, addr(3), now));
    assert_eq!(
        schedule.next_dial(now).map(|dial| (dial.addr, dial.node)),
        Some((addr(3).into(), Some(HIGHER)))
    );
    assert_eq!(schedule.targets.len(), 2);
    schedule.on_connected(LOWER, now);
    assert_eq!(schedule.next_due(), None);
}

#[test]
fn learned_addresses_are_bounded_in_number_and_attempts() {
    let mut now = Instant::now();
    let mut schedule = schedule(now, &[]);
    assert!(schedule.add_discovered(HIGHER, addr(1), now));
    for _ in 0..MAX_LEARNED_ATTEMPTS {
        now = schedule.next_due().unwrap();
        let dial = schedule.next_dial(now).unwrap();
        assert!(schedule.on_failed(dial.id, &DialFailure::TimedOut, now));
    }
    assert_eq!((schedule.next_due(), schedule.targets.len()), (None, 0));
    for port in 1..2000 {
        schedule.add_requested(
            NodeId::from_bytes([u8::try_from(port % 100 + 100).unwrap(); 32]),
            addr(port),
            now,
        );
    }
    assert_eq!(schedule.targets.len(), MAX_LEARNED_ADDRS);
    assert_eq!(std::iter::from_fn(|| schedule.next_dial(now)).count(), MAX_DIALS);
    assert_eq!(schedule.next_due(), None);
}

/// Dials in vain until `end`. Returns how often.
fn fail_until(schedule: &mut DialSchedule, end: Instant) -> u32 {
    let mut dials = 0;
    while let Some(due) = schedule.next_due().filter(|due| *due <= end) {
        let dial = schedule.next_dial(due).unwrap();
        assert!(!schedule.on_failed(dial.id, &DialFailure::TimedOut, due), "`Down` said it");
        dials += 1;
    }
    dials
}

#[test]
fn a_node_that_was_connected_is_dialed_again_however_long_it_is_gone() {
    const HOUR: Duration = Duration::from_hours(1);
    let start = Instant::now();
    let mut schedule = schedule(start, &[]);
    assert!(schedule.add_discovered(HIGHER, addr(1), start));
    let dial = schedule.next_dial(start).unwrap();
    schedule.on_reached(dial.id, HIGHER);
    schedule.on_connected(HIGHER, start);
    schedule.on_disconnected(HIGHER, start);
    let dials = fail_until(&mut schedule, start + HOUR);
    assert!((170..200).contains(&dials), "{dials} in the first hour");
    let (mut gone, mut last) = (HOUR, dials);
    for _ in 0..10 {
        gone *= 2;
        let dials = fail_until(&mut schedule, start + gone);
        assert!((100..150).contains(&dials), "{dials} until {gone:?}, {last} before");
        last = dials;
    }
    // It comes back and says so.
    let now = start + gone + Timings::DEFAULT.max_backoff;
    assert!(schedule.next_due().unwrap() > now);
    assert!(!schedule.add_discovered(HIGHER, addr(1), now), "it is known");
    let dial = schedule.next_dial(now).unwrap();
    assert_eq!((dial.addr, dial.node), (addr(1).into(), Some(HIGHER)));
    // Somebody repeats its announcement.
    assert!(!schedule.on_failed(dial.id, &DialFailure::TimedOut, now));
    assert!(!schedule.add_discovered(HIGHER, addr(1), now));
    assert_eq!(schedule.next_due(), Some(now + Timings::DEFAULT.max_backoff));
}

#[test]
fn nodes_that_are_gone_leave_dials_and_room_to_others() {
    let now = Instant::now();
    let mut schedule = schedule(now, &[]);
    let node = |n: usize| {
        let mut name = [7; 32];
        name[..8].copy_from_slice(&n.to_be_bytes());
        NodeId::from_bytes(name)
    };
    for n in 0..MAX_LEARNED_ADDRS {
        schedule.add_saved(node(n), addr(1), now + Duration::from_secs(n as u64));
    }
    let later = now + Duration::from_hours(2);
    for _ in 0..3 {
        for dial in std::iter::from_fn(|| schedule.next_dial(later)).collect::<Vec<_>>() {
            assert!(!schedule.on_failed(dial.id, &DialFailure::TimedOut, later));
        }
        for target in schedule.targets.values_mut() {
            (target.failures, target.state) = (3, State::Waiting(later));
        }
    }
    assert_eq!(std::iter::from_fn(|| schedule.next_dial(later)).count(), MAX_UNRESPONSIVE_DIALS);
    schedule.add_requested(HIGHER, addr(2), later);
    assert_eq!(schedule.next_dial(later).map(|dial| dial.addr), Some(addr(2).into()));
    assert_eq!(schedule.targets.len(), MAX_LEARNED_ADDRS);
    assert!(
        !schedule.addresses_to_save().contains(&(node(MAX_UNRESPONSIVE_DIALS), addr(1))),
        "gone longest"
    );
}

#[test]
fn another_machine_with_the_key_of_this_one_is_looked_for_once() {
    let now = Instant::now();
    let mut schedule = schedule(now, &[]);
    // The second refusal is what a former address of this node gives.
    for (failure, reported) in [(DialFailure::SameKey, true), (DialFailure::TimedOut, false)] {
        schedule.add_requested(ME, addr(1), now);
        let dial = schedule.next_dial(now).unwrap();
        assert_eq!(schedule.on_failed(dial.id, &failure, now), reported);
        assert_eq!(schedule.next_due(), None);
    }
}

#[test]
fn one_node_cannot_take_the_room_of_others() {
    let now = Instant::now();
    let mut schedule = schedule(now, &[]);
    schedule.add_requested(HIGHER, addr(2), now);
    for port in 1..5000 {
        schedule.add_requested(LOWER, addr(port), now);
    }
    let of = |node| schedule.targets.values().filter(|target| target.node == Some(node)).count();
    assert_eq!((of(LOWER), of(HIGHER)), (MAX_LEARNED_PER_NODE, 1));
}

#[test]
fn an_address_of_this_node_is_not_dialed_again() {
    let now = Instant::now();
    let mut schedule = schedule(now, &[1]);
    let dial = schedule.next_dial(now).unwrap();
    assert!(schedule.on_failed(dial.id, &DialFailure::Itself, now), "it was configured");
    assert_eq!(schedule.next_due(), None);
    assert!(schedule.add_discovered(HIGHER, addr(2), now));
    let dial = schedule.next_dial(now).unwrap();
    assert!(!schedule.on_failed(dial.id, &DialFailure::Itself, now), "it was learned");
    assert_eq!(schedule.targets.len(), 1);
}

#[test]
fn a_break_is_mended_quickly_unless_connections_keep_ending_at_once() {
    const SECOND: Duration = Duration::from_secs(1);
    for peer in [LOWER, HIGHER] {
        let mut now = Instant::now();
        let mut schedule = schedule(now, &[]);
        schedule.add_saved(peer, addr(1), now);
        now += SECOND * 60;
        fail_until(&mut schedule, now);
        let mut wait_after = |lasted| {
            schedule.on_connected(peer, now);
            now += lasted;
            schedule.on_disconnected(peer, now);
            schedule.next_due().unwrap() - now
        };
        assert!(wait_after(Duration::ZERO) < SECOND * 2);
        assert!((0..10).all(|_| wait_after(SECOND * 3) < SECOND * 2));
        assert!((0..10).any(|_| wait_after(Duration::ZERO) > SECOND * 10));
    }
}
