//! A journal of the repairs that recovery has made but not yet reported.
//!
//! Opening a ledger (a node's log on disk) repairs it: it truncates a torn end and moves foreign
//! files to `quarantine/`. If the opening then fails, the next one no longer sees the damage, and
//! the user would never learn of it. The repairs are therefore saved in a file before they are
//! made, and the file is deleted once an opening has succeeded.

use std::io;

use serde::{Deserialize, Serialize};

use super::report::{Cause, Cut, Damage, Recovery};
use super::storage::{Storage, open_if_exists, read_all, remove_if_exists, replace};

pub(super) const FILE: &str = "repairs";

/// The content of the file: encoded with postcard, followed by a CRC-32C.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Repairs {
    /// The most recent truncation of a torn end.
    cut: Option<Cut>,
    /// Damage that leaves no trace after its repair: quarantined files, and damage to this journal.
    damages: Vec<Damage>,
}

/// Saves the repairs that `report` calls for, and adds to `report` those that earlier, failed
/// openings have saved.
pub(super) fn persist_and_merge(storage: &dyn Storage, report: &mut Recovery) -> io::Result<()> {
    let (mut earlier, damage) = load(storage)?;
    let is_damaged = damage.is_some();
    earlier.damages.extend(damage);
    let mut repairs = earlier.clone();
    for damage in &report.damages {
        let is_quarantined = matches!(damage.cause, Cause::Misplaced | Cause::DuplicateSegment);
        if is_quarantined && !repairs.damages.contains(damage) {
            repairs.damages.push(damage.clone());
        }
    }
    repairs.cut = report.cut.take().or(repairs.cut);
    if is_damaged || repairs != earlier {
        let mut bytes =
            postcard::to_vec(&repairs).expect("encoding plain values into memory cannot fail");
        bytes.extend_from_slice(&crc32c::crc32c(&bytes).to_le_bytes());
        replace(storage, FILE, &bytes)?;
    }
    report.cut = repairs.cut;
    for damage in earlier.damages {
        if !report.damages.contains(&damage) {
            report.add_damage(damage);
        }
    }
    Ok(())
}

/// Deletes the file, because the repairs were reported.
pub(super) fn clear(storage: &dyn Storage) {
    let removed = remove_if_exists(storage, FILE).and_then(|()| storage.sync_dir(""));
    if let Err(error) = removed {
        tracing::warn!(%error, "the next opening will report the same repairs again");
    }
}

/// Reads the file. If it is damaged, returns no repairs and a [`Damage`] that describes the file.
fn load(storage: &dyn Storage) -> io::Result<(Repairs, Option<Damage>)> {
    let Some(file) = open_if_exists(storage, FILE)? else { return Ok(Default::default()) };
    let bytes = read_all(&*file)?;
    let body = bytes
        .split_last_chunk()
        .filter(|(body, checksum)| u32::from_le_bytes(**checksum) == crc32c::crc32c(body));
    if let Some(repairs) = body.and_then(|(body, _)| postcard::from_bytes(body).ok()) {
        return Ok((repairs, None));
    }
    let damage = Damage::outside_segments(bytes.len() as u64, Cause::Repairs);
    Ok((Repairs::default(), Some(damage)))
}
