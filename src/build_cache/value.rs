//! A value in the remote cache for build tools such as Bazel, and its encoding as a [`Reply`].
//!
//! Nodes store and share only replies, which have the shape of a program's result: stdout and
//! output files. A small value is encoded as stdout. A large value is split into chunks that
//! the module `store` keeps separately, and its reply has a file that lists them.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::key::{HASH_DIGITS, is_hex};
use crate::error::EvalError;
use crate::eval::Origin;
use crate::id::Digest;
use crate::reply::{OutputFile, Payload, Reply};

/// The file of a reply that contains the [`ChunkList`] of a large value.
const CHUNK_LIST_FILE: &str = "pieces";
/// The file of a reply that contains [`Value::tag`].
const TAG_FILE: &str = "tag";

/// The length of every chunk but the last. Small enough that each connection can buffer a few.
pub(super) const CHUNK_BYTES: usize = 4 * 1024 * 1024;

/// Maximum number of hashes that [`Value::referenced_hashes`] returns. Each costs its caller a
/// lookup.
const MAX_REFERENCES: usize = 100;

/// What a build tool stores under a key.
#[derive(Debug, Clone)]
pub(super) struct Value {
    /// The length in bytes, of all chunks together if there are several.
    pub(super) len: u64,
    pub(super) body: Body,
    /// Turborepo's signature of the value, which is returned to it unchanged.
    pub(super) tag: Option<String>,
    /// How long the value took to build, as reported by the client or measured. Zero if unknown.
    pub(super) duration: Duration,
    /// Where a lookup has found it.
    pub(super) origin: Option<Origin>,
}

#[derive(Debug, Clone)]
pub(super) enum Body {
    /// The bytes of a value of at most [`CHUNK_BYTES`].
    Inline(Bytes),
    /// The digests of the chunks, in order.
    Chunked(Vec<Digest>),
}

/// The content of the file [`CHUNK_LIST_FILE`].
#[derive(Serialize, Deserialize)]
struct ChunkList {
    len: u64,
    digests: Vec<Digest>,
}

impl Value {
    pub(super) fn empty() -> Self {
        let body = Body::Inline(Bytes::new());
        Self { len: 0, body, tag: None, duration: Duration::ZERO, origin: None }
    }

    /// The digests of the chunks, in order. An inline value has none.
    pub(super) fn chunks(&self) -> Vec<Digest> {
        match &self.body {
            Body::Inline(_) => Vec::new(),
            Body::Chunked(digests) => digests.clone(),
        }
    }

    /// Encodes the value.
    pub(super) fn to_reply(&self) -> Result<Reply, EvalError> {
        // `from_reply` recognizes a chunked value by its absent stdout.
        let mut reply = Reply { stdout: None, ..Reply::ok(Bytes::new()) };
        reply.facts.duration = self.duration;
        let file = |path: &str, data: Vec<u8>| {
            Ok::<_, EvalError>(OutputFile {
                path: path.parse()?,
                executable: false,
                data: Payload::from(data),
            })
        };
        match &self.body {
            Body::Inline(bytes) => reply.stdout = Some(Payload::Inline(bytes.clone())),
            Body::Chunked(digests) => {
                let list = ChunkList { len: self.len, digests: digests.clone() };
                let encoded = postcard::to_vec(&list)
                    .map_err(|error| EvalError::Failed(error.to_string()))?;
                reply.files.push(file(CHUNK_LIST_FILE, encoded)?);
            }
        }
        if let Some(tag) = &self.tag {
            reply.files.push(file(TAG_FILE, tag.clone().into_bytes())?);
        }
        Ok(reply)
    }

    /// Decodes a value. Returns `None` if the reply is malformed, or its bytes are not inline.
    pub(super) fn from_reply(reply: &Reply) -> Option<Self> {
        let file = |name: &str| {
            let file = reply.files.iter().find(|file| file.path.as_str() == name);
            file.and_then(|file| file.data.bytes())
        };
        let (len, body) = if let Some(payload) = &reply.stdout {
            (payload.len(), Body::Inline(payload.bytes()?.clone()))
        } else {
            let ChunkList { len, digests } = postcard::from_bytes(file(CHUNK_LIST_FILE)?).ok()?;
            if len.div_ceil(CHUNK_BYTES as u64) != digests.len() as u64 {
                return None;
            }
            (len, Body::Chunked(digests))
        };
        let tag = file(TAG_FILE).and_then(|tag| String::from_utf8(tag.to_vec()).ok());
        Some(Self { len, body, tag, duration: reply.facts.duration, origin: None })
    }

    /// Whether this is a ccache manifest, which maps sets of header files to results. ccache adds
    /// entries to it and stores it again under the same key.
    pub(super) fn is_ccache_manifest(&self) -> bool {
        const CCACHE_MAGIC: [u8; 2] = [0xcc, 0xac];
        const ENTRY_TYPE_OFFSET: usize = 3;
        const MANIFEST: u8 = 1;
        matches!(&self.body, Body::Inline(bytes)
            if bytes.starts_with(&CCACHE_MAGIC) && bytes.get(ENTRY_TYPE_OFFSET) == Some(&MANIFEST))
    }

    /// The hashes of the files that this value refers to, given that it is the result of a build
    /// action. Tools encode results differently, so this scans for anything that looks like a hash.
    pub(super) fn referenced_hashes(&self) -> Vec<&str> {
        let Body::Inline(bytes) = &self.body else { return Vec::new() };
        let hex_runs = bytes.split(|byte| !byte.is_ascii_hexdigit());
        let hex_runs = hex_runs.filter_map(|text| std::str::from_utf8(text).ok());
        hex_runs.filter(|text| is_hex(text, HASH_DIGITS)).take(MAX_REFERENCES).collect()
    }
}
