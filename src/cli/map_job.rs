//! What `evalmesh map` and the process of one of its native jobs tell each other.
//!
//! The exit status and output of that process are the command's, so it reports through a file.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use crate::id::Digest;

/// The hidden options with which `evalmesh map` runs a single job.
#[derive(Debug, clap::Args)]
pub(crate) struct JobArgs {
    /// The file for the job's report.
    #[arg(long = "part", hide = true)]
    pub(crate) report: Option<PathBuf>,
    /// The hash of the project's files before the first job.
    #[arg(long = "part-files", hide = true)]
    pub(crate) project_files: Option<Digest>,
    /// Do not wait for another run of the same command.
    #[arg(long = "part-may-put-off", hide = true)]
    pub(crate) may_put_off: bool,
}

/// Why a job has not run its command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Skipped {
    Cached,
    PutOff,
}

impl Skipped {
    /// Each has an empty file of its own, which fits on a full disk and is never half written.
    fn extension(self) -> &'static str {
        match self {
            Self::Cached => "",
            Self::PutOff => "later",
        }
    }
}

impl JobArgs {
    pub(crate) fn pass_to(&self, command: &mut Command) {
        if let Some(report) = &self.report {
            command.arg("--part").arg(report);
        }
        command.args(self.project_files.map(|files| format!("--part-files={files}")));
        command.args(self.may_put_off.then_some("--part-may-put-off"));
    }

    #[cfg(unix)]
    pub(crate) fn report(&self, skipped: Skipped) -> std::io::Result<()> {
        let Some(report) = &self.report else { return Ok(()) };
        fs::write(report.with_extension(skipped.extension()), "")
    }

    /// Reads and removes the report of a job that has ended.
    pub(crate) fn take_report(&self) -> Option<Skipped> {
        let report = self.report.as_ref()?;
        let was_there =
            |it: &Skipped| fs::remove_file(report.with_extension(it.extension())).is_ok();
        [Skipped::Cached, Skipped::PutOff].into_iter().find(was_there)
    }
}
