//! Values as JSON for other programs and for people. What JSON lacks is an object with one key,
//! such as `{"$bytes": "aGk="}`; `docs/reference/api.md` lists these tags.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;

use super::any::Any;
use super::value::Value;
use super::{Encoded, decode};

/// JavaScript holds larger integers inexactly.
const MAX_PLAIN_INTEGER: u128 = (1 << 53) - 1;
/// The tag of a value that has no other exact form, such as `Some(None)`.
const ENCODED: &str = "$encoded";

/// Makes a map from its entries.
type MapOf = fn(Vec<(Value, Value)>) -> Value;

impl Encoded {
    /// Tagged arguments, in which the order of a map does not count.
    #[cfg(feature = "cli")]
    pub(crate) fn from_tagged(Any(tagged): Any) -> Result<Self, String> {
        untagged(tagged, Value::Map).map(Self::of)
    }

    /// A tagged result. Its maps keep their order, which Python and JavaScript let programs see.
    pub(crate) fn from_tagged_result(Any(tagged): Any) -> Result<Self, String> {
        untagged(tagged, Value::Ordered).map(Self::of)
    }
}

impl Any {
    /// The same value in a form that JSON can express.
    pub(crate) fn tagged(self) -> Self {
        Self(tagged(self.0))
    }

    /// Bytes, tagged.
    #[cfg(feature = "cli")]
    pub(crate) fn bytes(bytes: &[u8]) -> serde_json::Value {
        serde_json::json!({ "$bytes": BASE64_STANDARD.encode(bytes) })
    }
}

/// A form of an encoded result from which [`from_exact`] makes the same bytes.
pub(in crate::tools) fn to_exact(encoded: &Bytes) -> Any {
    let is_exact = |tagged: &Any| {
        // The line of a tape and its list of items enclose the value, and parsers limit the depth.
        let text = serde_json::to_string(&[[tagged]]).unwrap_or_default();
        let read = serde_json::from_str::<[[Any; 1]; 1]>(&text);
        read.is_ok_and(|[[read]]| from_exact(read).is_ok_and(|bytes| bytes == encoded))
    };
    let tagged = decode(encoded).ok().map(Any::tagged).filter(is_exact);
    tagged.unwrap_or_else(|| Any(tag(ENCODED, Value::Text(BASE64_STANDARD.encode(encoded)))))
}

pub(in crate::tools) fn from_exact(exact: Any) -> Result<Bytes, String> {
    match tag_of(&exact.0) {
        Some((ENCODED, encoded)) => bytes_of(encoded),
        _ => Encoded::from_tagged_result(exact).map(|encoded| encoded.bytes),
    }
}

pub(super) fn tag(name: &str, content: Value) -> Value {
    Value::Ordered(vec![(Value::Text(name.to_owned()), content)])
}

pub(super) fn tag_of(value: &Value) -> Option<(&str, &Value)> {
    let Value::Ordered(entries) = value else { return None };
    let [(Value::Text(name), content)] = &entries[..] else { return None };
    name.starts_with('$').then_some((name, content))
}

fn tagged(value: Value) -> Value {
    tagged_with(value, &mut |unchanged| unchanged)
}

/// `replace` may turn bytes and texts into tags, unless they are keys.
pub(super) fn tagged_with(value: Value, replace: &mut dyn FnMut(Value) -> Value) -> Value {
    let is_like_a_tag = tag_of(&value).is_some();
    match value {
        text @ Value::Text(_) => replace(text),
        Value::Unsigned(number) if number > MAX_PLAIN_INTEGER => {
            tag("$int", Value::Text(number.to_string()))
        }
        Value::Negative(number) if number.unsigned_abs() > MAX_PLAIN_INTEGER => {
            tag("$int", Value::Text(number.to_string()))
        }
        Value::Float(number) if !number.is_finite() => {
            tag("$float", Value::Text(number.to_string().to_lowercase()))
        }
        bytes @ Value::Bytes(_) => match replace(bytes) {
            Value::Bytes(bytes) => tag("$bytes", Value::Text(BASE64_STANDARD.encode(bytes))),
            replaced => replaced,
        },
        Value::List(items) => {
            Value::List(items.into_iter().map(|it| tagged_with(it, replace)).collect())
        }
        Value::Ordered(entries) => {
            let has_text_keys = entries.iter().all(|(key, _)| matches!(key, Value::Text(_)));
            let entries =
                entries.into_iter().map(|(key, value)| (tagged(key), tagged_with(value, replace)));
            if has_text_keys && !is_like_a_tag {
                return Value::Ordered(entries.collect());
            }
            tag(
                "$map",
                Value::List(entries.map(|pair| Value::List(<[_; 2]>::from(pair).into())).collect()),
            )
        }
        plain => plain,
    }
}

fn untagged(value: Value, map_of: MapOf) -> Result<Value, String> {
    let is_tag = tag_of(&value).is_some();
    match value {
        Value::List(items) => all_untagged(items, map_of).map(Value::List),
        Value::Ordered(mut entries) => {
            if let Some((Value::Text(name), content)) = entries.pop_if(|_| is_tag) {
                return with_tag(&name, content, map_of);
            }
            let entries = entries.into_iter().map(|(key, it)| Ok((key, untagged(it, map_of)?)));
            entries.collect::<Result<_, _>>().map(map_of)
        }
        plain => Ok(plain),
    }
}

fn all_untagged(items: Vec<Value>, map_of: MapOf) -> Result<Vec<Value>, String> {
    items.into_iter().map(|item| untagged(item, map_of)).collect()
}

fn with_tag(name: &str, content: Value, map_of: MapOf) -> Result<Value, String> {
    let wrong = || format!("`{name}` is no known tag, or has the wrong content");
    match (name, content) {
        ("$bytes", content) => bytes_of(&content).map(Value::Bytes),
        ("$float", Value::Text(text)) => match text.as_str() {
            "inf" => Ok(Value::Float(f64::INFINITY)),
            "-inf" => Ok(Value::Float(f64::NEG_INFINITY)),
            "nan" => Ok(Value::Float(f64::NAN)),
            _ => Err(wrong()),
        },
        ("$int", Value::Text(text)) => match (text.parse(), text.parse()) {
            (Ok(unsigned), _) => Ok(Value::Unsigned(unsigned)),
            (_, Ok(negative)) if negative < 0 => Ok(Value::Negative(negative)),
            _ => Err("`$int` takes a decimal integer of at most 128 bits".to_owned()),
        },
        ("$set", Value::List(items)) => all_untagged(items, map_of).map(Value::Set),
        ("$map", Value::List(pairs)) => {
            let entry = |pair| {
                let Value::List(pair) = pair else { return Err(wrong()) };
                let pair = <[_; 2]>::try_from(all_untagged(pair, map_of)?);
                pair.map(<(_, _)>::from).map_err(|_| wrong())
            };
            pairs.into_iter().map(entry).collect::<Result<_, _>>().map(map_of)
        }
        _ => Err(wrong()),
    }
}

fn bytes_of(base64: &Value) -> Result<Bytes, String> {
    let wrong = || "bytes must be a string in base64".to_owned();
    let Value::Text(text) = base64 else { return Err(wrong()) };
    BASE64_STANDARD.decode(text).map(Bytes::from).map_err(|_| wrong())
}
