//! `evalmesh ledger compact`: frees disk space in the ledger of a stopped node.
//!
//! The ledger is the node's append-only log of answers (results of programs), split into segment
//! files. Compaction deletes unused files, and the payloads (output bytes) of retracted answers.
//! The options also evict valid answers.

use std::sync::Arc;

use super::{LedgerDir, open_failure, segment_progress};
use crate::cassette::{CassetteOptions, CassetteWriter};
use crate::cli::{DataDir, Failure, exit, parse_size, print_text};
use crate::id::EpochId;
use crate::ledger::{FileStorage, Freed, LedgerError, OpenError, OpenParams};
use crate::node::{random, unix_micros};

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct Args {
    #[command(flatten)]
    data: DataDir,
    /// Also drop answers until the ledger has at most this size, for example `20GiB`: first those
    /// that can be computed again. Pinned ones stay (see `pin`).
    #[arg(long, alias = "budget", value_name = "SIZE", value_parser = parse_size)]
    disk_budget: Option<u64>,
    /// Also drop all segments that end before this entry. Pinned answers stay (see `pin`).
    #[arg(long, alias = "drop-below", value_name = "SEQ")]
    drop_segments: Option<u64>,
}

pub(super) fn run(args: &Args) -> Result<u8, Failure> {
    let ledger = LedgerDir::open(&args.data)?;
    let node = ledger.inspect()?.node();
    let storage = FileStorage::open(&ledger.directory).map_err(|error| match error {
        OpenError::Locked { .. } => Failure::new(exit::LOCKED, error.to_string(), error.hint()),
        error => open_failure(error),
    })?;
    // Each opening of a ledger for writing starts a new epoch, with a random id.
    let epoch = random()
        .map_err(|error| Failure::new(exit::FAILED, format!("no randomness: {error}"), None))?;
    let now = unix_micros();
    let opening = OpenParams::new(node, EpochId::from_bytes(epoch), now);
    // The cassette is the index over the ledger. It knows which payloads are still needed.
    let (mut writer, _) =
        CassetteWriter::open(Arc::new(storage), &opening, CassetteOptions::default())
            .map_err(open_failure)?;
    let write_failure =
        |error: LedgerError| Failure::new(exit::LEDGER, error.to_string(), error.hint());
    let (bar, mut freed) = (segment_progress(), Freed::default());
    if let Some(below) = args.drop_segments {
        freed += writer.drop_segments(below, now).map_err(write_failure)?;
    }
    freed += writer
        .compact(&mut |done, total| {
            bar.set_length(total as u64);
            bar.set_position(done as u64);
        })
        .map_err(write_failure)?;
    if let Some(budget) = args.disk_budget {
        freed += writer.evict(budget, now).map_err(write_failure)?;
    }
    writer.close().map_err(write_failure)?;
    bar.finish_and_clear();
    let text = format!(
        "{} bytes freed: {} payloads dropped, {} segments rewritten, {} segments dropped\n",
        freed.bytes, freed.payloads, freed.rewritten_segments, freed.deleted_segments
    );
    print_text(&text)?;
    Ok(exit::OK)
}
