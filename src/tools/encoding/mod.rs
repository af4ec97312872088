//! The exact and canonical encoding of the arguments, keys and results of tools.
//!
//! A value is compact JSON with sorted keys if that loses nothing and has no long run of bytes.
//! That is the form of c804c23, so such questions have kept their ids. Any other value is CBOR.
//!
//! Invariant: decoding gives back what was encoded, and equal values have equal bytes. Neither
//! depends on the features that other crates turn on in `serde_json`.

mod any;
#[cfg(feature = "cli")]
mod attached;
mod cbor;
mod deserialize;
mod json;
mod serialize;
mod tagged;
mod value;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

pub(crate) use self::any::Any;
use self::json::{PREVIEW_BYTES, Style};
pub(super) use self::tagged::{from_exact, to_exact};
use self::value::{Error, Value};
use crate::error::EvalError;

/// Longer arguments are not looked for in their former encoding, which is four times as long.
const MAX_FORMER_BYTES: usize = 16 * 1024 * 1024;

/// A value with its encoding.
pub(crate) struct Encoded {
    value: Value,
    pub(super) bytes: Bytes,
    /// What people see in its place, if it has secrets that only its sender knows of.
    shown: Option<Box<Self>>,
}

impl Encoded {
    pub(super) fn new(value: &impl Serialize) -> Result<Self, EvalError> {
        let value = serialize::to_value(value)
            .map_err(|error| EvalError::Failed(format!("cannot encode a value: {error}")))?;
        Ok(Self::of(value))
    }

    fn of(value: Value) -> Self {
        let bytes = json::write(&value, Style::Canonical).unwrap_or_else(|| cbor::write(&value));
        Self { value, bytes: bytes.into(), shown: None }
    }

    #[cfg(feature = "cli")]
    pub(crate) fn shown_as(self, shown: Option<Self>) -> Self {
        Self { shown: shown.map(Box::new), ..self }
    }

    pub(super) fn shown(&self) -> &Self {
        self.shown.as_deref().unwrap_or(self)
    }

    /// The start of the value as text, without its bytes.
    pub(super) fn preview(&self) -> String {
        preview(&json::write(&self.shown().value, Style::Preview).unwrap_or_default())
    }

    /// How c804c23 encoded the value. `None` if it could not, or confused it with another one.
    pub(super) fn former(&self) -> Option<Bytes> {
        if is_cbor(&self.bytes) && self.bytes.len() > MAX_FORMER_BYTES {
            return None;
        }
        json::write(&self.value, Style::former()).map(Into::into)
    }
}

/// The start of a text. A word that is cut is left out, since it may be a secret that would not be
/// recognized.
pub(super) fn preview(text: &[u8]) -> String {
    let start = String::from_utf8_lossy(&text[..text.len().min(PREVIEW_BYTES)]);
    if text.len() <= PREVIEW_BYTES {
        return start.into_owned();
    }
    format!("{}..", start.trim_end_matches(|c: char| c.is_ascii_graphic() && !"\",".contains(c)))
}

/// Whether an encoded value is CBOR, which c804c23 cannot read.
pub(super) fn is_cbor(encoded: &[u8]) -> bool {
    encoded.starts_with(&cbor::MAGIC)
}

pub(super) fn decode<T: DeserializeOwned>(encoded: &Bytes) -> Result<T, Error> {
    if is_cbor(encoded) {
        T::deserialize(cbor::read(encoded.clone())?)
    } else {
        serde_json::from_slice(encoded).or_else(|error| {
            // The type may need its fields in another order than the sorted one.
            let Any(value) = serde_json::from_slice(encoded)?;
            T::deserialize(value).map_err(|_| error)
        })
    }
}
