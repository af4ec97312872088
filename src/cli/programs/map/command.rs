//! The jobs of `evalmesh map` for a native command.
//!
//! A process observes one command at a time. So each job is this executable again, with the same
//! options and the hidden one `--part`, and does what `evalmesh run` does.
//!
//! A job whose command is running elsewhere is *put off* once, so machines with the same list split
//! it. By its second attempt the answer is usually there.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::num::NonZero;
use std::path::PathBuf;
use std::process::{Output, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};

use serde_json::json;

use super::template::{fill, has_placeholder};
use super::{Job, MapArgs, Runner};
use crate::cli::map_job::{JobArgs, Skipped};
use crate::cli::programs::run;
use crate::cli::{Failure, background, exit};
use crate::id::Digest;

pub(super) struct Commands {
    /// The options of this process, as they were typed.
    options: Vec<OsString>,
    /// The command, with placeholders.
    words: Vec<String>,
    /// Jobs put their reports in here. In the temporary directory, commands would see them.
    data_dir: PathBuf,
    project_files: Option<Digest>,
    jobs: usize,
    started: AtomicUsize,
    ended: AtomicUsize,
}

impl Commands {
    pub(super) async fn new(args: &MapArgs, mut words: Vec<String>) -> Result<Self, Failure> {
        if args.stdin.is_some() || args.run.on.as_deref().is_some_and(|place| place != "here") {
            let message = "--on and --stdin are for wasm and GPU programs, and this is a command";
            return Err(Failure::new(exit::USAGE, message, "native commands always run here"));
        }
        args.run.refuse_program_options(true)?;
        let is_used = words.iter().any(|word| has_placeholder(word));
        words.extend((!is_used).then(|| "{}".to_owned()));
        if args.run.node.may_start_daemon() {
            // Once, instead of by all jobs at the same time. Without a node they run uncached.
            drop(args.run.node.open(&BTreeSet::new()).await);
        }
        #[cfg(unix)]
        let project_files = crate::cli::command::project_files(&args.run.node).await;
        #[cfg(not(unix))]
        let project_files = None;
        let data_dir = args.run.node.data.resolve()?;
        let mut options: Vec<_> = std::env::args_os().skip(1).collect();
        options.truncate(options.len() - args.run.command.len());
        let cores = || std::thread::available_parallelism().map_or(1, NonZero::get);
        let jobs = args.jobs.map_or_else(cores, |jobs| jobs.get().into());
        let (started, ended) = Default::default();
        Ok(Self { options, words, data_dir, project_files, jobs, started, ended })
    }
}

/// What the process of a job does.
pub(super) fn run_job(args: &run::Args, job: &JobArgs) -> Result<u8, Failure> {
    // The job ends with `evalmesh map`, also if only that gets the signal.
    #[cfg(target_os = "linux")]
    let _ = rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::TERM));
    run::run_native(args, Some(job))
}

impl Runner for Commands {
    /// With whether it was cached.
    type Done = (Output, bool);

    fn capacity(&self) -> usize {
        self.jobs
    }

    async fn run(&self, input: &str, may_put_off: bool) -> Result<Option<Self::Done>, Failure> {
        let cannot_start = |error: std::io::Error| {
            Failure::new(exit::FAILED, format!("cannot start it: {error}"), None)
        };
        let number = self.started.fetch_add(1, Ordering::Relaxed);
        let report = Some(self.data_dir.join(format!("map-{}-{number}", std::process::id())));
        let job = JobArgs { report, project_files: self.project_files, may_put_off };
        let after_map = self.options.iter().position(|word| word == "map").map_or(0, |at| at + 1);
        let (before, after) = self.options.split_at(after_map);
        let mut command = background::own_command().map_err(cannot_start)?;
        job.pass_to(command.args(before));
        command.args(after);
        // An input that is the command itself must not be taken for an option.
        command.args(after.last().is_none_or(|last| last != "--").then_some("--"));
        command.args(self.words.iter().map(|word| fill(word, input))).stdin(Stdio::null());
        // The runtime waits for these threads, so running jobs finish when the map ends early.
        let output = tokio::task::spawn_blocking(move || command.output()).await;
        self.ended.fetch_add(1, Ordering::Relaxed);
        let output = output.unwrap_or_else(|error| Err(error.into()));
        let output = output.map_err(cannot_start)?;
        Ok(match job.take_report() {
            Some(Skipped::PutOff) => None,
            skipped => Some((output, skipped == Some(Skipped::Cached))),
        })
    }

    fn judge((output, is_cached): &Self::Done) -> (bool, bool) {
        (output.status.success(), *is_cached)
    }

    fn finish(&self, _: &str, (output, is_cached): Self::Done) -> Result<Job, Failure> {
        let Output { status, stdout, stderr } = output;
        let text =
            |bytes: &[u8]| json!({ "bytes": bytes.len(), "text": str::from_utf8(bytes).ok() });
        let json =
            json!({ "exit": status.code(), "stdout": text(&stdout), "stderr": text(&stderr) });
        let ending =
            || status.code().map_or_else(|| status.to_string(), |code| format!("exit {code}"));
        let failure = (!status.success()).then(ending);
        Ok(Job { stdout: stdout.into(), stderr: stderr.into(), failure, is_cached, json })
    }

    async fn places(&self) -> String {
        let count = |counter: &AtomicUsize| counter.load(Ordering::Relaxed);
        format!(" {} here", count(&self.started) - count(&self.ended))
    }
}
