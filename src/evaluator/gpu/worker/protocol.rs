//! The protocol between a node and its GPU worker, a child process that runs shaders. It uses the
//! worker's standard input and output. The worker sends [`Response::Hello`], and then one
//! [`Response`] for each [`Command`]. As in wgpu, an *adapter* is a GPU as its driver offers it,
//! and a *device* is an opened adapter.
//!
//! A message consists of:
//! 1. the length of the header, as a little-endian `u32`;
//! 2. the header in postcard format: the command or response, and the length of each payload;
//! 3. the *payloads*, which are raw byte strings.
//!
//! The node bounds every length that it receives, since a buggy or exploited driver can make the
//! worker send anything.

use std::io::{self, Read, Write};
use std::time::Duration;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::canonical;
use crate::error::Refusal;
use crate::evaluator::gpu::device::DeviceError;
use crate::evaluator::gpu::interface::Interface;
use crate::evaluator::gpu::limits::MAX_HEADER_BYTES;
use crate::evaluator::gpu::report::{AdapterFacts, DeviceReport};

/// The crate's version and the protocol's revision. A node rejects a worker with another value.
pub(super) const PROTOCOL_VERSION: &str =
    concat!("evalmesh ", env!("CARGO_PKG_VERSION"), " gpu worker 8");

/// What a node tells a worker to do.
#[derive(Debug, Serialize, Deserialize)]
pub(in crate::evaluator::gpu) enum Command {
    /// List the adapters.
    List,
    /// Open the adapter that `facts` describes. `index` picks one of several identical cards.
    /// `memory` is the budget in bytes for all buffers on it.
    Open { facts: AdapterFacts, index: u32, memory: u64 },
    /// Run the self-tests on the open device.
    Test,
    /// Run a program. The payloads are the program and its inputs. If `portable`, a shader whose
    /// results could differ between GPUs is rejected. `max_steps` is the budget of loop iterations
    /// for each invocation.
    Run { portable: bool, max_steps: u32 },
    /// Compile a program for later runs. The payloads are the program and, if there is any, what
    /// the driver has compiled for it before.
    Compile { portable: bool },
    /// Derive the interface of this shader. No device needs to be open.
    Describe(String),
}

/// A message from the worker.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Response {
    /// The first message, with the worker's [`PROTOCOL_VERSION`].
    Hello(String),
    /// The adapters, sorted.
    Adapters(Vec<AdapterFacts>),
    /// Whether the device is open, or why not.
    Opened(Result<(), String>),
    /// The result of the tests.
    Tested(Box<DeviceReport>),
    /// How long the device worked. The payloads are the outputs.
    Ran(Result<Duration, DeviceError>),
    /// The payload is the driver's data for the program, if it gives any.
    Compiled(Result<(), DeviceError>),
    /// The interface of the shader.
    Described(Result<Interface, Refusal>),
}

/// The `payloads` argument of `send` for a message without any. A bare `&[]` would leave the
/// element type unknown.
pub(super) const NO_PAYLOADS: &[&[u8]] = &[];

/// Sends one message.
pub(super) fn send(
    writer: &mut impl Write,
    header: &impl Serialize,
    payloads: &[impl AsRef<[u8]>],
) -> io::Result<()> {
    let lengths: Vec<u64> = payloads.iter().map(|payload| payload.as_ref().len() as u64).collect();
    let header = postcard::to_vec(&(header, lengths)).map_err(io::Error::other)?;
    let len = u32::try_from(header.len()).map_err(io::Error::other)?;
    writer.write_all(&len.to_le_bytes())?;
    writer.write_all(&header)?;
    payloads.iter().try_for_each(|payload| writer.write_all(payload.as_ref()))?;
    writer.flush()
}

/// Receives one message whose payloads have at most `bound` bytes together.
pub(super) fn receive<T: DeserializeOwned>(
    reader: &mut impl Read,
    bound: u64,
) -> io::Result<(T, Vec<Bytes>)> {
    let (header, lengths) = receive_header(reader)?;
    let total = lengths.iter().copied().fold(0, u64::saturating_add);
    if total > bound {
        return Err(invalid(&format!("{total} bytes of payloads, the bound is {bound}")));
    }
    let payloads = lengths.into_iter().map(|len| read_exactly(reader, len).map(Bytes::from));
    Ok((header, payloads.collect::<io::Result<_>>()?))
}

/// Receives a header, and the lengths of the payloads that follow.
pub(super) fn receive_header<T: DeserializeOwned>(
    reader: &mut impl Read,
) -> io::Result<(T, Vec<u64>)> {
    let mut len = [0; 4];
    reader.read_exact(&mut len)?;
    let len = u64::from(u32::from_le_bytes(len));
    if len > MAX_HEADER_BYTES {
        return Err(invalid(&format!("a header of {len} bytes")));
    }
    postcard::from_bytes(&read_exactly(reader, len)?)
        .map_err(|error| invalid(&format!("a malformed header: {}", canonical::describe(&error))))
}

/// Reads exactly `len` bytes. They are allocated up front, so the caller must bound an untrusted
/// `len`.
pub(super) fn read_exactly(reader: &mut impl Read, len: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(usize::try_from(len).map_err(io::Error::other)?);
    reader.take(len).read_to_end(&mut bytes)?;
    if bytes.len() as u64 == len { Ok(bytes) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
}

fn invalid(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_is_received_as_it_was_sent_and_lengths_are_bounded() {
        let mut sent = Vec::new();
        let payloads = [Bytes::from("one"), Bytes::new(), Bytes::from("three")];
        send(&mut sent, &"header", &payloads).unwrap();
        let (header, received): (String, _) = receive(&mut &sent[..], 8).unwrap();
        assert_eq!((header.as_str(), &received[..]), ("header", &payloads[..]));
        let refused = |bytes: &[u8], bound| {
            receive::<String>(&mut &bytes[..], bound).map(drop).unwrap_err().kind()
        };
        assert_eq!(refused(&sent, 7), io::ErrorKind::InvalidData, "payloads beyond the bound");
        assert_eq!(refused(&sent[..sent.len() - 1], 8), io::ErrorKind::UnexpectedEof);
        assert_eq!(refused(&[0xff; 100], 8), io::ErrorKind::InvalidData, "an endless header");
    }
}
