//! The objects that hold answers. `docs/internals/bucket-format.md` has their bytes.
//!
//! Invariant: an index only says where to look. Nothing in it is believed.

use std::io::{self, Read, Write};
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::canonical;
use crate::id::{ContentId, Digest};
use crate::limits::MAX_RECORD;
use crate::proof::Evidence;
use crate::record::Record;
use crate::request::Label;

/// The objects of one label.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Directory {
    /// See `Bulletin::era`.
    pub(super) era: u64,
    pub(super) label: Option<Label>,
}

impl Directory {
    pub(super) fn index(self, id: ContentId) -> String {
        format!("{}/index/{id}", self.name())
    }

    pub(super) fn pack(self, hash: Digest) -> String {
        format!("{}/pack/{hash}", self.name())
    }

    fn name(self) -> String {
        match self.label {
            Some(label) => format!("cache/1/label-{label}/{:016x}", self.era),
            None => format!("cache/1/members/{:016x}", self.era),
        }
    }
}

/// The entries of one command, or the answer to one question. The latest to be written are first.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Index(pub(super) Vec<Row>);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Row {
    pub(super) id: ContentId,
    /// The fingerprint of the answer.
    pub(super) answer: u64,
    /// `None` unless the latest answer wins.
    pub(super) observed_at: Option<u64>,
    pub(super) took: Duration,
    pub(super) place: Place,
}

/// Where the bytes of [`encode_answer`] are.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Place {
    Inline(Bytes),
    Packed { pack: Digest, offset: u64, len: u64 },
}

impl Index {
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let (body, checksum) = bytes.split_last_chunk()?;
        let index: Self = postcard::from_bytes(body).ok()?;
        let is_whole = Digest::of(body).as_bytes() == checksum;
        (is_whole && index.0.len() <= MAX_INLINE_ROWS + MAX_PACKED_ROWS).then_some(index)
    }

    pub(super) fn encode(&self) -> Bytes {
        let body = postcard::to_vec(self).expect("plain values encode into memory");
        [&body[..], Digest::of(&body).as_bytes()].concat().into()
    }

    pub(super) fn row(&self, id: ContentId) -> Option<&Row> {
        self.0.iter().find(|row| row.id == id)
    }

    /// Adds or replaces a row, and drops the oldest ones that no longer fit.
    pub(super) fn insert(&mut self, new: Row) {
        self.0.retain(|row| row.id != new.id);
        self.0.insert(0, new);
        let (mut packed, mut inline, mut inline_bytes) = (0, 0, 0);
        self.0.retain(|row| match &row.place {
            Place::Packed { .. } => {
                packed += 1;
                packed <= MAX_PACKED_ROWS
            }
            Place::Inline(bytes) => {
                inline += 1;
                inline_bytes += bytes.len();
                inline <= MAX_INLINE_ROWS && inline_bytes <= 2 * MAX_INLINE_BYTES
            }
        });
    }
}

pub(super) fn encode_answer(evidence: &Evidence, payloads: &[Bytes]) -> io::Result<Vec<u8>> {
    let evidence = postcard::to_vec(evidence).map_err(io::Error::other)?;
    let mut encoder = zstd::Encoder::new(Vec::new(), COMPRESSION_LEVEL)?;
    encoder.write_all(&(evidence.len() as u64).to_le_bytes())?;
    encoder.write_all(&evidence)?;
    for payload in payloads {
        encoder.write_all(payload)?;
    }
    encoder.finish()
}

/// Decodes an answer in two steps, so that only a member's record can ask for much memory.
pub(super) struct AnswerReader<'a>(zstd::Decoder<'static, &'a [u8]>);

impl<'a> AnswerReader<'a> {
    pub(super) fn open(bytes: &'a [u8]) -> io::Result<(Evidence, Self)> {
        let mut reader = Self(zstd::Decoder::with_buffer(bytes)?);
        let mut len = [0; 8];
        reader.0.read_exact(&mut len)?;
        let evidence = reader.read(u64::from_le_bytes(len).min(2 * MAX_RECORD as u64))?;
        let evidence = postcard::from_bytes(&evidence);
        Ok((evidence.map_err(|error| io::Error::other(canonical::describe(&error)))?, reader))
    }

    pub(super) fn payloads(mut self, record: &Record) -> io::Result<Vec<Bytes>> {
        record.blobs().map(|blob| self.read(blob.len)).collect()
    }

    fn read(&mut self, len: u64) -> io::Result<Bytes> {
        let mut bytes = vec![0; usize::try_from(len).map_err(io::Error::other)?];
        self.0.read_exact(&mut bytes)?;
        Ok(bytes.into())
    }
}

/// A longer answer goes into a pack.
pub(super) const MAX_INLINE_BYTES: usize = 1024 * 1024;
pub(super) const MAX_INDEX_BYTES: u64 = 3 * MAX_INLINE_BYTES as u64;
/// Mostly lists of inputs, of which a key has 64.
const MAX_INLINE_ROWS: usize = 72;
/// About 100 kB, and the last 340 runs of a command.
const MAX_PACKED_ROWS: usize = 1024;
/// Uploads share the processor with the build.
const COMPRESSION_LEVEL: i32 = 1;

#[cfg(test)]
mod tests {
    use super::*;

    fn row(id: ContentId, place: Place) -> Row {
        Row { id, answer: 2, observed_at: Some(3), took: Duration::new(4, 5), place }
    }

    fn packed() -> Place {
        Place::Packed { pack: Digest::from_bytes([6; 32]), offset: 7, len: 8 }
    }

    #[test]
    fn an_index_has_the_documented_bytes_and_any_change_is_noticed() {
        let id = ContentId::from_bytes([1; 32]);
        let bytes = Index(vec![row(id, packed()), row(id, Place::Inline("x".into()))]).encode();
        let head = [&[1; 32][..], &[2, 1, 3, 4, 5]].concat();
        let body = [&[2][..], &head, &[1], &[6; 32], &[7, 8], &head, b"\0\x01x"].concat();
        assert_eq!(bytes, [&body[..], blake3::hash(&body).as_bytes()].concat());
        assert_eq!(Index::decode(&bytes).unwrap().0.len(), 2);
        for position in 0..bytes.len() {
            let mut changed = bytes.to_vec();
            changed[position] ^= 1;
            assert!(Index::decode(&changed).or(Index::decode(&bytes[..position])).is_none());
        }
    }

    #[test]
    fn a_full_index_can_be_read_and_answers_displace_no_list() {
        let id = |number: usize| ContentId::of(&number.to_le_bytes());
        let mut index = Index::default();
        for number in 0..3 {
            index.insert(row(id(number), Place::Inline(vec![0; MAX_INLINE_BYTES].into())));
        }
        for number in 3..MAX_PACKED_ROWS + 4 {
            index.insert(row(id(number), packed()));
        }
        assert!(index.encode().len() as u64 <= MAX_INDEX_BYTES);
        let index = Index::decode(&index.encode()).unwrap();
        let kept: Vec<_> = (0..5).filter(|number| index.row(id(*number)).is_some()).collect();
        assert_eq!(kept, [1, 2, 4]);
    }
}
