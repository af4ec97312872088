//! What Node learns from a `package.json` that it reads to load modules.

use std::fmt;
use std::path::Path;

use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer};

use crate::id::Digest;
use crate::memo::entry::Key;

/// The fields that change with releases and updates, and that only package managers use. For the
/// others, see "Node.js package.json field definitions" in Node's documentation.
const UNUSED_FIELDS: [&str; 9] = [
    "version",
    "description",
    "scripts",
    "dependencies",
    "devDependencies",
    "optionalDependencies",
    "peerDependencies",
    "packageManager",
    "engines",
];

/// Unlike `serde_json::Value`, it keeps the order of keys, which is that of export conditions.
#[derive(Deserialize)]
#[serde(untagged)]
enum Json {
    Object(#[serde(deserialize_with = "entries")] Vec<(String, Json)>),
    Array(Box<[Json]>),
    Other(serde_json::Value),
}

/// `None` if the file is missing, or is no JSON object.
pub(super) fn fingerprint(path: &Path) -> Option<Digest> {
    of_text(&path.is_file().then(|| std::fs::read(path).ok())??)
}

fn of_text(text: &[u8]) -> Option<Digest> {
    let Json::Object(fields) = serde_json::from_slice(text).ok()? else { return None };
    let used = fields.iter().filter(|(name, _)| !UNUSED_FIELDS.contains(&name.as_str()));
    let mut key = Key::new("package scope");
    for (name, value) in used {
        key.add(name);
        value.add_to(&mut key);
    }
    Some(key.finish())
}

impl Json {
    fn add_to(&self, key: &mut Key) {
        match self {
            Self::Object(entries) => {
                key.add(format!("object of {}", entries.len()));
                for (name, value) in entries {
                    key.add(name);
                    value.add_to(key);
                }
            }
            Self::Array(items) => {
                key.add(format!("array of {}", items.len()));
                items.iter().for_each(|item| item.add_to(key));
            }
            Self::Other(value) => key.add(value.to_string()),
        }
    }
}

fn entries<'de, D: Deserializer<'de>>(object: D) -> Result<Vec<(String, Json)>, D::Error> {
    struct InOrder;

    impl<'de> Visitor<'de> for InOrder {
        type Value = Vec<(String, Json)>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("an object")
        }

        fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
            std::iter::from_fn(|| map.next_entry().transpose()).collect()
        }
    }
    object.deserialize_map(InOrder)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_release_does_not_count_but_the_order_of_conditions_does() {
        let of = |text: &str| of_text(text.as_bytes());
        let first = of(r#"{"version":"1","exports":{"node":"./a.js","default":"./b.js"}}"#);
        assert!(first.is_some());
        assert_eq!(first, of(r#"{"version":"2", "exports":{"node":"./a.js","default":"./b.js"}}"#));
        assert_ne!(first, of(r#"{"version":"1","exports":{"default":"./b.js","node":"./a.js"}}"#));
        assert_ne!(of(r#"{"imports":{"version":"1"}}"#), of(r#"{"imports":{"version":"2"}}"#));
        assert_eq!(of(r#"{"version":"1",}"#), None);
    }
}
