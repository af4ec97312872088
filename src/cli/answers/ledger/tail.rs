//! `evalmesh ledger tail`: prints the newest entries of the node's log on disk, and with `--follow`
//! new ones as they are appended.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::thread::sleep;
use std::time::Duration;

use super::{LedgerDir, entry, open_failure};
use crate::cli::names::Names;
use crate::cli::{DataDir, Failure, exit, print_text};
use crate::ledger::Visit;

/// How often `--follow` looks for new entries.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct Args {
    #[command(flatten)]
    data: DataDir,
    /// How many entries to print.
    #[arg(short = 'n', long, default_value_t = 10)]
    lines: usize,
    /// Print new entries as they come, until Ctrl-C.
    #[arg(short, long)]
    follow: bool,
}

pub(super) fn run(args: &Args) -> Result<u8, Failure> {
    let ledger = LedgerDir::open(&args.data)?;
    let names = Names::of(&args.data);
    let mut next_seq = print_newest(&ledger, args.lines, &names)?;
    if !args.follow {
        return Ok(exit::OK);
    }
    loop {
        sleep(POLL_INTERVAL);
        let (from, mut lines) = (next_seq, Vec::new());
        let visit = &mut |visited: Visit<'_>| {
            if let Visit::Entry { stored, .. } = visited
                && stored.seq >= from
            {
                next_seq = stored.seq + 1;
                lines.push(entry::line(stored, &names));
            }
        };
        ledger.inspect()?.walk(from, visit).map_err(open_failure)?;
        let mut stdout = io::stdout().lock();
        match stdout.write_all(lines.concat().as_bytes()).and_then(|()| stdout.flush()) {
            Ok(()) => {}
            // A closed pipe is not an error.
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return Ok(exit::OK),
            Err(error) => {
                return Err(Failure::new(
                    exit::FAILED,
                    format!("cannot write to stdout: {error}"),
                    None,
                ));
            }
        }
    }
}

/// Prints the newest entries. Returns the sequence number that the next entry will have.
fn print_newest(ledger: &LedgerDir, count: usize, names: &Names) -> Result<u64, Failure> {
    let inspector = ledger.inspect()?;
    let (mut lines, mut next_seq) = (VecDeque::new(), 0);
    // The log can only be read forwards, from the start of a segment file. Start one segment
    // earlier each time, until that yields enough entries.
    for from in inspector.segments().rev() {
        lines.clear();
        let visit = &mut |visited: Visit<'_>| {
            if let Visit::Entry { stored, .. } = visited {
                next_seq = stored.seq + 1;
                lines.push_back(entry::line(stored, names));
                if lines.len() > count {
                    lines.pop_front();
                }
            }
        };
        inspector.walk(from, visit).map_err(open_failure)?;
        if lines.len() >= count {
            break;
        }
    }
    print_text(&lines.make_contiguous().concat())?;
    Ok(next_seq)
}
