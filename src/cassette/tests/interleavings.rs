//! Group commit under many orders of its threads: `recorder.rs` itself, on shuttle's threads, locks
//! and channels and a clock of chance.

use std::sync::Arc;

use shuttle::rand::Rng;
use shuttle::thread;

use super::{id, identity, observed, open, opening, text};
use crate::cassette::{
    CassetteOptions, CassetteWriter, Recorded, budget, options, prepared, reader, writer,
};
use crate::interleavings::explore;
use crate::ledger::{FaultyStorage, LedgerError, MemoryStorage, Op};
use crate::reply::Reply;
use crate::request::Class;

#[expect(clippy::duplicate_mod, reason = "the same file on other threads is the point")]
#[expect(unreachable_pub, dead_code, reason = "it is public where it ships")]
#[path = "../recorder.rs"]
mod recorder;

use self::recorder::{OnDurable, Recorder, RecorderHandle};

mod sync {
    pub(super) use shuttle::sync::{Arc, Mutex, RwLock, atomic};

    pub(super) use crate::interleavings::mpsc;
}

/// So small that queues and groups are full in many orders.
mod limits {
    use std::time::Duration;

    pub(super) const MAX_GROUP_BYTES: usize = 1000;
    pub(super) const MAX_GROUP_WAIT: Duration = Duration::from_millis(10);
    pub(super) const GROUP_IDLE_TIMEOUT: Duration = Duration::from_micros(60);
    pub(super) const MIN_GROUP_TO_WAIT: usize = 1;
    pub(super) const RECORD_OVERHEAD: u64 = 1;
    pub(super) const RECORDER_BYTES: u64 = 20;
    pub(super) const MAX_GROUP_OPS: usize = 2;
    pub(super) const MAX_QUEUED_OPS: usize = 3;
}

/// A batch may wait for 5 ms; every look at this clock may take longer or shorter than that.
mod clock {
    use std::sync::OnceLock;
    use std::sync::atomic::{AtomicU64, Ordering};
    use std::time::{Duration, Instant};

    use shuttle::rand::Rng;

    static START: OnceLock<Instant> = OnceLock::new();
    static PASSED: AtomicU64 = AtomicU64::new(0);

    #[expect(
        clippy::disallowed_methods,
        reason = "only differences of times are looked at, and those are drawn"
    )]
    pub(super) fn now() -> Instant {
        let passed =
            PASSED.fetch_add(shuttle::rand::thread_rng().gen_range(0..8), Ordering::SeqCst);
        *START.get_or_init(Instant::now) + Duration::from_millis(passed)
    }
}

type Answers = Arc<sync::Mutex<Vec<(u64, Result<Recorded, LedgerError>)>>>;

fn class(n: u64) -> Class {
    if n.is_multiple_of(2) { Class::Observed } else { Class::Portable }
}

/// Asks to record the reply to question `n`; the answer is noted, and that what it says is shown
/// already.
fn ask(recorder: &RecorderHandle, n: u64, answers: &Answers) {
    let (record, bytes) = observed(&identity(), n, class(n), &Reply::ok(format!("reply {n}")));
    let (answers, cassette) = (answers.clone(), recorder.cassette().clone());
    recorder.record(record, bytes, move |result| {
        if let Ok(recorded) = &result {
            assert!(
                recorded.durable || class(n) == Class::Portable,
                "question {n} is acknowledged before its sync"
            );
            assert_eq!(
                text(&cassette, n),
                Ok(format!("reply {n}")),
                "acknowledged before it is shown"
            );
        }
        answers.lock().unwrap().push((n, result));
    });
}

fn join(callers: Vec<thread::JoinHandle<()>>) {
    for caller in callers {
        caller.join().expect("it does not panic");
    }
}

fn only_growing() -> OnDurable {
    let last = std::sync::atomic::AtomicU64::new(0);
    Box::new(move |length| {
        assert!(
            last.swap(length, std::sync::atomic::Ordering::SeqCst) < length,
            "the durable length went back"
        );
    })
}

/// Every question has one answer; what was answered well is there.
fn judge(
    answers: &Answers,
    asked: impl Iterator<Item = u64>,
    storage: &MemoryStorage,
    why_not: fn(&LedgerError) -> bool,
) {
    let mut answers = std::mem::take(&mut *answers.lock().unwrap());
    answers.sort_by_key(|(n, _)| *n);
    assert!(asked.eq(answers.iter().map(|(n, _)| *n)), "not one answer each: {answers:?}");
    storage.crash();
    let cassette = open(storage, 2).cassette();
    for (n, answer) in answers {
        match answer {
            Ok(_) => assert_eq!(
                text(&cassette, n),
                Ok(format!("reply {n}")),
                "what was acknowledged is gone"
            ),
            Err(LedgerError::Busy { .. }) => {
                assert!(text(&cassette, n).is_err(), "refused, and recorded all the same")
            }
            Err(error) => assert!(why_not(&error), "{error}"),
        }
    }
}

#[test]
fn whoever_asks_while_it_closes_is_answered_once_and_what_was_acknowledged_stays() {
    explore(|| {
        let storage = MemoryStorage::new();
        let answers = Answers::default();
        let recorder = Recorder::start(open(&storage, 1), Some(only_growing())).expect("a thread");
        let callers: Vec<_> = (0..3)
            .map(|caller| {
                let (recorder, answers) = (recorder.clone(), answers.clone());
                thread::spawn(move || {
                    (caller * 2..caller * 2 + 2).for_each(|n| ask(&recorder, n, &answers))
                })
            })
            .collect();
        let early = shuttle::rand::thread_rng().gen_bool(0.5);
        let closed = early.then(|| recorder.close());
        join(callers);
        let length = closed.unwrap_or_else(|| recorder.close()).expect("the disk is sound");
        assert_eq!(recorder.cassette().ledger().durable(), length, "closed and not durable");
        assert!(matches!(recorder.close(), Err(LedgerError::Closed)));
        judge(&answers, 0..6, &storage, |error| matches!(error, LedgerError::Closed));
    });
}

#[test]
fn the_last_handle_may_go_away_in_any_thread() {
    explore(|| {
        let storage = MemoryStorage::new();
        let answers = Answers::default();
        let recorder = Recorder::start(open(&storage, 1), None).expect("a thread");
        let callers: Vec<_> = (0..2)
            .map(|n| {
                let (recorder, answers) = (recorder.clone(), answers.clone());
                thread::spawn(move || ask(&recorder, n, &answers))
            })
            .collect();
        // A completion that holds the last handle ends the thread from within.
        let (last, held) = (recorder.clone(), answers.clone());
        recorder.retract(id(9), Reply::ok("x").answer(), 1, move |result| {
            drop(last);
            held.lock().unwrap().push((2, result));
        });
        drop(recorder);
        join(callers);
        while answers.lock().unwrap().len() < 3 {
            thread::yield_now();
        }
    });
}

#[test]
fn a_disk_that_fails_at_any_sync_takes_nothing_that_was_acknowledged_as_durable() {
    explore(|| {
        let storage = MemoryStorage::new();
        let faulty = FaultyStorage::new(storage.clone());
        let options = CassetteOptions::default();
        let (writer, _) =
            CassetteWriter::open(Arc::new(faulty.clone()), &opening(1), options).expect("opens");
        let answers = Answers::default();
        let recorder = Recorder::start(writer, Some(only_growing())).expect("a thread");
        faulty.fail(
            Some(Op::Sync),
            shuttle::rand::thread_rng().gen_range(0..4),
            std::io::ErrorKind::Other,
        );
        let callers: Vec<_> = (0..3)
            .map(|caller| {
                let (recorder, answers) = (recorder.clone(), answers.clone());
                // Even numbers only: observations, which are durable or refused.
                thread::spawn(move || {
                    for n in [caller * 4, caller * 4 + 2] {
                        ask(&recorder, n, &answers);
                    }
                })
            })
            .collect();
        join(callers);
        let _ = recorder.close();
        judge(&answers, (0..12).step_by(2), &storage, |error| {
            matches!(error, LedgerError::Io { .. } | LedgerError::Poisoned { .. })
        });
    });
}
