//! Replies: the results of evaluations, that is, of running a program on some inputs. Each output
//! is a `Payload`: either the bytes themselves or a `BlobRef`, their digest and length.
//!
//! Nodes compare replies by their *answer digest*, a hash of the status, standard output and files.
//! Honest nodes that run the same deterministic program must agree on these. Standard error and
//! metadata such as the duration ([`Facts`]) may differ. An output that is `None` is not the same
//! as an empty one: a program that wrote nothing has an empty standard output, a shader has none.

use std::fmt;
use std::sync::LazyLock;
use std::time::Duration;

use blake3::hazmat::{ContextKey, HasherExt, hash_derive_key_context};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::compact::SortCompact;
use crate::id::Digest;
pub use crate::payload::{BlobRef, Payload};
#[cfg(feature = "cli")]
use crate::request::mounts;
use crate::request::{OutputName, RelPath};

/// The key of the hash for answer digests. Changing the context string changes every digest.
static ANSWER_KEY: LazyLock<ContextKey> =
    LazyLock::new(|| hash_derive_key_context("evalmesh 2026-11-21 answer v1"));

/// Why a wasm program trapped. These traps are deterministic, so they are recorded like any other
/// result. A variant's index is hashed into the answer digest, so new ones must be added at the
/// end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum TrapCode {
    /// `unreachable` was executed.
    Unreachable,
    /// A load or store outside of the memory.
    MemoryOutOfBounds,
    /// An access outside of a table.
    TableOutOfBounds,
    /// An indirect call through an empty table slot.
    IndirectCallToNull,
    /// An indirect call with another signature.
    BadSignature,
    /// An integer overflow in a division.
    IntegerOverflow,
    /// A division by zero.
    IntegerDivisionByZero,
    /// A conversion of a float that has no integer value.
    BadConversionToInteger,
    /// An access outside of an array.
    ArrayOutOfBounds,
    /// A null reference was used.
    NullReference,
    /// A cast to a wrong type.
    CastFailure,
    /// An atomic access that is not aligned.
    Misaligned,
    /// The program broke the rules of its interface, for example with a result outside of its
    /// memory.
    Contract,
    /// The program reads its standard input, and the request has none. With one it may succeed.
    NoInput,
    /// An exception that nobody catches.
    Exception,
}

impl fmt::Display for TrapCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Unreachable => "unreachable executed",
            Self::MemoryOutOfBounds => "out-of-bounds memory access",
            Self::TableOutOfBounds => "out-of-bounds table access",
            Self::IndirectCallToNull => "indirect call to null",
            Self::BadSignature => "indirect call with another signature",
            Self::IntegerOverflow => "integer overflow",
            Self::IntegerDivisionByZero => "integer division by zero",
            Self::BadConversionToInteger => "float has no integer",
            Self::ArrayOutOfBounds => "out-of-bounds array access",
            Self::NullReference => "null reference",
            Self::CastFailure => "cast failure",
            Self::Misaligned => "misaligned atomic access",
            Self::Contract => "host contract broken",
            Self::NoInput => "no standard input was given",
            Self::Exception => "uncaught exception",
        })
    }
}

/// How an evaluation ended. Part of the answer digest, so new variants must be added at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Status {
    /// The program ended with this code.
    Exit(i32),
    /// The program trapped.
    Trap(TrapCode),
}

impl Status {
    /// Whether the exit code is 0.
    #[must_use]
    pub fn is_ok(&self) -> bool {
        *self == Self::Exit(0)
    }
}

impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exit(code) => write!(f, "exit {code}"),
            Self::Trap(code) => write!(f, "trap: {code}"),
        }
    }
}

/// A file that the program wrote.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutputFile {
    /// Its path.
    pub path: RelPath,
    /// Whether it is executable.
    pub executable: bool,
    /// Its bytes.
    pub data: Payload,
}

/// Metadata of an evaluation. It may differ between honest nodes.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Facts {
    /// How long it ran.
    pub duration: Duration,
    /// Not for programs to interpret: nodes keep times in it, since its encoding is fixed.
    pub fuel: Option<u64>,
    /// Where it ran: architecture and system.
    pub host: SmolStr,
    /// The evaluator and its version.
    pub evaluator: SmolStr,
}

/// The result of an evaluation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reply {
    /// How it ended.
    pub status: Status,
    /// Its standard output.
    pub stdout: Option<Payload>,
    /// Its standard error, which is a log. Not part of the answer digest.
    pub stderr: Option<Payload>,
    /// The files that it wrote, sorted by path.
    pub files: Vec<OutputFile>,
    /// Duration and other facts. Not part of the answer digest.
    pub facts: Facts,
}

impl Reply {
    /// A successful reply with this standard output and nothing else.
    #[must_use]
    pub fn ok(stdout: impl Into<Bytes>) -> Self {
        Self {
            status: Status::Exit(0),
            stdout: Some(Payload::Inline(stdout.into())),
            stderr: None,
            files: Vec::new(),
            facts: Facts::default(),
        }
    }

    /// An output by its name.
    #[must_use]
    pub fn output(&self, name: &OutputName) -> Option<&Payload> {
        match name {
            OutputName::Stdout => self.stdout.as_ref(),
            OutputName::File(path) => {
                self.files.iter().find(|file| file.path == *path).map(|file| &file.data)
            }
        }
    }

    /// The files that the program itself wrote.
    #[cfg(feature = "cli")]
    pub(crate) fn written_files(&self) -> impl Iterator<Item = &OutputFile> {
        self.files.iter().filter(|file| file.path.as_str() != mounts::RESERVED_FILE)
    }

    /// Empty unless the program had mounts.
    #[cfg(feature = "cli")]
    pub(crate) fn name_changes(&self) -> mounts::NameChanges {
        let file = self.output(&OutputName::File(mounts::reserved_file())).and_then(Payload::bytes);
        file.and_then(|it| mounts::NameChanges::decode(it)).unwrap_or_default()
    }

    /// All payloads: standard output, standard error, then files.
    pub fn payloads(&self) -> impl Iterator<Item = &Payload> {
        self.stdout.iter().chain(&self.stderr).chain(self.files.iter().map(|file| &file.data))
    }

    /// The total length of all payloads in bytes.
    #[must_use]
    pub fn len(&self) -> u64 {
        self.payloads().map(Payload::len).sum()
    }

    /// Whether all payloads are empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The answer digest, which covers the status and the outputs.
    #[must_use]
    pub fn answer(&self) -> Digest {
        let files =
            self.files.iter().map(|file| (&file.path, file.executable, file.data.blob_ref()));
        answer_digest(self.status, self.stdout.as_ref().map(Payload::blob_ref), files)
    }
}

/// Computes an answer digest; see [`Reply::answer`]. Each file is given as
/// `(path, is_executable, contents)`.
pub(crate) fn answer_digest<'a>(
    status: Status,
    stdout: Option<BlobRef>,
    files: impl Iterator<Item = (&'a RelPath, bool, BlobRef)>,
) -> Digest {
    let mut files: Vec<_> = files.collect();
    files.sort_compact_by_key(|(path, ..)| *path);
    let bytes =
        postcard::to_vec(&(status, stdout, files)).expect("plain values into memory always encode");
    Digest::from_bytes(
        *blake3::Hasher::new_from_context_key(&ANSWER_KEY).update(&bytes).finalize().as_bytes(),
    )
}
