//! Long bytes and texts that travel beside a tagged value, because base64 and the escapes of JSON
//! would take most of the time of a hit. The value has tags with their numbers in their places.

use bytes::Bytes;
use serde::Deserialize;

use super::any::Any;
use super::tagged::{tag, tag_of, tagged_with};
use super::value::{Error, Value};
use super::{cbor, decode, is_cbor};

const BYTES_TAG: &str = "$attached";
const TEXT_TAG: &str = "$attached_text";
/// Anything shorter is not worth a write of its own.
const MIN_ATTACHED_BYTES: usize = 16 * 1024;

impl Any {
    /// As `decode`, without copying bytes.
    pub(in crate::tools) fn decode(encoded: &Bytes) -> Result<Self, Error> {
        if is_cbor(encoded) {
            plain(cbor::read(encoded.clone())?).map(Self)
        } else {
            decode(encoded)
        }
    }

    /// As [`Self::tagged`], with what is long taken out.
    pub(crate) fn tagged_with_attachments(self) -> (Self, Vec<Bytes>) {
        let mut attachments = Vec::new();
        let tagged = tagged_with(self.0, &mut |value| {
            let (name, bytes) = match value {
                Value::Bytes(bytes) if bytes.len() >= MIN_ATTACHED_BYTES => (BYTES_TAG, bytes),
                Value::Text(text) if text.len() >= MIN_ATTACHED_BYTES => (TEXT_TAG, text.into()),
                short => return short,
            };
            attachments.push(bytes);
            tag(name, Value::Unsigned(attachments.len() as u128 - 1))
        });
        (Self(tagged), attachments)
    }

    /// Puts attached bytes in their places in a tagged value. Each can be used once, so that a
    /// short request cannot make a huge value.
    pub(crate) fn attach(&mut self, attachments: Vec<Bytes>) {
        if !attachments.is_empty() {
            attach(&mut self.0, &mut attachments.into_iter().map(Some).collect::<Vec<_>>());
        }
    }
}

/// What [`Any`] would deserialize from a value.
fn plain(value: Value) -> Result<Value, Error> {
    Ok(match value {
        bytes @ Value::Bytes(_) => bytes,
        Value::List(items) => Value::List(items.into_iter().map(plain).collect::<Result<_, _>>()?),
        Value::Map(entries) => {
            let entries = entries.into_iter().map(|(key, value)| Ok((plain(key)?, plain(value)?)));
            Value::Ordered(entries.collect::<Result<_, Error>>()?)
        }
        other => Any::deserialize(other)?.0,
    })
}

/// A tag with a wrong number stays, and is refused like an unknown one.
fn attach(value: &mut Value, attachments: &mut [Option<Bytes>]) {
    if let Some((BYTES_TAG, Value::Unsigned(number))) = tag_of(value)
        && let Some(bytes) =
            usize::try_from(*number).ok().and_then(|it| attachments.get_mut(it)?.take())
    {
        *value = Value::Bytes(bytes);
    }
    match value {
        Value::List(items) => items.iter_mut().for_each(|item| attach(item, attachments)),
        Value::Ordered(entries) => {
            for (_, item) in entries {
                attach(item, attachments);
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::Encoded;
    use super::*;

    fn encoded(json: &serde_json::Value, attachments: Vec<Bytes>) -> Result<Bytes, String> {
        let mut value = Any::deserialize(json).unwrap();
        value.attach(attachments);
        Encoded::from_tagged_result(value).map(|it| it.bytes)
    }

    #[test]
    fn attached_bytes_are_the_same_value_and_come_back_attached() {
        let (bytes, text) =
            (Bytes::from(vec![7; MIN_ATTACHED_BYTES]), "é".repeat(MIN_ATTACHED_BYTES));
        let stored =
            encoded(&json!([{ BYTES_TAG: 0 }, { &text: text }]), vec![bytes.clone()]).unwrap();
        assert_eq!(
            encoded(&json!([Any::bytes(&bytes), { &text: text }]), Vec::new()).unwrap(),
            stored
        );
        let (value, attachments) = Any::decode(&stored).unwrap().tagged_with_attachments();
        assert_eq!(json!(value), json!([{ BYTES_TAG: 0 }, { &text: { TEXT_TAG: 1 } }]));
        assert_eq!(attachments, [bytes, text.into()]);
    }

    #[test]
    fn an_attachment_can_be_used_once() {
        let twice = json!([{ BYTES_TAG: 0 }, { BYTES_TAG: 0 }]);
        assert!(encoded(&twice, vec![Bytes::new()]).unwrap_err().contains(BYTES_TAG));
    }
}
