//! `evalmesh ledger export`: prints the entries of the node's log on disk as JSON, one per line. If
//! parts of the log are damaged, it prints the rest and then fails.

use std::io::{self, BufWriter, Write};

use super::{LedgerDir, entry, open_failure};
use crate::cli::{DataDir, Failure, exit};
use crate::ledger::Visit;

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct Args {
    #[command(flatten)]
    data: DataDir,
    /// Begin with this sequence number.
    #[arg(long, value_name = "SEQ", default_value_t = 0)]
    from: u64,
}

pub(super) fn run(args: &Args) -> Result<u8, Failure> {
    let ledger = LedgerDir::open(&args.data)?;
    let mut out = BufWriter::new(io::stdout().lock());
    let (mut written, mut damages) = (Ok(()), 0_u64);
    // The walk starts at the beginning of a segment file, so it may yield entries before `from`. It
    // cannot be aborted, so a write error is kept for later.
    let visit = &mut |visited: Visit<'_>| match visited {
        Visit::Entry { stored, .. } if stored.seq >= args.from && written.is_ok() => {
            written = writeln!(out, "{}", entry::json(stored));
        }
        Visit::Finding(finding) => damages += u64::from(finding.is_damage()),
        _ => {}
    };
    ledger.inspect()?.walk(args.from, visit).map_err(open_failure)?;
    match written.and_then(|()| out.flush()) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            return Err(Failure::new(
                exit::FAILED,
                format!("cannot write to stdout: {error}"),
                None,
            ));
        }
        _ => {}
    }
    if damages > 0 {
        let message =
            format!("the ledger is damaged in {damages} places; some entries are missing");
        return Err(Failure::new(
            exit::DAMAGED,
            message,
            "`evalmesh ledger verify` lists the damage",
        ));
    }
    Ok(exit::OK)
}
