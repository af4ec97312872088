//! Lets the checks of all agents on a machine take turns.
//!
//! A *slot* is a file that a run locks. That needs no right to write, and ends with the process. To
//! say who it is, the holder also locks a label among its own files. Nested runs are parts of their
//! command, and never get here.
//!
//! Invariant: waiting only spreads the load. Whatever goes wrong here, the command runs.

use std::fs::{File, TryLockError};
use std::io;
use std::time::Duration;

use super::{AgentsDir, Context};
use crate::client::directory::Files;
use crate::commands::{Wait, now};

const SLOTS: &str = "slots";
const LABELS: &str = "running";
const MAX_LABEL_CHARS: usize = 200;
/// The longer a run has waited, the more often it tries. So the first to come mostly goes first.
const POLL_INTERVALS: [Duration; 2] = [Duration::from_millis(200), Duration::from_millis(10)];

/// The right to run. Dropping it frees the slot.
#[derive(Default)]
pub(crate) struct Admission {
    locks: Vec<File>,
    pub(crate) has_waited: bool,
}

pub(super) fn create_slots(dir: &AgentsDir, count: u16) -> io::Result<()> {
    let slots = Files::open(&dir.0)?.create_subdirectory(SLOTS)?;
    (0..count).try_for_each(|number| slots.lock_file(&number.to_string()).map(drop))
}

/// Waits for a slot, but not for longer than the settings allow.
pub(crate) async fn admit(context: &Context, label: &str, on_wait: &dyn Fn(Wait<'_>)) -> Admission {
    let started = now();
    let mut admission = Admission::default();
    if context.settings.slots == 0 {
        return admission;
    }
    let mut has_told = false;
    loop {
        match take_slot(context, label) {
            Ok(None) => {}
            Ok(Some(locks)) => {
                admission.locks = locks;
                break;
            }
            Err(error) => {
                tracing::debug!(%error, "the queue cannot be used");
                break;
            }
        }
        // At the first attempt, a holder may not have written its label yet.
        if admission.has_waited && !has_told {
            on_wait(Wait::Slot(&holders(context)));
            has_told = true;
        }
        let waited = started.elapsed();
        if waited >= context.settings.max_wait {
            on_wait(Wait::GivenUp(context.settings.max_wait));
            break;
        }
        admission.has_waited = true;
        let [longest, shortest] = POLL_INTERVALS;
        tokio::time::sleep(longest.div_f32(1.0 + waited.as_secs_f32()).max(shortest)).await;
    }
    admission
}

/// `None` if all are taken.
fn take_slot(context: &Context, label: &str) -> io::Result<Option<Vec<File>>> {
    let slots = Files::open(&context.dir.0.join(SLOTS))?;
    for name in slot_names(context) {
        let slot = slots.file(&name)?;
        match slot.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => continue,
            Err(TryLockError::Error(error)) => return Err(error),
        }
        let write_label = || {
            let file = context.own_files()?.create_subdirectory(LABELS)?.save(&name, &label)?;
            file.try_lock()?;
            io::Result::Ok(file)
        };
        // On a full disk the holder has no name.
        return Ok(Some(write_label().into_iter().chain([slot]).collect()));
    }
    Ok(None)
}

/// The labels of the runs that have slots, for people.
fn holders(context: &Context) -> String {
    let places = Files::open(&context.dir.0).into_iter().chain(context.dir.all_caches());
    let mut found = Vec::new();
    for labels in places.flat_map(|place| place.subdirectory(LABELS)) {
        for name in slot_names(context) {
            if labels.file(&name).is_ok_and(|file| file.try_lock_shared().is_err())
                && let Ok(Some(label)) = labels.load::<String>(&name)
            {
                found.push(label.chars().take(MAX_LABEL_CHARS).collect::<String>());
            }
        }
    }
    found.truncate(context.settings.slots.into());
    if found.is_empty() { "another check".to_owned() } else { found.join("; ") }
}

fn slot_names(context: &Context) -> impl Iterator<Item = String> {
    (0..context.settings.slots).map(|number| number.to_string())
}
