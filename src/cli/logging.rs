//! The log of `evalmesh up`: standard error, or a file that is rotated by size. The file replaces
//! standard error, so that it also gets the message of a panic.
//!
//! `evalmesh run` logs to standard error, and only if `EVALMESH_LOG` is set.

use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::writer::BoxMakeWriter;

use super::{Failure, Format, exit};
use crate::private_files;

/// A larger file is renamed, and a new one begun.
const MAX_BYTES: u64 = 4 * 1024 * 1024;
/// How many renamed files are kept. They end in `.1`, the newest, `.2` and so on.
const OLD_FILES: u32 = 3;
const FILTER_VARIABLE: &str = "EVALMESH_LOG";
/// Further lines that would have to wait for the end of a command are dropped.
const MAX_HELD_BYTES: usize = 16 * 1024 * 1024;

/// The lines that wait for the end of a command. `None` if they need not wait.
static HELD: Mutex<Option<Vec<u8>>> = Mutex::new(None);

#[derive(Debug, clap::Args)]
pub(super) struct LogArgs {
    /// Log to this file instead of standard error. It is rotated at 4 MiB.
    #[arg(long, value_name = "FILE")]
    log_file: Option<PathBuf>,
    /// The format of the log. With `json` each line is one object.
    #[arg(long, value_name = "FORMAT", env = "EVALMESH_LOG_FORMAT", default_value = "text")]
    log_format: Format,
}

/// Starts to log, filtered by `EVALMESH_LOG`. `default_file` applies without `--log-file`.
pub(super) fn init(args: &LogArgs, default_file: Option<PathBuf>) -> Result<(), Failure> {
    let file = args.log_file.clone().or(default_file);
    if let Some(path) = &file {
        open(path).and_then(|file| redirect_stderr(&file)).map_err(|error| {
            let message = format!("cannot log to {}: {error}", path.display());
            Failure::new(exit::DATA_DIR, message, "check the path and its permissions")
        })?;
    }
    let file = file.map(Mutex::new);
    let writer = move || {
        if let Some(path) = &file {
            // If this fails, the log goes on in the old file.
            drop(rotate_if_large(&path.lock().unwrap_or_else(PoisonError::into_inner)));
        }
        io::stderr()
    };
    let filter = EnvFilter::try_from_env(FILTER_VARIABLE)
        .unwrap_or_else(|_| EnvFilter::new("evalmesh=info"));
    install(filter, BoxMakeWriter::new(writer), args.log_format);
    Ok(())
}

/// Starts to log if `EVALMESH_LOG` is set. A run within another one does not, since its lines would
/// be recorded as output.
pub(super) fn init_for_run() {
    #[cfg(unix)]
    if std::env::var_os(crate::commands::NESTED_RUN_VAR).is_some() {
        return;
    }
    let Ok(filter) = std::env::var(FILTER_VARIABLE) else { return };
    let is_json = std::env::var_os("EVALMESH_LOG_FORMAT").is_some_and(|format| format == "json");
    match EnvFilter::try_new(&filter) {
        _ if filter.is_empty() => {}
        Ok(filter) => {
            let format = if is_json { Format::Json } else { Format::Text };
            install(filter, BoxMakeWriter::new(|| RunLog), format);
        }
        Err(error) => super::note!("evalmesh: warning: {FILTER_VARIABLE} is ignored: {error}"),
    }
}

fn install(filter: EnvFilter, writer: BoxMakeWriter, format: Format) {
    // It would report a failed write with `eprintln!`, which panics if that is on a full disk too.
    let logger = tracing_subscriber::fmt().log_internal_errors(false);
    let logger = logger.with_env_filter(filter).with_writer(writer);
    // This fails only if a program that offers the command line has a log of its own.
    drop(match format {
        Format::Text => logger.with_ansi(io::stderr().is_terminal()).with_target(false).try_init(),
        Format::Json => logger.json().flatten_event(true).try_init(),
    });
}

/// Runs work that observes a command. If standard error is a file, all that is written there
/// meanwhile is taken for the command's output. So the log then waits until the work has ended.
#[cfg(unix)]
pub(super) async fn apart_from_output<T>(work: impl Future<Output = T>) -> T {
    use rustix::fs::{FileType, fstat};

    let is_file = |stat: rustix::fs::Stat| FileType::from_raw_mode(stat.st_mode).is_file();
    if fstat(io::stderr()).is_ok_and(is_file) {
        *held() = Some(Vec::new());
    }
    let result = work.await;
    if let Some(lines) = held().take() {
        // There is nowhere to report a failure to write to stderr.
        let _ = io::stderr().write_all(&lines);
    }
    result
}

fn held() -> MutexGuard<'static, Option<Vec<u8>>> {
    HELD.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Writes to standard error, or to [`HELD`].
struct RunLog;

impl Write for RunLog {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        match &mut *held() {
            Some(lines) if lines.len() < MAX_HELD_BYTES => lines.extend(line),
            Some(_) => {}
            // The logger would report an error with `eprintln!`, which panics on a closed pipe.
            None => drop(io::stderr().write_all(line)),
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Opens a private log for appending.
pub(super) fn open(path: &Path) -> io::Result<File> {
    path.parent().map_or(Ok(()), private_files::create_dir_all)?;
    private_files::options().append(true).create(true).open(path)
}

fn rotate_if_large(path: &Path) -> io::Result<()> {
    // A deleted file is not made again: the last line of a node comes after `evalmesh stop` has
    // returned, when its directory may be being removed.
    if path.metadata()?.len() < MAX_BYTES {
        return Ok(());
    }
    let old = |number: u32| path.with_added_extension(number.to_string());
    for number in (1..OLD_FILES).rev() {
        // The older files may not exist yet.
        drop(std::fs::rename(old(number), old(number + 1)));
    }
    std::fs::rename(path, old(1))?;
    redirect_stderr(&private_files::options().append(true).create(true).open(path)?)
}

#[cfg(unix)]
fn redirect_stderr(file: &File) -> io::Result<()> {
    Ok(rustix::stdio::dup2_stderr(file)?)
}

#[cfg(not(unix))]
fn redirect_stderr(_: &File) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}
