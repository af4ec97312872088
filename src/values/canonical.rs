//! The byte form of records and ledger entries: a version byte, then the value's postcard encoding.
//!
//! Hashes and signatures cover these bytes, so equal values must have equal bytes. postcard reads
//! some values from more than one encoding, for example a number with superfluous zero bits.
//! Decoding therefore encodes the value again and refuses bytes that differ.

use serde::Serialize;
use serde::de::DeserializeOwned;

/// Encodes a value behind its version byte.
pub(crate) fn encode<T: Serialize>(version: u8, value: &T) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(256);
    bytes.push(version);
    postcard::to_extend(value, &mut bytes).expect("encoding plain values into memory cannot fail");
    bytes
}

/// Decodes bytes that [`encode`] wrote. `None` if they are anything else. The caller has checked
/// the version byte.
pub(crate) fn decode<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    let (version, body) = bytes.split_first()?;
    let value = postcard::from_bytes(body).ok()?;
    (encode(*version, &value) == bytes).then_some(value)
}

/// Why postcard could not decode some bytes. Its own text for too few of them is "Pop".
pub(crate) fn describe(error: &dyn std::error::Error) -> String {
    error.source().unwrap_or(error).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_names_its_cause() {
        assert_eq!(describe(&postcard::from_bytes::<u32>(&[0x80]).unwrap_err()), "UnexpectedEnd");
        assert_eq!(describe(&postcard::from_bytes::<bool>(&[2]).unwrap_err()), "BadBool");
    }

    #[test]
    fn only_the_shortest_encoding_is_read() {
        let bytes = encode(1, &(300_u64, "text".to_owned()));
        assert_eq!(bytes, [1, 0xac, 2, 4, b't', b'e', b'x', b't']);
        assert_eq!(decode(&bytes), Some((300_u64, "text".to_owned())));
        assert_eq!(decode::<(u64, String)>(&[1, 0xac, 0x82, 0, 0]), None, "300 in three bytes");
        assert_eq!(decode::<(u64, String)>(&[&bytes[..], &[0]].concat()), None, "a byte too many");
        assert_eq!(decode::<(u64, String)>(&bytes[..7]), None, "a byte too few");
        assert_eq!(decode::<(u64, String)>(&[]), None);
    }
}
