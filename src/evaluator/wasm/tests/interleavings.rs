//! Runs `cache.rs` in many thread interleavings, with the locks of the model checker shuttle.
//!
//! Errors stand for programs, since they are cached in the same way and need no compiler.

use shuttle::rand::Rng;
use shuttle::sync::Mutex;
use shuttle::thread;

use crate::error::{EvalError, Refusal};
use crate::evaluator::wasm::cache_report::{self, Counters};
use crate::evaluator::wasm::engine::Flavour;
use crate::evaluator::wasm::{engine, limits, program};
use crate::id::Digest;
use crate::interleavings::explore;

#[expect(clippy::duplicate_mod, reason = "the same file on other locks is the point")]
#[expect(dead_code, reason = "the model only uses blocking waits")]
#[path = "../cache.rs"]
mod cache;

use self::cache::{Key, ProgramCache};
use self::sync::Arc;

mod sync {
    pub(super) use shuttle::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
}

const ASKERS: usize = 3;

fn key() -> Key {
    Key { digest: Digest::of(b"program"), flavour: Flavour::Portable }
}

fn refusal(made: usize) -> EvalError {
    Refusal::Malformed(format!("making {made}")).into()
}

/// How a compilation ends.
#[derive(Debug, Clone, Copy, PartialEq)]
enum End {
    /// With an error that is cached.
    Kept,
    /// With an error that is not cached.
    Busy,
    /// It was dropped.
    Dropped,
}

/// Several threads get one program while it is compiled. Returns how many compilations started, and
/// the results of the threads that waited.
fn race(end: End, impatient: bool) -> (usize, Vec<EvalError>) {
    let (programs, begun) = (ProgramCache::new(1 << 20), Arc::new(Mutex::new(0)));
    let askers = (0..ASKERS).map(|asker| {
        let (programs, begun) = (programs.clone(), begun.clone());
        thread::spawn(move || {
            let gives_up = impatient && asker == 0;
            let check_deadline = || if gives_up { Err(EvalError::Cancelled) } else { Ok(()) };
            let make = |making: cache::PendingProgram| {
                let number = {
                    let mut begun = begun.lock().unwrap();
                    *begun += 1;
                    *begun
                };
                thread::spawn(move || match end {
                    End::Kept => making.finish(Err(refusal(number))),
                    End::Busy => making.finish(Err(EvalError::Cancelled)),
                    End::Dropped => drop(making),
                });
            };
            programs
                .get_or_compile(key(), 7, &Counters::default(), make)
                .wait(check_deadline)
                .err()
                .expect("no program is ever made here")
        })
    });
    let askers: Vec<_> = askers.collect();
    let results: Vec<_> =
        askers.into_iter().map(|asker| asker.join().expect("it does not panic")).collect();
    let begun = *begun.lock().unwrap();
    (begun, results)
}

#[test]
fn a_program_is_compiled_once() {
    explore(|| {
        let (begun, results) = race(End::Kept, false);
        assert_eq!(begun, 1, "compiled more than once");
        assert_eq!(results, vec![refusal(1); ASKERS]);
    });
}

#[test]
fn a_caller_that_gives_up_does_not_affect_others() {
    explore(|| {
        let (begun, results) = race(End::Kept, true);
        assert_eq!(begun, 1, "compiled more than once");
        assert!(results[0] == EvalError::Cancelled || results[0] == refusal(1));
        assert_eq!(results[1..], vec![refusal(1); ASKERS - 1]);
    });
}

#[test]
fn a_dropped_compilation_ends_all_waits() {
    explore(|| {
        let end = if shuttle::rand::thread_rng().gen_bool(0.5) { End::Dropped } else { End::Busy };
        let (begun, results) = race(end, false);
        assert!((1..=ASKERS).contains(&begun), "{begun}");
        let busy = EvalError::Busy { what: "compile queue".to_owned(), bound: 7 };
        let expected = if end == End::Dropped { busy } else { EvalError::Cancelled };
        assert_eq!(results, vec![expected; ASKERS]);
    });
}
