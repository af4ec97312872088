//! Skips the heartbeats of a fleet in which nothing else happens.
//!
//! While the nodes *doze*, their loops are not run and the clocks of those loops stand still, so no
//! node takes another for dead. Agents and tools go on in simulated time. All nodes wake together,
//! before any of them gets work or a fault.

use std::time::Duration;

use super::{Event, World};

/// For how long after work or a fault the nodes stay awake. That is longer than they need to notice
/// a failure, and than leases last.
const SETTLING_TIME: Duration = Duration::from_secs(15);
/// The longest doze. It is by how much a follower may give up late.
const MAX_DOZE: Duration = Duration::from_mins(1);
/// How long the nodes are awake between two dozes, so that what they repeat makes progress.
const AWAKE_TIME: Duration = Duration::from_secs(1);
/// When to look again if the nodes are not idle. It does not divide a heartbeat interval.
const RETRY_DELAY: Duration = Duration::from_millis(370);

#[derive(Default)]
pub(super) struct Idle {
    last_work_at: Duration,
    dozing_since: Option<Duration>,
}

impl World<'_> {
    pub(super) fn note_work(&mut self) {
        self.idle.last_work_at = self.trace.now();
        self.wake();
    }

    /// Begins or ends a doze if that is due, and schedules the next check.
    pub(super) fn check_idle(&mut self) {
        let now = self.trace.now();
        let settled_at = self.idle.last_work_at + SETTLING_TIME;
        let next = if self.idle.dozing_since.is_some() {
            self.wake();
            now + AWAKE_TIME
        } else if now < settled_at {
            settled_at
        } else if self.may_doze() {
            self.idle.dozing_since = Some(now);
            self.machines.iter_mut().for_each(|machine| machine.is_dozing = true);
            now + MAX_DOZE
        } else {
            now + RETRY_DELAY
        };
        self.schedule(next, Event::CheckIdle);
    }

    fn may_doze(&self) -> bool {
        let now = self.trace.now();
        // A machine that resumes has a backlog of messages, and is a fault that ends.
        if self
            .machines
            .iter()
            .any(|machine| machine.paused_until.saturating_add(SETTLING_TIME) > now)
        {
            return false;
        }
        let mut nodes = self.machines.iter().filter_map(|machine| machine.running.as_ref());
        nodes.all(|running| running.node.only_waits()) && !self.agenda.has_frames()
    }

    pub(super) fn wake(&mut self) {
        let Some(since) = self.idle.dozing_since.take() else { return };
        let slept = self.trace.now().saturating_sub(since);
        for node in 0..self.machines.len() {
            self.machines[node].is_dozing = false;
            self.machines[node].with_node(|node| node.skip(slept));
            self.run_soon(node);
        }
    }
}
