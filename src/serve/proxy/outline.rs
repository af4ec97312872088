//! The outline of a request: its model, and a short hash of each field and of each message.
//!
//! A node gets the outline in place of the request. It keeps the start of it, which is enough to
//! say where a miss differs, and so no prompt is written to the data directory.

use std::collections::BTreeMap;

use serde_json::Value;

use super::key::{Key, word};
use crate::compact::SortCompact;
use crate::id::Digest;

/// The fields whose elements are hashed one by one. They come last, where a copy may be cut.
const CONVERSATIONS: [&str; 2] = ["input", "messages"];
/// More would not fit the node's copy.
const MAX_HASHES: usize = 100;

/// For example `gpt-5 upstream#1f0c path#77aa headers#03b1 model#9d2e messages#4be0,c617`.
pub(super) fn outline(key: &Key) -> String {
    let hash = |value: &Value| {
        let [high, low, ..] = *Digest::of(value.to_string().as_bytes()).as_bytes();
        format!("{high:02x}{low:02x}")
    };
    let body = key.request["body"].as_object().into_iter().flatten();
    let mut fields: Vec<_> = ["upstream", "path", "headers"]
        .map(|name| (name, &key.request[name]))
        .into_iter()
        .chain(body.map(|(name, value)| (name.as_str(), value)).take(MAX_HASHES))
        .collect();
    fields.sort_compact_by_key(|(name, _)| CONVERSATIONS.contains(name));
    let words = fields.into_iter().map(|(name, value)| {
        let hashes: Vec<_> = match value.as_array().filter(|_| CONVERSATIONS.contains(&name)) {
            Some(elements) => elements.iter().take(MAX_HASHES).map(hash).collect(),
            None => vec![hash(value)],
        };
        format!("{}#{}", word(name), hashes.join(","))
    });
    [key.model()].into_iter().chain(words).collect::<Vec<_>>().join(" ")
}

/// Names the first field in which a request differs from a recorded one. `copy` is the node's copy
/// of the recorded outline: a JSON string, which may be cut.
pub(super) fn first_difference(wanted: &str, copy: &str) -> String {
    let is_whole = copy.ends_with('"');
    let copy = if is_whole { copy } else { copy.rsplit_once([' ', ',']).unwrap_or_default().0 };
    let mut recorded: BTreeMap<_, _> = fields(copy.trim_matches('"')).collect();
    for (name, hashes) in fields(wanted) {
        let Some(others) = recorded.remove(name) else {
            if is_whole || !recorded.is_empty() {
                return format!("`{name}`");
            }
            break;
        };
        let same = hashes.iter().zip(&others).take_while(|(one, other)| one == other).count();
        if same < others.len() || is_whole && same < hashes.len() {
            let is_list = CONVERSATIONS.contains(&name) && hashes.len().max(others.len()) > 1;
            return if is_list { format!("`{name}[{same}]`") } else { format!("`{name}`") };
        }
    }
    match recorded.into_keys().next() {
        Some(name) => format!("`{name}`"),
        None if is_whole => "the number of the sample".to_owned(),
        None => "a later message, or the number of the sample".to_owned(),
    }
}

fn fields(outline: &str) -> impl Iterator<Item = (&str, Vec<&str>)> {
    let pairs = outline.split(' ').filter_map(|word| word.split_once('#'));
    pairs.map(|(name, hashes)| (name, hashes.split(',').collect()))
}
