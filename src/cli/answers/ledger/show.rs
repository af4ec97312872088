//! `evalmesh ledger show`: prints one entry of the node's log on disk as JSON, with its position in
//! its segment file.

use super::{LedgerDir, entry, open_failure};
use crate::cli::{DataDir, Failure, exit, print_text};
use crate::ledger::{Finding, Visit};

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct Args {
    /// The entry's sequence number.
    seq: u64,
    #[command(flatten)]
    data: DataDir,
}

pub(super) fn run(args: &Args) -> Result<u8, Failure> {
    let ledger = LedgerDir::open(&args.data)?;
    let (mut found, mut lost, mut next_seq) = (None, None, 0);
    let visit = &mut |visited: Visit<'_>| match visited {
        Visit::Entry { stored, segment, place } => {
            next_seq = stored.seq + 1;
            if stored.seq == args.seq {
                let mut value = entry::json(stored);
                value["segment"] = segment.into();
                value["offset"] = place.start.into();
                value["frame_bytes"] = (place.end - place.start).into();
                found = Some(value);
            }
        }
        Visit::Finding(Finding::Damage(damage)) if damage.lost.contains(&args.seq) => {
            lost = Some(Finding::Damage(damage));
        }
        _ => {}
    };
    ledger.inspect()?.walk(args.seq, visit).map_err(open_failure)?;
    match (found, lost) {
        (Some(value), _) => print_text(&format!("{value:#}\n")).map(|()| exit::OK),
        (None, Some(finding)) => Err(Failure::new(
            exit::DAMAGED,
            finding.to_string(),
            "`evalmesh ledger verify` lists the damage",
        )),
        (None, None) => {
            let message =
                format!("there is no entry {}; the next one will be {next_seq}", args.seq);
            Err(Failure::new(
                exit::NOT_HELD,
                message,
                "`evalmesh ledger tail` shows the newest ones",
            ))
        }
    }
}
