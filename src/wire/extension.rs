//! Extension frames: the byte 2 and the postcard encoding of an [`Extension`].
//!
//! That encoding begins with the number of the variant, so a receiver can skip a message that it
//! does not know without reading the rest.

#![cfg_attr(
    not(any(feature = "node", feature = "sim")),
    expect(dead_code, reason = "only nodes use it")
)]

use bytes::Bytes;

use super::{MAX_FRAME, WireError, decode, decode_body, encode_frame};
use crate::message::{Extension, Frame, MAX_BUILD, MAX_MACHINE_NAME};

/// The first byte of an extension frame.
const FRAME_EXTENSION: u8 = 2;

/// Encodes an extension as a frame.
pub(crate) fn encode_extension(extension: &Extension) -> Result<Bytes, WireError> {
    encode_frame(FRAME_EXTENSION, extension)
}

/// Like [`decode`], but also accepts extension frames.
pub(crate) fn decode_extended(frame: &[u8]) -> Result<Frame, WireError> {
    let [FRAME_EXTENSION, body @ ..] = frame else { return decode(frame).map(Frame::Message) };
    if frame.len() > MAX_FRAME {
        return Err(WireError::TooLarge(frame.len()));
    }
    if postcard::take_from_bytes::<u32>(body).is_ok_and(|(kind, _)| kind >= Extension::KINDS) {
        return Ok(Frame::Unknown);
    }
    let extension = decode_body(body)?;
    let (what, found, bound) = match &extension {
        Extension::Build(build) => ("build", build.len(), MAX_BUILD),
        Extension::Name(name) => ("name", name.len(), MAX_MACHINE_NAME),
        // Their lists are bounded while they are decoded.
        Extension::Stream(_)
        | Extension::Retractions(_)
        | Extension::Listing(_)
        | Extension::Sharing(_)
        | Extension::Labels(_)
        | Extension::Keeping(_) => {
            return Ok(Frame::Extension(extension));
        }
    };
    if found > bound {
        return Err(WireError::Bound { what, found, bound });
    }
    Ok(Frame::Extension(extension))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_extension_is_skipped_and_a_damaged_one_is_refused() {
        let next_kind = u8::try_from(Extension::KINDS).unwrap();
        for unknown in [&[2, next_kind][..], &[2, 0xac, 2, 0xff, 0xff]] {
            assert_eq!(decode_extended(unknown), Ok(Frame::Unknown));
        }
        for damaged in [&[2][..], &[2, 0x80], &[2, 0], &[2, 0, 1, 0xff], &[2, 0, 1, b'a', 0]] {
            assert!(matches!(decode_extended(damaged), Err(WireError::Encoding(_))), "{damaged:?}");
        }
        let build = |len| encode_extension(&Extension::Build("x".repeat(len))).unwrap();
        assert!(matches!(decode_extended(&build(MAX_BUILD)), Ok(Frame::Extension(_))));
        assert!(matches!(decode_extended(&build(MAX_BUILD + 1)), Err(WireError::Bound { .. })));
        let name = encode_extension(&Extension::Name("x".repeat(MAX_MACHINE_NAME + 1))).unwrap();
        assert!(matches!(decode_extended(&name), Err(WireError::Bound { .. })));
        assert_eq!(decode(&build(1)), Err(WireError::Version(2)));
    }
}
