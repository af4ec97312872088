//! The file of one entry: a header, its record, and then its payloads in the record's order.
//!
//! The header has the length of the record as `u32`, little-endian, its hash, and the key of its
//! command or zeros. The record has the hashes of the payloads. So any damage is found.

use std::fs::{File, FileTimes};
use std::io::{self, Read};
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;

use super::files::Files;
use crate::compact::SortCompact;
use crate::id::{ContentId, Digest};
use crate::limits::MAX_RECORD;
use crate::record::{Record, Trace};
use crate::reply::{Payload, Reply};

/// An entry whose header has been read.
pub(super) struct EntryFile {
    file: File,
    record_len: u32,
    checksum: Digest,
    /// Lets a search pass over the entries of other commands.
    pub(super) call: ContentId,
}

impl EntryFile {
    pub(super) fn open(entries: &Files, name: &str) -> io::Result<Self> {
        let mut file = entries.file(name)?;
        let record_len = u32::from_le_bytes(read_array(&mut file)?);
        let checksum = Digest::from_bytes(read_array(&mut file)?);
        let call = ContentId::from_bytes(read_array(&mut file)?);
        Ok(Self { file, record_len, checksum, call })
    }

    pub(super) fn record(&mut self) -> io::Result<Record> {
        let bytes = self.read(self.record_len.into(), MAX_RECORD as u64)?;
        if Digest::of(&bytes) != self.checksum {
            return Err(io::ErrorKind::InvalidData.into());
        }
        Record::decode(&bytes).map_err(io::Error::other)
    }

    /// Reads the payloads that follow [`Self::record`], unless they have more than `limit` bytes.
    pub(super) fn reply(&mut self, record: &Record, mut limit: u64) -> io::Result<Reply> {
        let mut payloads = Vec::new();
        for blob in record.blobs() {
            let payload = Payload::from(self.read(blob.len, limit)?);
            if payload.blob_ref() != blob {
                return Err(io::ErrorKind::InvalidData.into());
            }
            limit -= blob.len;
            payloads.push(payload);
        }
        Ok(record.reply_with(payloads))
    }

    /// Sets the time by which entries are evicted. Most mounts would do so only once a day.
    pub(super) fn mark_as_used(&self, now: u64) {
        let times = FileTimes::new().set_accessed(UNIX_EPOCH + Duration::from_micros(now));
        // Otherwise it is only evicted earlier.
        let _ = self.file.set_times(times);
    }

    fn read(&mut self, len: u64, limit: u64) -> io::Result<Vec<u8>> {
        if len > limit {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        let mut bytes = vec![0; usize::try_from(len).map_err(io::Error::other)?];
        self.file.read_exact(&mut bytes)?;
        Ok(bytes)
    }
}

/// The content of an entry's file, in pieces.
pub(super) fn encode(record: &Record, reply: &Reply) -> io::Result<Vec<Bytes>> {
    let encoded = record.encode();
    if encoded.len() > MAX_RECORD || !record.has_ordered_files() {
        return Err(io::Error::other("the answer has too many files"));
    }
    let len = u32::try_from(encoded.len()).map_err(io::Error::other)?.to_le_bytes();
    let call = record.trace.as_ref().and_then(Trace::call).map_or([0; 32], |it| *it.as_bytes());
    let head = [&len[..], Digest::of(&encoded).as_bytes(), &call, &encoded].concat();

    let mut files: Vec<_> = reply.files.iter().collect();
    files.sort_compact_by_key(|file| &file.path);
    let mut pieces = vec![head.into()];
    for payload in reply.stdout.iter().chain(&reply.stderr).chain(files.iter().map(|it| &it.data)) {
        pieces.push(payload.bytes().ok_or(io::ErrorKind::InvalidInput)?.clone());
    }
    Ok(pieces)
}

fn read_array<const N: usize>(file: &mut File) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    file.read_exact(&mut bytes).map(|()| bytes)
}
