//! `evalmesh map`: runs a program or command once for each input, and prints the outputs in order.
//!
//! The run for one input is a *job*. The jobs of a program are placed on the fleet (`program`).
//! Those of a native command run here, each in an `evalmesh` process of its own (`command`). This
//! file reads the inputs and prints.

mod command;
mod outputs;
mod program;
mod template;

use std::ffi::OsString;
use std::io::{self, BufRead, IsTerminal};
use std::num::NonZero;
use std::path::Path;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::Value;
use tokio::sync::{Semaphore, mpsc};

use super::answer::failure_json;
use super::run;
use crate::cli::map_job::JobArgs;
use crate::cli::output::{print_if_open, print_to_stderr};
use crate::cli::{Failure, exit, note, printable, runtime};
use crate::live::MAX_AHEAD;

#[derive(Debug, clap::Args)]
#[command(
    override_usage = "evalmesh map [OPTIONS] PROGRAM [ARGS]... [::: INPUTS...]",
    after_help = "Without `:::`, each line of standard input is an input. In ARGS, --file, --stdin \
                  and --output-dir, {} is the input, {.} the input without its extension, {/} its \
                  file name, {/.} both, and {//} its directory. If ARGS, --file and --stdin have \
                  none of them, the input is the last argument.\n\n\
                  Exit status: 0 if all jobs succeeded, 1 if any failed, 125 if evalmesh failed."
)]
pub(crate) struct MapArgs {
    /// How many jobs run at once [default: one for each core; for programs, as many as the fleet
    /// takes].
    #[arg(short, long, value_name = "N")]
    jobs: Option<NonZero<u16>>,
    /// The inputs on standard input end with NUL instead of a line break.
    #[arg(short = '0', long)]
    null: bool,
    /// Start no more jobs once one has failed.
    #[arg(long)]
    halt: bool,
    /// A file that a program gets as its standard input.
    #[arg(long, value_name = "PATH")]
    stdin: Option<String>,
    #[command(flatten)]
    job: JobArgs,
    #[command(flatten)]
    run: run::Args,
}

/// The result of one input.
struct Job {
    stdout: Bytes,
    stderr: Bytes,
    /// How it ended, unless it succeeded.
    failure: Option<String>,
    is_cached: bool,
    /// Its line for `--json`, without the input.
    json: Value,
}

/// What runs the jobs.
trait Runner {
    /// What a job leaves to be done in the order of the inputs.
    type Done;

    /// How many jobs it can have at once.
    fn capacity(&self) -> usize;
    /// `None` if the job is put off, because it is running elsewhere.
    async fn run(&self, input: &str, may_put_off: bool) -> Result<Option<Self::Done>, Failure>;
    /// Whether a job succeeded, and whether it was cached.
    fn judge(done: &Self::Done) -> (bool, bool);
    fn finish(&self, input: &str, done: Self::Done) -> Result<Job, Failure>;
    /// Where jobs run at the moment, for people.
    async fn places(&self) -> String;
}

pub(crate) fn run(args: &MapArgs) -> Result<u8, Failure> {
    if args.job.report.is_some() {
        return command::run_job(&args.run, &args.job);
    }
    let mut sections = args.run.command.split(|word| word == ":::");
    let (words, listed) = (sections.next().unwrap_or_default(), sections.next());
    if words.is_empty() || sections.next().is_some() {
        let message = "expected a program, and at most one `:::`";
        return Err(Failure::new(exit::USAGE, message, "evalmesh map PROGRAM {} ::: INPUTS.."));
    }
    if listed.is_none() && io::stdin().is_terminal() {
        note!("evalmesh: reading inputs from the terminal, one a line; end with Ctrl-D");
    }
    let words = words.iter().map(|word| text(word.clone())).collect::<Result<Vec<_>, _>>()?;
    runtime()?.block_on(async {
        if run::is_native_command(Path::new(&words[0])) {
            run_all(args, listed, &command::Commands::new(args, words).await?).await
        } else {
            let programs = program::Programs::new(args, words).await?;
            let result = run_all(args, listed, &programs).await;
            if listed.is_none() || args.stdin.is_some() || programs.mounts.has_piped_input() {
                programs.mounts.warn_of_later_changes();
            }
            programs.close().await;
            result
        }
    })
}

fn text(word: OsString) -> Result<String, Failure> {
    let not_text =
        |it: OsString| Failure::new(exit::USAGE, format!("{} is not UTF-8", it.display()), None);
    word.into_string().map_err(not_text)
}

/// The inputs, which are read as they are needed. An error stands for an input that is unusable.
fn inputs(listed: Option<&[OsString]>, end: u8) -> impl Stream<Item = Result<String, Failure>> {
    if let Some(listed) = listed {
        return stream::iter(listed.iter().cloned().map(text)).left_stream();
    }
    let (sender, mut lines) = mpsc::channel(MAX_AHEAD);
    // A thread of its own, which does not keep the process from ending.
    std::thread::spawn(move || {
        let unreadable = |error| Failure::unreadable(Path::new("standard input"), &error);
        let text = match crate::windows_text::to_utf8(io::stdin().lock()) {
            Ok(text) => text,
            Err(error) => return drop(sender.blocking_send(Err(unreadable(error)))),
        };
        for line in text.split(end) {
            let is_last = line.is_err();
            let input = line.map_err(unreadable).and_then(|mut line| {
                line.pop_if(|last| end == b'\n' && *last == b'\r');
                let not_text = |_| Failure::new(exit::USAGE, "an input is not UTF-8", None);
                String::from_utf8(line).map_err(not_text)
            });
            let is_empty = input.as_ref().is_ok_and(String::is_empty);
            if (!is_empty && sender.blocking_send(input).is_err()) || is_last {
                break;
            }
        }
    });
    stream::poll_fn(move |context| lines.poll_recv(context)).right_stream()
}

#[derive(Default)]
struct Counts {
    done: AtomicU64,
    cached: AtomicU64,
    failed: AtomicU64,
}

impl std::fmt::Display for Counts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let [done, cached, failed] =
            [&self.done, &self.cached, &self.failed].map(|it| it.load(Ordering::Relaxed));
        write!(f, "{done} done, {cached} cached, {failed} failed")
    }
}

async fn run_all<R: Runner>(
    args: &MapArgs,
    listed: Option<&[OsString]>,
    runner: &R,
) -> Result<u8, Failure> {
    let counts = &Counts::default();
    // No job after this one starts. Earlier ones that were put off still do, to leave no gap.
    let halted_at = &AtomicUsize::new(usize::MAX);
    let permits = &Semaphore::new(runner.capacity());
    let bar = &progress_bar(listed.map(<[_]>::len));
    let run = async |(number, input): (usize, Result<String, Failure>)| {
        let is_halted = || number > halted_at.load(Ordering::Relaxed);
        let (input, done) = match input {
            Ok(input) => (input.clone(), run_in_turn(runner, permits, &input, is_halted).await?),
            Err(failure) => (String::new(), Err(failure)),
        };
        let (is_ok, is_cached) = done.as_ref().map_or((false, false), R::judge);
        counts.done.fetch_add(1, Ordering::Relaxed);
        counts.cached.fetch_add(is_cached.into(), Ordering::Relaxed);
        counts.failed.fetch_add((!is_ok).into(), Ordering::Relaxed);
        if args.halt && !is_ok {
            halted_at.fetch_min(number, Ordering::Relaxed);
        }
        bar.inc(1);
        Some((input, done))
    };
    let printing = async {
        let inputs = inputs(listed, if args.null { 0 } else { b'\n' }).enumerate();
        let (mut jobs, mut has_failed) = (pin!(inputs.map(run).buffered(MAX_AHEAD)), false);
        while let Some(Some((input, done))) = jobs.next().await {
            let job = match done.and_then(|done| runner.finish(&input, done)) {
                Err(failure) if failure.code == exit::NO_NODE => return Err(failure),
                job => job,
            };
            has_failed |= !job.as_ref().is_ok_and(|job| job.failure.is_none());
            let is_read = bar.suspend(|| print(args, &input, job))?;
            let writes_files =
                !args.run.dirs.is_empty() || args.run.printing.output_dir().is_some();
            // The files are wanted even if nobody reads the output, as after `| head`.
            if (!is_read && !writes_files) || (args.halt && has_failed) {
                break;
            }
        }
        Ok(if has_failed { exit::FAILED } else { exit::OK })
    };
    let showing = async {
        while !bar.is_hidden() {
            bar.set_message(format!("{counts}; running{}", runner.places().await));
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        std::future::pending().await
    };
    let result = tokio::select! { result = printing => result, never = showing => never };
    bar.finish_and_clear();
    if args.run.printing.is_verbose() {
        note!("evalmesh: {counts}");
    }
    result
}

/// Runs a job when it gets a permit, unless the map has halted by then. Permits are given in the
/// order of asking, so a job that is put off comes after all that wait already.
async fn run_in_turn<R: Runner>(
    runner: &R,
    permits: &Semaphore,
    input: &str,
    is_halted: impl Fn() -> bool,
) -> Option<Result<R::Done, Failure>> {
    let mut may_put_off = true;
    loop {
        let _permit = permits.acquire().await.expect("it is never closed");
        if is_halted() {
            return None;
        }
        // Boxed, so that a job that waits is small.
        if let Some(done) = Box::pin(runner.run(input, may_put_off)).await.transpose() {
            return Some(done);
        }
        may_put_off = false;
    }
}

/// Hidden unless standard error is a terminal.
fn progress_bar(len: Option<usize>) -> ProgressBar {
    let (bar, template) = match len {
        Some(len) => (ProgressBar::new(len as u64), "{bar:20} {eta} left, {wide_msg}"),
        None => (ProgressBar::no_length(), "{elapsed}, {wide_msg}"),
    };
    bar.with_style(ProgressStyle::with_template(template).expect("a valid template"))
}

/// Prints a job. Returns `false` if nobody reads the output any more.
fn print(args: &MapArgs, input: &str, job: Result<Job, Failure>) -> Result<bool, Failure> {
    let failure = match &job {
        Ok(job) => job.failure.clone(),
        Err(failure) => Some(failure.to_string().trim_start_matches("evalmesh: ").to_owned()),
    };
    if args.run.printing.is_json() {
        let mut line = job.map_or_else(
            |failure| failure_json(&failure),
            |Job { mut json, is_cached, .. }| {
                json["cached"] = is_cached.into();
                json
            },
        );
        line["input"] = input.into();
        return print_if_open(format!("{line}\n").as_bytes());
    }
    let (stdout, stderr): (&[u8], &[u8]) = match &job {
        Ok(job) => (&job.stdout, &job.stderr),
        // Half an output would pass for a whole one among the others.
        Err(failure) => (&[], failure.output.as_ref().map_or(&[], |output| &output.stderr)),
    };
    let is_read = print_if_open(stdout)?;
    print_to_stderr(stderr);
    if let Some(failure) = &failure {
        note!("evalmesh: {input:?} failed: {}", printable(failure));
    }
    Ok(is_read)
}
