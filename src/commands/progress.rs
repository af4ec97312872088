//! Tells the node that a command runs, how it ended, and what that saved.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::sleep;

use super::key::input::{Input, Inputs, Kind};
use super::key::question::Question;
use super::now;
use crate::client::Host;
use crate::compact::SortCompact;
use crate::id::{ContentId, Digest};
use crate::node::activity::{
    self, ActivityCall, Credit, Lookup, OUTPUT_TAIL_BYTES, Outcome, PROGRESS_INTERVAL, Reason,
    millis,
};
use crate::record::Record;

/// Limit on the changed inputs that a miss names.
const MAX_NAMED: usize = 3;

/// What a command is doing. Clones share it.
#[derive(Clone, Default)]
pub(super) struct Progress(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    waits_for: Option<String>,
    output: VecDeque<u8>,
    /// Whether the start of the output was dropped.
    is_cut: bool,
}

impl Progress {
    pub(super) fn set_waits_for(&self, runner: Option<&str>) {
        self.state().waits_for = runner.map(str::to_owned);
    }

    pub(super) fn add_output(&self, bytes: &[u8]) {
        let mut state = self.state();
        state.output.extend(&bytes[bytes.len().saturating_sub(OUTPUT_TAIL_BYTES + 1)..]);
        let excess = state.output.len().saturating_sub(OUTPUT_TAIL_BYTES);
        state.output.drain(..excess);
        state.is_cut |= excess > 0;
    }

    /// Reports the command for as long as `work` takes. A quick one is never reported. If the node
    /// ends meanwhile, the next report starts its successor.
    pub(super) async fn during<T>(
        &self,
        host: &Host,
        question: &Question,
        work: impl Future<Output = T>,
    ) -> T {
        let (started, mut number) = (now(), None);
        let reporting = async {
            sleep(PROGRESS_INTERVAL / 2).await;
            let number = *number.insert(crate::node::random().map_or(0, u64::from_le_bytes));
            loop {
                let (waits_for, output) = self.snapshot();
                let progress = activity::Progress {
                    line: host.redact(&question.line()),
                    running_ms: millis(started.elapsed()),
                    waits_for,
                    output: host.redact(&output),
                };
                host.tell(ActivityCall::Progress(number, Some(progress))).await;
                sleep(PROGRESS_INTERVAL).await;
            }
        };
        let result = tokio::select! { biased; result = work => result, never = reporting => never };
        if let Some(number) = number {
            host.tell(ActivityCall::Progress(number, None)).await;
        }
        result
    }

    fn snapshot(&self) -> (Option<String>, String) {
        let mut state = self.state();
        let output = String::from_utf8_lossy(state.output.make_contiguous()).into_owned();
        // Redaction would not recognize the rest of a secret whose start was dropped.
        let whole_lines = || output.split_once(['\n', '\r']).unwrap_or_default().1.to_owned();
        (state.waits_for.clone(), if state.is_cut { whole_lines() } else { output })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(super) async fn count(
    host: &Host,
    question: &Question,
    id: Option<ContentId>,
    took: Duration,
    mut outcome: Outcome,
) {
    if let Outcome::Miss { detail, .. } = &mut outcome {
        *detail = host.redact(detail);
    }
    let (kind, name) = (activity::Kind::Command, host.redact(&question.line()).into());
    host.tell(ActivityCall::Count(vec![Lookup { kind, name, id, took, outcome }])).await;
}

/// Counts what cached parts have saved of a run.
pub(super) async fn credit_parts(host: &Host, question: &Question, saved: Option<Duration>) {
    if let Some(saved) = saved {
        let name = host.redact(&question.line()).into();
        host.tell(ActivityCall::Credit(vec![Credit::Parts { name, saved }])).await;
    }
}

/// Why a run with these inputs did not use the answer that was recorded before it. Reads no file.
pub(super) fn why_not(earlier: &Record, inputs: &Inputs) -> (Reason, String) {
    let roots = earlier.trace.iter().flat_map(|trace| &trace.roots);
    let (mut changed, mut is_comparable) = (Vec::new(), true);
    for root in roots {
        // A record has no hashes of variables.
        let Some(input) = Input::from_root(root).filter(|it| it.kind != Kind::Variable) else {
            continue;
        };
        match inputs.get(&input) {
            Some(now) if *now != root.fingerprint => changed.push(input),
            Some(_) => {}
            None => is_comparable = false,
        }
    }
    // The times of files explain less than their contents.
    changed.sort_compact_by_key(|input| input.kind == Kind::Stamp);
    if changed.is_empty() {
        return (if is_comparable { Reason::Unusable } else { Reason::Changed }, String::new());
    }
    let name = |input: &Input| {
        let name = Input::new(input.kind, input.subject()).to_root(Digest::of(b"")).name;
        if name.is_empty() { ".".to_owned() } else { name }
    };
    let named: Vec<_> = changed.iter().take(MAX_NAMED).map(name).collect();
    let more = changed.len() - named.len();
    let more = if more > 0 { format!(" and {more} more") } else { String::new() };
    (Reason::Changed, format!("{}{more}", named.join(", ")))
}
