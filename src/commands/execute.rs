//! Runs a command under observation, and classifies the run: an answer, or why there is none.

use std::io;
use std::process::ExitStatus;
use std::sync::Arc;
use std::time::Duration;

use super::key::input::Inputs;
use super::key::question::Question;
use super::lookup::nested::Tripwire;
use super::parts::{PartCache, Parts, Tally};
use super::progress::Progress;
use super::reasons::unrecordable::Unrecordable;
use super::record::answer::Answer;
use super::timer::Timer;
use super::watcher::Watcher;
use super::watcher::declared;
use super::watcher::interference::{Mark, Writes};
use super::workspace::history::History;
use super::{FILE_CLOCK_LAG, crash_status, wall_clock as now};
use crate::memo::refuted::Supplier;
use crate::message::Subject;
use crate::observe;

/// A run that has ended.
pub(super) struct Execution {
    pub(super) status: ExitStatus,
    pub(super) timed_out: bool,
    pub(super) took: Duration,
    /// The first error in passing its output on.
    pub(super) output_error: Option<io::ErrorKind>,
    pub(super) answer: Result<Answer, Unrecordable>,
    /// What it has read, if it has failed and that is known.
    pub(super) failed_on: Option<Inputs>,
    pub(super) parts: Tally,
    /// All its parts, if one was flaky.
    pub(super) flaky_parts: Vec<Subject>,
    /// The patterns of the variables that its tools read.
    pub(super) tool_variables: Vec<String>,
}

/// Blocks until the command has exited. Fails if it could not be started.
pub(super) fn execute(
    question: &Question,
    history: &History,
    progress: Progress,
    part_cache: Option<PartCache>,
    expired_until: u64,
) -> io::Result<Execution> {
    // Declared inputs are fingerprinted before the run, so that a change during it is detected.
    let declared = question.declared_inputs().map(|globs| declared::inputs(question, globs));
    let mut command = question.command();
    let tripwire = declared.as_ref().map(|_| Tripwire::set(&mut command));
    let (origins, mut parts) = (Arc::new(history.origins()), Tally::default());
    let writes = Writes::default();
    let mut watcher = Watcher::new(question, &origins, progress);
    watcher.announce_to(&writes);
    watcher.expire_results(expired_until);
    let (started, timer) = (now(), question.timeout.map(Timer::start));
    let ended = if let Some(embedding) = &question.embedding {
        let (ended, output) = observe::capture(&command, &embedding.is_cancelled, &mut watcher)?;
        embedding.output.get_or_init(|| output);
        ended
    } else if let Some(cache) = part_cache {
        let mut sink =
            Parts::new(question, &mut watcher, Arc::clone(&origins), history, &writes, cache);
        let ended = observe::run(&command, &mut sink);
        parts = sink.finish();
        ended?
    } else {
        observe::run(&command, &mut watcher)?
    };
    let (timed_out, run) = (timer.is_some_and(Timer::stop), started..now());
    let took = run.end.duration_since(started).unwrap_or_default();

    let (end, cost, mut tool_variables) = (writes.mark(), watcher.cost(), watcher.tool_variables());
    let (output, objection) = (watcher.take_output(), watcher.objection(ended.status.success()));
    let used_parts = std::mem::take(&mut parts.used);
    let subjects = used_parts.iter().filter_map(|part| part.subject);
    let flaky_parts = if parts.has_flaky { subjects.collect() } else { Vec::new() };
    let crash = crash_status(ended.status);
    let failed_on = (ended.is_observed && !ended.status.success()).then(|| watcher.inputs_seen());
    let classify = || {
        let code = match (ended.status.code().or(crash), objection) {
            _ if timed_out => Err(Unrecordable::TimedOut),
            (None, _) => Err(Unrecordable::Signal),
            (_, Some(objection)) => Err(objection),
            // A background process of the command may still read or write files.
            _ if ended.left_running => Err(Unrecordable::LeftRunning),
            (Some(code), None) => Ok(code),
        };
        let observed = match declared {
            Some(_) if tripwire.is_some_and(|it| !it.is_intact()) => Err(Unrecordable::AlwaysRuns(
                "declared inputs and a nested run of evalmesh".to_owned(),
            )),
            Some(inputs) => inputs.and_then(|inputs| declared::verify(question, inputs)),
            None if !ended.is_observed => {
                Err(observe::obstacle().map_or(Unrecordable::NotObserved, Unrecordable::Obstacle))
            }
            // What its jobs built has a known origin, even if a test then used the network.
            None if code.is_ok() || watcher.has_seen_all() && !ended.left_running => {
                watcher.finish(ended.status.success())
            }
            None => code.clone().and(Err(Unrecordable::NotObserved)),
        };
        let mut observed = match observed {
            Ok(observed) => observed,
            Err(reason) => return Err(code.err().unwrap_or(reason)),
        };
        // The sources of skipped jobs are known only now.
        tool_variables.extend_from_slice(&observed.tool_variables);
        let outputs = std::mem::take(&mut observed.outputs);
        if let Err(reason) = writes.check(Mark::default(), end, &outputs) {
            return Err(code.err().unwrap_or(reason));
        }
        observed.parts.extend(used_parts);
        observed.generated.suppliers = Supplier::of(&observed.parts);
        history.add_origins(&observed.generated);
        let run = run.start - FILE_CLOCK_LAG..run.end;
        let mut answer = Answer::new(question, code?, &run, cost, output, observed)?;
        // The files have been read only now.
        writes.check(Mark::default(), end, &outputs)?;
        answer.reply.facts.duration = took;
        answer.unfit = Unrecordable::of_comparable(crash.is_some(), parts.has_flaky);
        Ok(answer)
    };
    let (status, output_error) = (ended.status, ended.output_error);
    let answer = classify();
    Ok(Execution {
        status,
        timed_out,
        took,
        output_error,
        answer,
        failed_on,
        parts,
        flaky_parts,
        tool_variables,
    })
}
