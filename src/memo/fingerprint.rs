//! Fingerprints: hashes of what a tool (a memoized function) got when it read a file, a directory
//! or a variable. Errors have fingerprints too, so a result can depend on a file being absent.
//!
//! Fingerprints are part of cache keys that machines share. The tags and strings here must not
//! change.

use std::fs::Metadata;
use std::io;
use std::sync::LazyLock;

use crate::id::Digest;

/// The fingerprint of what reading a file returned.
pub(crate) fn of_bytes(read: Result<&[u8], &io::Error>) -> Digest {
    read.map_or_else(of_error, |bytes| tagged(b"bytes", bytes))
}

/// The fingerprint of what listing a directory returned.
pub(crate) fn of_names(listed: Result<&[String], &io::Error>) -> Digest {
    // No name contains a NUL.
    listed.map_or_else(of_error, |names| tagged(b"names", names.join("\0").as_bytes()))
}

/// The fingerprint of whether there is a file, a directory or nothing.
pub(crate) fn of_type(metadata: io::Result<Metadata>) -> Digest {
    match metadata {
        Ok(metadata) if metadata.is_dir() => tagged(b"type", b"folder"),
        Ok(_) => tagged(b"type", b"file"),
        Err(error) => of_error(&error),
    }
}

/// The fingerprint of an environment variable. An unset one differs from an empty one.
pub(crate) fn of_variable(value: Option<&str>) -> Digest {
    value.map_or_else(|| tagged(b"variable", b""), |value| tagged(b"value", value.as_bytes()))
}

/// The fingerprint of an error. It has only three values, because systems name errors differently.
pub(crate) fn of_error(error: &io::Error) -> Digest {
    let what: &[u8] = match error.kind() {
        io::ErrorKind::NotFound | io::ErrorKind::NotADirectory => b"absent",
        io::ErrorKind::IsADirectory => b"folder",
        _ => b"unreadable",
    };
    tagged(b"error", what)
}

/// Hashes bytes under a tag, so that different kinds of results never collide.
pub(crate) fn tagged(tag: &[u8], bytes: &[u8]) -> Digest {
    Digest::from_bytes(*hasher(tag).update(bytes).finalize().as_bytes())
}

/// The streaming form of [`tagged`].
pub(crate) fn hasher(tag: &[u8]) -> blake3::Hasher {
    static EMPTY: LazyLock<blake3::Hasher> =
        LazyLock::new(|| blake3::Hasher::new_derive_key("evalmesh 2026-12-22 what a tool saw v1"));
    let mut hasher = EMPTY.clone();
    hasher.update(&[u8::try_from(tag.len()).unwrap_or(u8::MAX)]).update(tag);
    hasher
}
