//! Judges a play: the built-in checks, the report of a deadlock, and whether it repeats.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::sync::Arc;

use super::{Play, World};
use crate::cassette::{CassetteOptions, CassetteWriter, Lookup};
use crate::error::NotHeld;
use crate::eval::Origin;
use crate::fabric::Time;
use crate::id::EpochId;
use crate::ledger::OpenParams;
use crate::request::{AnswerFrom, Class};
use crate::sim::NodeIndex;
use crate::sim::check::{self, Check};
use crate::sim::fleet::process::BUSY;
use crate::sim::fleet::trace::{Entry, Kind, Problem};
use crate::sim::history::{Asked, Evaluated, Outcome, Source};
use crate::simulated::Ended;

impl World<'_> {
    /// Completes the history, and says why the play has failed, if it has.
    pub(super) fn judge(&mut self, entries: &[Entry], has_ended: bool) -> Option<Problem> {
        self.history.end = Time(self.trace.now());
        for entry in entries {
            self.add_to_history(entry);
        }
        let is_used = |check: &Check| CHECKS.contains(&check.name);
        let checks: Vec<_> = check::ALL.iter().copied().filter(is_used).collect();
        assert_eq!(checks.len(), CHECKS.len(), "a check has lost its name");
        let violations = check::find_violations(&checks, &self.history, false);
        let violation = violations.first().map(|it| failed_check(it.check, &it.what));
        let problem = self.trace.problem().map(|mut problem| {
            if problem.cause == BUSY {
                problem.message += &self.who_waits(entries);
            }
            problem
        });
        problem.or(violation).or_else(|| impure_tool(entries)).or_else(|| {
            let (limit, waiting) = (self.settings.time_limit, self.who_waits(entries));
            let message = format!("deadlock: the test has not ended after {limit:?}{waiting}");
            (!has_ended).then(|| Problem::new("deadlock", message))
        })
    }

    fn add_to_history(&mut self, entry: &Entry) {
        let (Some(node), at) = (entry.node, Time(entry.from)) else { return };
        let (id, class) = match &entry.kind {
            Kind::Ask { id, class, .. } => {
                let outcomes = entry.end.iter().map(|(at, ended)| (Time(*at), outcome(ended)));
                return self.history.asks.push(Asked {
                    at,
                    node,
                    id: *id,
                    class: class.clone(),
                    answer_from: AnswerFrom::Anywhere,
                    timeout: None,
                    steps: None,
                    expected: None,
                    probe: false,
                    outcomes: outcomes.collect(),
                });
            }
            // The answer may be the list of what the tool read, on which nodes need not agree.
            Kind::Evaluation { id, class, is_tool: true } if class.is_memoised() => {
                (*id, Class::Observed)
            }
            Kind::Evaluation { id, class, .. } => (*id, class.clone()),
            // It may coincide with an evaluation, and differ from it.
            Kind::Record(id) => (*id, Class::Effectful),
            Kind::Call(_) | Kind::Run | Kind::PureResult(_) => return,
        };
        let result = match &entry.end {
            Some((_, Ended::Answered { answer, .. })) => Some(Ok(*answer)),
            Some((_, Ended::Failed(error))) => Some(Err(error.clone())),
            _ => None,
        };
        let to = entry.end.as_ref().map(|(at, _)| Time(*at));
        self.history.evaluations.push(Evaluated { node, id, class, from: at, to, result });
    }

    /// After a power failure: checks that the disk has all that the node has called durable.
    pub(super) fn check_durable(&mut self, node: NodeIndex) {
        let of_node = &self.history.nodes[node];
        if of_node.bit_rot || of_node.restored {
            return;
        }
        let params = OpenParams::new(of_node.id, EpochId::from_bytes(self.rng.bytes()), 0);
        let storage = Arc::new(self.machines[node].disk.copy());
        // If this fails, so does the node's next start.
        let Ok((writer, _)) = CassetteWriter::open(storage, &params, CassetteOptions::default())
        else {
            return;
        };
        let is_lost = |entry: &&Entry| {
            let (Kind::Record(id) | Kind::Ask { id, class: Class::Observed, .. }) = entry.kind
            else {
                return false;
            };
            let Some((_, Ended::Answered { origin, is_recorded: true, .. })) = entry.end else {
                return false;
            };
            (entry.node, origin) == (Some(node), Origin::Computed)
                && matches!(writer.cassette().lookup(id), Ok(Lookup::Miss(NotHeld::NeverSeen)))
        };
        if let Some(entry) = self.trace.entries().iter().find(is_lost) {
            self.trace
                .fail(failed_check("durable survives", &format!("a crash lost this: {entry}")));
        }
    }

    /// A line for each agent that has not ended, and for each call that it or its node is in.
    fn who_waits(&self, entries: &[Entry]) -> String {
        let mut lines = Vec::new();
        for (node, machine) in self.machines.iter().enumerate() {
            let is_open = |it: &&Entry| it.node == Some(node) && it.end.is_none() && it.is_users();
            let open: Vec<_> = entries.iter().filter(is_open).map(Entry::to_string).collect();
            let state = match &machine.running {
                None => "is on a machine that is down",
                Some(_) if machine.paused_until > self.trace.now() => "is on a paused machine",
                Some(_) if open.is_empty() => "waits, but not for a tool or a request",
                Some(_) => "has not ended",
            };
            for agent in machine.agents.iter().filter(|agent| !agent.is_done.get()) {
                lines.push(format!("the agent on node {node} ({}) {state}", agent.spawned_at));
            }
            lines.extend(open);
        }
        let mut text = String::new();
        for line in lines.iter().take(MAX_LINES) {
            let _ = write!(text, "\n  {line}");
        }
        if lines.len() > MAX_LINES {
            let _ = write!(text, "\n  and {} more", lines.len() - MAX_LINES);
        }
        text
    }
}

impl Play {
    /// How another play of the same seed differs from this one, if it does.
    pub(in crate::sim::fleet) fn difference(&self, other: &Self) -> Option<Problem> {
        let cause = |play: &Self| play.problem.as_ref().map(|problem| problem.cause.clone());
        let count = self.entries.len().max(other.entries.len());
        let differing = (0..count).find(|at| self.entries.get(*at) != other.entries.get(*at));
        let [first, second] = if let Some(at) = differing {
            [self, other]
                .map(|play| play.entries.get(at).map_or("nothing".into(), Entry::to_string))
        } else if (self.history.end, self.frames_hash, cause(self))
            != (other.history.end, other.frames_hash, cause(other))
        {
            [self, other].map(|play| {
                let (end, hash) = (play.history.end.0, play.frames_hash);
                format!("the test ends at {end:.3?}, after messages with the hash {hash:016x}")
            })
        } else {
            return None;
        };
        let mut message = format!(
            "the seed does not repeat: the code depends on something that is not simulated, such \
             as the real clock, a thread, a `select!` that is not `biased`, the order of a \
             `HashMap`, or a value from an earlier run\n  \
             first run:  {first}\n  second run: {second}"
        );
        if let Some(problem) = self.problem.as_ref().or(other.problem.as_ref()) {
            let _ = write!(message, "\none of the runs failed: {}", problem.message);
        }
        Some(Problem::new("does not repeat", message))
    }
}

fn outcome(ended: &Ended) -> Outcome {
    match ended {
        Ended::Answered { answer, origin, .. } => {
            let source = match origin {
                Origin::Computed => Source::Computed,
                Origin::Peer(peer) => Source::Peer(*peer),
                Origin::Ram | Origin::Disk => Source::Memory,
            };
            Outcome::Answered { answer: *answer, source }
        }
        Ended::Failed(error) => Outcome::Error(error.clone()),
        Ended::Panicked | Ended::Dropped => Outcome::Abandoned,
    }
}

/// Finds a reproducible tool that had two results for the same arguments and inputs.
fn impure_tool(entries: &[Entry]) -> Option<Problem> {
    let mut results = BTreeMap::new();
    entries.iter().find_map(|entry| {
        let (Kind::PureResult(id), Some((_, Ended::Answered { answer, .. }))) =
            (&entry.kind, &entry.end)
        else {
            return None;
        };
        let (known, earlier) = *results.entry(id).or_insert((answer, entry));
        (known != answer).then(|| {
            let what = format!(
                "the tool `{}` gave two results for the same inputs; read all of them through its \
                 `Call`, or declare it `observed`\n  {earlier}\n  {entry}",
                entry.name
            );
            failed_check("tools are reproducible", &what)
        })
    })
}

fn failed_check(name: &str, what: &str) -> Problem {
    Problem::new(name, format!("the check \"{name}\" failed: {what}"))
}

/// The checks of scenarios for which a play records enough.
const CHECKS: [&str; 4] =
    ["delivered is evaluated", "one evaluation at a time", "honest nodes agree", "bounds hold"];
/// The length of the report of a deadlock.
const MAX_LINES: usize = 40;
