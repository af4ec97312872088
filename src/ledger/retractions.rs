//! The file `retractions`, with the signed retractions that a node has accepted.
//!
//! They are no entries of the ledger, because most are about answers that the node does not hold,
//! and because they must outlast the deletion of old segments. Rows have a fixed length and their
//! own checksums, so damage costs only the rows that it touches. Peers send those again.

use std::io;

use super::error::OpenError;
use super::storage::{Storage, open_if_exists, read_all, replace};
use crate::id::{ContentId, Digest, NodeId};
use crate::identity::Signature;
use crate::message::Retraction;

const FILE: &str = "retractions";
/// Has room for the rows that a full disk refuses. Their signer may be a CI job that never returns.
const SPARE_FILE: &str = "retractions.spare";
const SPARE_ROWS: usize = 1024;
const ROW_LEN: usize = 3 * 32 + 8 + 1 + 64 + 4;

/// Reads all intact rows.
pub(crate) fn load(storage: &dyn Storage) -> Result<Vec<Retraction>, OpenError> {
    read(storage, FILE)
}

/// Reads what [`store_spare`] has written. [`load`] may have those rows too.
pub(crate) fn load_spare(storage: &dyn Storage) -> Result<Vec<Retraction>, OpenError> {
    read(storage, SPARE_FILE)
}

/// Takes the space for [`store_spare`].
#[cfg(feature = "net")]
pub(crate) fn reserve(storage: &dyn Storage) -> io::Result<()> {
    let file =
        open_if_exists(storage, SPARE_FILE)?.map_or_else(|| storage.create_new(SPARE_FILE), Ok)?;
    let len = file.len()?;
    let missing = (SPARE_ROWS * ROW_LEN).saturating_sub(usize::try_from(len).unwrap_or(usize::MAX));
    file.write_at(&vec![0; missing], len)
}

/// Writes the first rows that [`append`] has failed to write, over those of earlier calls.
pub(crate) fn store_spare(storage: &dyn Storage, retractions: &[Retraction]) -> io::Result<()> {
    let Some(file) = open_if_exists(storage, SPARE_FILE)? else { return Ok(()) };
    file.write_at(&encode(&retractions[..retractions.len().min(SPARE_ROWS)]), 0)?;
    file.sync()
}

fn read(storage: &dyn Storage, name: &str) -> Result<Vec<Retraction>, OpenError> {
    let error = |source| OpenError::io(storage.locate(name), source);
    let Some(file) = open_if_exists(storage, name).map_err(error)? else { return Ok(Vec::new()) };
    let bytes = read_all(&*file).map_err(error)?;
    Ok(bytes.as_chunks::<ROW_LEN>().0.iter().filter_map(|row| decode(row)).collect())
}

/// Adds rows durably, over a torn last one. Returns how many the file then has.
pub(crate) fn append(storage: &dyn Storage, retractions: &[Retraction]) -> io::Result<u64> {
    let file = open_if_exists(storage, FILE)?.map_or_else(|| storage.create_new(FILE), Ok)?;
    let rows = file.len()? / ROW_LEN as u64;
    file.write_at(&encode(retractions), rows * ROW_LEN as u64)?;
    file.sync()?;
    storage.sync_dir("")?;
    Ok(rows + retractions.len() as u64)
}

/// Replaces all rows, atomically and durably.
pub(crate) fn store(storage: &dyn Storage, retractions: &[Retraction]) -> io::Result<()> {
    replace(storage, FILE, &encode(retractions))
}

fn encode(retractions: &[Retraction]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(retractions.len() * ROW_LEN);
    for Retraction { by, id, answer, until, of_anybody, signature } in retractions {
        let start = bytes.len();
        bytes.extend([by.as_bytes(), id.as_bytes(), answer.as_bytes()].into_iter().flatten());
        bytes.extend(until.to_le_bytes());
        bytes.push(u8::from(*of_anybody));
        bytes.extend(signature.as_bytes());
        let checksum = crc32c::crc32c(&bytes[start..]);
        bytes.extend(checksum.to_le_bytes());
    }
    bytes
}

fn decode(row: &[u8]) -> Option<Retraction> {
    let (body, checksum) = row.split_last_chunk()?;
    let (by, rest) = body.split_first_chunk()?;
    let (id, rest) = rest.split_first_chunk()?;
    let (answer, rest) = rest.split_first_chunk()?;
    let (until, rest) = rest.split_first_chunk()?;
    let (scope, signature) = rest.split_first()?;
    let retraction = Retraction {
        by: NodeId::from_bytes(*by),
        id: ContentId::from_bytes(*id),
        answer: Digest::from_bytes(*answer),
        until: u64::from_le_bytes(*until),
        of_anybody: *scope == 1,
        signature: Signature::from_bytes(signature.try_into().ok()?),
    };
    (u32::from_le_bytes(*checksum) == crc32c::crc32c(body) && *scope <= 1).then_some(retraction)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::Identity;
    use crate::ledger::MemoryStorage;

    #[test]
    fn damage_and_a_torn_end_cost_only_their_rows() {
        let sign = |n: u8| {
            let answer = (ContentId::of(&[n]), Digest::of(&[n]));
            Retraction::sign(&Identity::from_seed([1; 32]), answer, n.into(), n == 2)
        };
        let (storage, all) = (MemoryStorage::new(), [0, 1, 2, 3].map(sign));
        assert_eq!(append(&storage, &all[..3]).unwrap(), 3);
        let file = storage.open(FILE).unwrap();
        file.write_at(b"damage", ROW_LEN as u64 + 40).unwrap();
        file.write_at(b"torn", 3 * ROW_LEN as u64).unwrap();
        assert_eq!(append(&storage, &all[3..]).unwrap(), 4);
        assert_eq!(load(&storage).unwrap(), [all[0], all[2], all[3]]);
    }
}
