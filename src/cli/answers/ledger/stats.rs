//! `evalmesh ledger stats`: reads the whole ledger (the node's log on disk, split into segment
//! files), and counts its entries, bytes and damaged places.
//!
//! In the output, "payloads" are the outputs of the recorded programs, and "floor" is the first
//! entry that has not been deleted.

use std::collections::BTreeMap;
use std::fmt::Write;

use serde_json::json;

use super::{Format, LedgerDir, byte_progress, entry, open_failure};
use crate::cli::{DataDir, Failure, exit, print_text};
use crate::ledger::Visit;

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct Args {
    #[command(flatten)]
    data: DataDir,
    /// Output format.
    #[arg(long, value_enum, default_value_t = Format::Text)]
    format: Format,
}

pub(super) fn run(args: &Args) -> Result<u8, Failure> {
    let ledger = LedgerDir::open(&args.data)?;
    let inspector = ledger.inspect()?;
    let segment_bytes = inspector.bytes(0);
    let bar = byte_progress(segment_bytes);
    let mut kinds = BTreeMap::<_, u64>::new();
    let (mut damages, mut payload_bytes) = (0_u64, 0);
    let mut newest = None;
    let visit = &mut |visited: Visit<'_>| match visited {
        Visit::Entry { stored, .. } => {
            *kinds.entry(entry::kind(&stored.entry)).or_default() += 1;
            payload_bytes += stored
                .entry
                .record()
                .map_or(0, |record| record.blobs().map(|blob| blob.len).sum::<u64>());
            newest = newest.max(entry::timestamp(&stored.entry));
        }
        Visit::Progress(bytes) => bar.inc(bytes),
        Visit::Finding(finding) => damages += u64::from(finding.is_damage()),
    };
    inspector.walk(0, visit).map_err(open_failure)?;
    bar.finish_and_clear();
    let segments = inspector.segments().len();
    let entries: u64 = kinds.values().sum();
    let newest = newest.map(entry::format_time);
    let text = match args.format {
        Format::Json => {
            let value = json!({
                "node": inspector.node().to_string(),
                "entries": entries,
                "floor": inspector.log_start(),
                "kinds": kinds,
                "segments": segments,
                "segment_bytes": segment_bytes,
                "payload_bytes": payload_bytes,
                "newest": newest,
                "damaged": damages,
            });
            format!("{value:#}\n")
        }
        Format::Text => {
            let mut text = String::new();
            let mut line = |name: &str, value: String| {
                // Writing to a string cannot fail.
                let _ = writeln!(text, "{name:<11}{value}");
            };
            line("node", inspector.node().to_string());
            line("data", ledger.directory.display().to_string());
            let kinds: Vec<_> =
                kinds.iter().map(|(kind, count)| format!("{count} {kind}")).collect();
            line("entries", format!("{entries} ({})", kinds.join(", ")));
            if inspector.log_start() > 0 {
                let start = inspector.log_start();
                line("floor", format!("entry {start}; older ones were dropped"));
            }
            line("segments", format!("{segments}, {segment_bytes} bytes"));
            line("payloads", format!("{payload_bytes} bytes, duplicates included"));
            line("newest", newest.unwrap_or_default());
            line("damaged", damages.to_string());
            text
        }
    };
    print_text(&text)?;
    Ok(exit::OK)
}
