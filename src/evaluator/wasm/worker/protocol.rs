//! The messages between a node and the worker process that compiles a wasm program for it.
//!
//! There is one request, on the worker's standard input, and one response, on its standard output:
//!
//! - Request: the engine's compatibility digest (32 bytes), a length, the wasm program.
//! - Response: a tag (1 byte), a length, the body.
//!
//! Lengths are little-endian `u64`. The digest covers wasmtime's version and settings. It lets a
//! worker detect that the node would be unable to load the compiled code, for example after an
//! upgrade has replaced the executable.

use std::io::{self, Read, Write};

use crate::id::Digest;

const TAG_CODE: u8 = 1;
const TAG_COMPILE_ERROR: u8 = 2;
const TAG_ENGINE_MISMATCH: u8 = 3;

/// Sends a program to a worker. `engine` is the compatibility digest of the node's engine.
pub(super) fn write_request(
    writer: &mut impl Write,
    engine: Digest,
    wasm: &[u8],
) -> io::Result<()> {
    writer.write_all(engine.as_bytes())?;
    write_with_length(writer, wasm)
}

/// The part of a request that precedes the program.
pub(super) struct RequestHeader {
    /// The compatibility digest of the node's wasmtime engine.
    pub(super) engine: Digest,
    pub(super) wasm_len: u64,
}

impl RequestHeader {
    pub(super) fn read(reader: &mut impl Read) -> io::Result<Self> {
        let engine = Digest::from_bytes(read_array(reader)?);
        let wasm_len = u64::from_le_bytes(read_array(reader)?);
        Ok(Self { engine, wasm_len })
    }
}

/// The result of a compilation.
pub(super) enum Response {
    /// The serialized native code.
    Code(Vec<u8>),
    /// Wasmtime's error message.
    CompileError(String),
    /// The worker's engine is not compatible with the node's.
    EngineMismatch,
}

/// Why no response could be read.
#[derive(Debug, thiserror::Error)]
pub(super) enum ResponseError {
    #[error("a response of {len} bytes is too long")]
    TooLong { len: u64 },
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl Response {
    pub(super) fn write(&self, writer: &mut impl Write) -> io::Result<()> {
        let (tag, body): (u8, &[u8]) = match self {
            Self::Code(code) => (TAG_CODE, code),
            Self::CompileError(message) => (TAG_COMPILE_ERROR, message.as_bytes()),
            Self::EngineMismatch => (TAG_ENGINE_MISMATCH, &[]),
        };
        writer.write_all(&[tag])?;
        write_with_length(writer, body)
    }

    /// Reads a response. A body of more than `max_len` bytes is left unread.
    pub(super) fn read(reader: &mut impl Read, max_len: u64) -> Result<Self, ResponseError> {
        let [tag] = read_array(reader)?;
        let len = u64::from_le_bytes(read_array(reader)?);
        if len > max_len {
            return Err(ResponseError::TooLong { len });
        }
        let mut body = Vec::new();
        reader.take(len).read_to_end(&mut body)?;
        if body.len() as u64 != len {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
        match tag {
            TAG_CODE => Ok(Self::Code(body)),
            TAG_COMPILE_ERROR => {
                Ok(Self::CompileError(String::from_utf8_lossy(&body).into_owned()))
            }
            TAG_ENGINE_MISMATCH => Ok(Self::EngineMismatch),
            _ => Err(io::Error::new(io::ErrorKind::InvalidData, "unknown response tag").into()),
        }
    }
}

fn write_with_length(writer: &mut impl Write, bytes: &[u8]) -> io::Result<()> {
    writer.write_all(&(bytes.len() as u64).to_le_bytes())?;
    writer.write_all(bytes)?;
    writer.flush()
}

fn read_array<const N: usize>(reader: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    reader.read_exact(&mut bytes)?;
    Ok(bytes)
}
