//! `evalmesh ledger`: inspects a node's ledger, which is its log on disk. Only `compact` and
//! `repair` change the ledger. The other commands also work while the node runs.
//!
//! Most entries of the ledger record the result of an evaluation. Entries are stored in a series of
//! files, called *segments*.

mod compact;
mod entry;
mod export;
mod repair;
mod show;
mod stats;
mod tail;
mod verify;

use std::io::{ErrorKind, IsTerminal};
use std::path::{Path, PathBuf};

use clap::Subcommand;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

use crate::cli::{DataDir, Failure, Format, exit};
use crate::ledger::{FileStorage, Inspector, OpenError};

const REPAIR_HINT: &str = "`evalmesh ledger repair` drops the damage, and fetches it from peers";

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Show how many entries, segments and bytes there are.
    Stats(stats::Args),
    /// Check all checksums, hashes and signatures, and list the damage.
    Verify(verify::Args),
    /// Drop what is damaged, and fetch it from peers again.
    ///
    /// Lists the answers that no peer has. If there is damage, a background node is restarted; any
    /// other node must be stopped first.
    Repair(repair::Args),
    /// Print the newest entries.
    Tail(tail::Args),
    /// Print one entry in full.
    Show(show::Args),
    /// Print all entries as JSON, one per line.
    Export(export::Args),
    /// Free disk space. The node must not run.
    Compact(compact::Args),
}

/// Runs a subcommand. Returns the exit code of the process.
pub(crate) fn run(command: &Command) -> Result<u8, Failure> {
    match command {
        Command::Stats(args) => stats::run(args),
        Command::Verify(args) => verify::run(args),
        Command::Repair(args) => repair::run(args),
        Command::Tail(args) => tail::run(args),
        Command::Show(args) => show::run(args),
        Command::Export(args) => export::run(args),
        Command::Compact(args) => compact::run(args),
    }
}

/// A node's data directory, opened read-only and without its lock.
struct LedgerDir {
    directory: PathBuf,
    storage: FileStorage,
}

impl LedgerDir {
    fn open(data: &DataDir) -> Result<Self, Failure> {
        let directory = data.resolve()?;
        Ok(Self { storage: FileStorage::read_only(&directory), directory })
    }

    /// Opens the ledger to read it. Fails if there is none.
    fn inspect(&self) -> Result<Inspector<'_>, Failure> {
        Inspector::open(&self.storage)
            .map_err(open_failure)?
            .ok_or_else(|| no_ledger(&self.directory))
    }
}

#[expect(clippy::needless_pass_by_value, reason = "the shape that map_err wants")]
fn open_failure(error: OpenError) -> Failure {
    let hint = if is_damage(&error) { REPAIR_HINT } else { error.hint() };
    Failure::new(exit::DATA_DIR, error.to_string(), hint)
}

/// Whether a ledger cannot be inspected because no segment has a valid header.
fn is_damage(error: &OpenError) -> bool {
    matches!(error, OpenError::Io { source, .. } if source.kind() == ErrorKind::InvalidData)
}

/// The error for a directory without a ledger.
fn no_ledger(directory: &Path) -> Failure {
    let message = format!("there is no ledger in {}", directory.display());
    Failure::new(exit::DATA_DIR, message, "name the data directory of a node with --data")
}

/// A progress bar for bytes. Hidden if stderr is not a terminal.
fn byte_progress(bytes: u64) -> ProgressBar {
    let target = if std::io::stderr().is_terminal() {
        ProgressDrawTarget::stderr()
    } else {
        ProgressDrawTarget::hidden()
    };
    let style =
        ProgressStyle::with_template("{wide_bar} {bytes}/{total_bytes} {bytes_per_sec} {eta}")
            .unwrap_or_else(|_| ProgressStyle::default_bar());
    ProgressBar::with_draw_target(Some(bytes), target).with_style(style)
}

/// A progress bar for segments, whose total is set later. Hidden if stderr is not a terminal.
fn segment_progress() -> ProgressBar {
    let target = if std::io::stderr().is_terminal() {
        ProgressDrawTarget::stderr()
    } else {
        ProgressDrawTarget::hidden()
    };
    let style = ProgressStyle::with_template("{wide_bar} {pos}/{len} segments {eta}")
        .unwrap_or_else(|_| ProgressStyle::default_bar());
    ProgressBar::with_draw_target(Some(0), target).with_style(style)
}
