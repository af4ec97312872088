//! What a keeper fetches next, tries again, and gives up.

use super::*;

fn node(number: u8) -> NodeId {
    NodeId::from_bytes([number; 32])
}

/// A keeper that has listed `count` answers of each of two sources. Those of the second cost more.
fn keeper_with(count: u8) -> Keeper {
    let mut keeper = Keeper::new(1 << 30, 0);
    for number in [1, 2] {
        let mut source = Source::new(EpochId::from_bytes([0; 16]), 0);
        source.next = count.into();
        source.queue.extend((0..count).map(|position| {
            let id = ContentId::of(&[number, position]);
            Wanted {
                is_new: true,
                is_quick: true,
                is_observed: false,
                cost_micros: number.into(),
                answer: ListedAnswer { id, observed_at: None, cost_micros: 0, bytes: 100 },
                source: node(number),
                attempts: 0,
                listed_from: position.into(),
                is_refused: false,
                is_unstored: false,
            }
        }));
        keeper.sources.insert(node(number), source);
    }
    keeper
}

#[derive(Clone, Copy)]
enum Fetch {
    Stored,
    DiskFull,
    Lost,
    Refused,
    NotAccepted,
}

/// Lets the first source serve the keeper in these seconds. Returns the number of fetches.
fn run(keeper: &mut Keeper, seconds: Range<u64>, outcome: Fetch) -> u32 {
    let mut stored = Vec::new();
    let mut fetches = 0;
    for now in seconds.map(|second| Time(Duration::from_secs(second))) {
        keeper.tick(now);
        while let Some(mut wanted) = keeper.take_next(|source| source == node(1)) {
            let id = wanted.answer.id;
            if stored.contains(&id) {
                keeper.on_stored(now, &wanted);
            } else if keeper.admit(now, wanted) {
                fetches += 1;
                wanted.attempts += 1;
                keeper.fetching.insert(FlightId(0), wanted);
                match outcome {
                    Fetch::Stored => stored.push(id),
                    Fetch::DiskFull => drop(keeper.failed_writes.insert(id, now)),
                    Fetch::Refused => keeper.on_refused(FlightId(0), false),
                    Fetch::NotAccepted => keeper.on_refused(FlightId(0), true),
                    Fetch::Lost => {}
                }
                keeper.on_flight_end(now, FlightId(0));
            }
        }
    }
    fetches
}

#[test]
fn an_hour_with_a_full_disk_costs_few_fetches_and_loses_nothing() {
    let mut keeper = keeper_with(100);
    assert!(run(&mut keeper, 0..3600, Fetch::DiskFull) < 3600);
    assert_eq!(keeper.progress(node(1), 100).unstored, 100);
    assert_eq!(run(&mut keeper, 3600..3612, Fetch::Stored), 100);
    assert_eq!(keeper.progress(node(1), 100).waiting, 0);
}

#[test]
fn what_cannot_be_fetched_is_left_out_unless_the_source_has_dropped_it() {
    for (outcome, left_out) in [(Fetch::Lost, 3), (Fetch::NotAccepted, 3), (Fetch::Refused, 0)] {
        let mut keeper = keeper_with(3);
        run(&mut keeper, 0..20, outcome);
        let progress = keeper.progress(node(1), 3);
        assert_eq!((progress.waiting, progress.left_out), (0, left_out));
    }
}

#[test]
fn a_source_comes_first_while_it_hands_over() {
    let mut keeper = keeper_with(3);
    keeper.sources.get_mut(&node(1)).unwrap().handing_over = Some(3);
    assert_eq!(keeper.take_next(|_| true).unwrap().source, node(1));
    keeper.tick(Time::default());
    assert_eq!(keeper.take_next(|_| true).unwrap().source, node(2));
}

#[test]
fn progress_covers_the_log_up_to_the_length_that_was_asked_for() {
    let mut keeper = keeper_with(3);
    let progress = keeper.progress(node(1), 2);
    assert_eq!((progress.is_listed, progress.waiting, progress.bytes), (true, 2, 200));
    assert!(!keeper.progress(node(1), 4).is_listed);
    keeper.sources.get_mut(&node(1)).unwrap().backlog_end = 1;
    assert!(!keeper.progress(node(1), 2).is_listed);
}
