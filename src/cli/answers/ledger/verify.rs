//! `evalmesh ledger verify`: checks all checksums, hashes and signatures in the node's log on disk.
//! Prints each finding, either as damage, which makes the command fail, or as a harmless remark.

use std::time::Instant;

use super::{LedgerDir, REPAIR_HINT, byte_progress, open_failure};
use crate::cli::{DataDir, Failure, exit, note, print_text};
use crate::identity::{Ed25519, MemoVerifier};
use crate::ledger::{Finding, Visit};

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct Args {
    #[command(flatten)]
    data: DataDir,
}

#[expect(clippy::disallowed_methods, reason = "the summary shows the speed")]
pub(super) fn run(args: &Args) -> Result<u8, Failure> {
    let ledger = LedgerDir::open(&args.data)?;
    let inspector = ledger.inspect()?;
    let bar = byte_progress(inspector.bytes(0));
    let start = Instant::now();
    let (mut entries, mut bytes, mut missing, mut findings) = (0_u64, 0_u64, 0_u64, Vec::new());
    // Caches verified signatures, since one signature covers many records.
    let verifier: MemoVerifier<Ed25519> = MemoVerifier::default();
    let visit = &mut |visited: Visit<'_>| match visited {
        Visit::Entry { .. } => entries += 1,
        Visit::Progress(more) => {
            bytes += more;
            bar.inc(more);
        }
        // Eviction deletes payloads (program outputs) and keeps their entries. There may be
        // millions, so they are only counted.
        Visit::Finding(Finding::PayloadMissing { .. }) => missing += 1,
        Visit::Finding(finding) => findings.push(finding),
    };
    inspector.verify(&verifier, visit).map_err(open_failure)?;
    bar.finish_and_clear();
    let took = start.elapsed();
    for finding in &findings {
        let severity = if finding.is_damage() { "damage" } else { "remark" };
        print_text(&format!("{severity}: {finding}\n"))?;
    }
    if missing > 0 {
        let text = format!("remark: {missing} payloads are missing, as after an eviction\n");
        print_text(&text)?;
    }
    let damaged = findings.iter().filter(|finding| finding.is_damage()).count();
    // Bytes per microsecond are megabytes per second.
    let rate = u128::from(bytes) / took.as_micros().max(1);
    let verdict = if damaged == 0 { "sound" } else { "DAMAGED" };
    let summary = format!(
        "{verdict}: {entries} entries, {bytes} bytes, {damaged} damages in {:.2} s ({rate} MB/s)\n",
        took.as_secs_f64()
    );
    print_text(&summary)?;
    if damaged > 0 {
        note!("hint: {REPAIR_HINT}");
    }
    Ok(if damaged == 0 { exit::OK } else { exit::DAMAGED })
}
