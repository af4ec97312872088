//! Writes a [`Value`] as compact JSON.

use serde::Serialize;

use super::value::Value;
use crate::compact::SortCompact;

/// A longer sequence of `u8` is kept as bytes.
const MAX_OCTETS: usize = 1024;
/// `serde_json` reads no deeper.
const MAX_DEPTH: usize = 127;
/// How much of a value a preview shows.
pub(super) const PREVIEW_BYTES: usize = 1024;
/// A preview shows a longer sequence of `u8` by its length.
const PREVIEW_OCTETS: usize = 4;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Style {
    /// Maps and sets are sorted.
    Canonical,
    /// As c804c23: bytes are lists of numbers, and sets are not sorted.
    Former { sorts_maps: bool },
    /// For people. It expresses any value, but may end after [`PREVIEW_BYTES`].
    Preview,
}

impl Style {
    /// The style of c804c23 in this build, where a crate may have turned on `preserve_order`.
    pub(super) fn former() -> Self {
        let probe = serde_json::Map::from_iter(["b", "a"].map(|key| (key.to_owned(), 0.into())));
        Self::Former { sorts_maps: probe.keys().is_sorted() }
    }
}

/// `None` if this style cannot express the value.
pub(super) fn write(value: &Value, style: Style) -> Option<Vec<u8>> {
    let mut writer = Writer { out: Vec::new(), style, depth: 0 };
    (writer.value(value).is_some() || style == Style::Preview).then_some(writer.out)
}

struct Writer {
    out: Vec<u8>,
    style: Style,
    depth: usize,
}

impl Writer {
    fn value(&mut self, value: &Value) -> Option<()> {
        if self.style == Style::Preview {
            if self.out.len() > PREVIEW_BYTES {
                return None;
            }
            if let Some(text) = previewed(value) {
                return self.raw(text.as_bytes());
            }
        }
        let is_canonical = self.style == Style::Canonical;
        match value {
            Value::Null => self.plain(&()),
            Value::Bool(value) => self.plain(value),
            Value::Unsigned(value) => self.plain(&u64::try_from(*value).ok()?),
            Value::Negative(value) => self.plain(&i64::try_from(*value).ok()?),
            Value::Float(value) if value.is_finite() => self.plain(value),
            Value::Text(text) => self.plain(text),
            Value::Json(text) => self.raw(text.as_bytes()),
            Value::Float(_) | Value::Some(_) => None,
            Value::Bytes(_) if is_canonical => None,
            Value::Octets(octets) if is_canonical && octets.len() > MAX_OCTETS => None,
            Value::Bytes(bytes) | Value::Octets(bytes) => {
                self.enclosed(*b"[]", &bytes[..], Self::plain)
            }
            Value::Set(items) if is_canonical => {
                let apart = |item| {
                    let mut writer = Self { out: Vec::new(), depth: self.depth + 1, ..*self };
                    writer.value(item).map(|()| writer.out)
                };
                let mut items = items.iter().map(apart).collect::<Option<Vec<_>>>()?;
                items.sort_compact();
                self.enclosed(*b"[]", &items, |writer, item| writer.raw(item))
            }
            Value::List(items) | Value::Set(items) => self.enclosed(*b"[]", items, Self::value),
            Value::Map(entries) => {
                self.map(entries, self.style != Style::Former { sorts_maps: false })
            }
            Value::Ordered(entries) => self.map(entries, false),
        }
    }

    fn map(&mut self, entries: &[(Value, Value)], sorts: bool) -> Option<()> {
        let entries = entries.iter().map(|(key, value)| Some((key_text(key, self.style)?, value)));
        let mut entries = entries.collect::<Option<Vec<_>>>()?;
        if sorts {
            entries.sort_compact_by(|(one, _), (other, _)| one.cmp(other));
        }
        self.enclosed(*b"{}", &entries, |writer, (key, value)| {
            writer.plain(key)?;
            writer.out.push(b':');
            writer.value(value)
        })
    }

    /// Writes items between brackets, with commas.
    fn enclosed<T>(
        &mut self,
        [open, close]: [u8; 2],
        items: &[T],
        write: impl Fn(&mut Self, &T) -> Option<()>,
    ) -> Option<()> {
        if self.depth >= MAX_DEPTH {
            return None;
        }
        self.depth += 1;
        self.out.push(open);
        for (index, item) in items.iter().enumerate() {
            if index > 0 {
                self.out.push(b',');
            }
            write(self, item)?;
        }
        self.out.push(close);
        self.depth -= 1;
        Some(())
    }

    fn plain<T: Serialize>(&mut self, value: &T) -> Option<()> {
        serde_json::to_writer(&mut self.out, value).ok()
    }

    fn raw(&mut self, json: &[u8]) -> Option<()> {
        std::io::Write::write_all(&mut self.out, json).ok()
    }
}

/// The preview of a value, where it differs from JSON.
fn previewed(value: &Value) -> Option<String> {
    Some(match value {
        Value::Some(_) => "Some(..)".to_owned(),
        Value::Unsigned(number) => number.to_string(),
        Value::Negative(number) => number.to_string(),
        Value::Float(number) if !number.is_finite() => number.to_string(),
        Value::Octets(octets) if octets.len() <= PREVIEW_OCTETS => return None,
        Value::Bytes(bytes) | Value::Octets(bytes) => format!("<{} bytes>", bytes.len()),
        Value::List(pair)
            if let [name, value] = &pair[..]
                && may_be_header(name, value) =>
        {
            format!("[{},<text>]", previewed(name)?)
        }
        Value::Map(all) | Value::Ordered(all)
            if all.iter().any(|(name, value)| may_be_header(name, value)) =>
        {
            format!("<{} entries>", all.len())
        }
        Value::Text(text) if text.len() > PREVIEW_BYTES => {
            serde_json::to_string(&text[..text.ceil_char_boundary(PREVIEW_BYTES)]).ok()?
        }
        _ => return None,
    })
}

/// Whether this may be a header whose name a preview hides. Its value would then not be redacted.
fn may_be_header(name: &Value, value: &Value) -> bool {
    let (Value::Bytes(name) | Value::Octets(name), Value::Text(_)) = (name, value) else {
        return false;
    };
    name.iter().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(byte))
}

/// A key of a map as a string. Only text is canonical: a number would come back as text wherever
/// serde buffers the map, as in a tagged enum.
fn key_text(key: &Value, style: Style) -> Option<String> {
    match key {
        Value::Text(text) => Some(text.clone()),
        _ if style == Style::Canonical => None,
        _ if style == Style::Preview => String::from_utf8(write(key, style)?).ok(),
        Value::Bool(_) | Value::Unsigned(_) | Value::Negative(_) | Value::Float(_) => {
            String::from_utf8(write(key, Style::Canonical)?).ok()
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use crate::tools::encoding::Encoded;

    #[test]
    fn a_preview_hides_the_value_of_a_header_whose_name_is_bytes() {
        let header = (b"x-api-key".to_vec(), "marlin123");
        assert_eq!(Encoded::new(&header).unwrap().preview(), "[<9 bytes>,<text>]");
        assert_eq!(Encoded::new(&BTreeMap::from([header])).unwrap().preview(), "<1 entries>");
    }
}
