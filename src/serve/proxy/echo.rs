//! A response of `/responses` repeats fields of its request. A hit gets those of its own request,
//! and a tape does not get those with a secret.

use std::borrow::Cow;

use serde_json::{Map, Value, json};

use crate::client::Redaction;

/// Repeated fields that are not in the key, so the recorded values may be another caller's.
const OF_THE_CALLER: [&str; 5] =
    ["metadata", "prompt_cache_key", "prompt_cache_retention", "safety_identifier", "user"];
/// Repeated fields that are in the key.
const KEYED: [&str; 3] = ["instructions", "prompt", "tools"];
const SECRET: &str = "<secret>";

/// The repeated fields of one request.
pub(super) struct Echo(Map<String, Value>);

impl Echo {
    pub(super) fn of(request: &[u8]) -> Self {
        let mut fields: Map<_, _> = serde_json::from_slice(request).unwrap_or_default();
        fields.retain(|name, _| OF_THE_CALLER.contains(&&**name) || KEYED.contains(&&**name));
        Self(fields)
    }

    /// A body or event without the texts that have a secret. [`Self::restored`] puts them back.
    pub(super) fn hidden<'a>(&self, text: &'a str, rules: &Redaction) -> Cow<'a, str> {
        edited(text, |name, value| {
            let (own, mut value) = (self.0.get(name)?, value.clone());
            Some(if hide(name, &mut value, own, rules) { value } else { SECRET.into() })
        })
    }

    /// A recorded body or event, as the answer to this request.
    pub(super) fn restored(&self, text: &str) -> String {
        let restored = edited(text, |name, value| match self.0.get(name) {
            own if KEYED.contains(&name) => {
                let mut value = value.clone();
                restore(&mut value, own?);
                Some(value)
            }
            Some(own) if !own.is_null() => Some(own.clone()),
            // The recording may have the provider's default.
            _ if name == "prompt_cache_retention" => None,
            _ if name == "metadata" && !value.is_null() => Some(json!({})),
            _ => Some(Value::Null),
        });
        restored.into_owned()
    }
}

/// Replaces the texts with a secret in the value of a field. Returns `false` if the request's `own`
/// value does not have one of them in the same place, so that it could not be restored.
fn hide(field: &str, value: &mut Value, own: &Value, rules: &Redaction) -> bool {
    let has_secret = |text: &str| rules.redact(text).contains(SECRET);
    match value {
        Value::String(text) if rules.is_secret_field(field) || has_secret(text) => {
            std::mem::replace(value, SECRET.into()) == *own
        }
        Value::Array(items) => {
            items.iter_mut().enumerate().all(|(at, item)| hide(field, item, &own[at], rules))
        }
        Value::Object(fields) => fields
            .iter_mut()
            .all(|(name, value)| !has_secret(name) && hide(name, value, &own[name], rules)),
        _ => true,
    }
}

fn restore(value: &mut Value, own: &Value) {
    match value {
        Value::String(text) if text == SECRET && !own.is_null() => value.clone_from(own),
        Value::Array(items) => {
            items.iter_mut().enumerate().for_each(|(at, item)| restore(item, &own[at]));
        }
        Value::Object(fields) => fields.iter_mut().for_each(|(name, it)| restore(it, &own[name])),
        _ => {}
    }
}

/// Replaces the repeated fields for which `edit` has a value. Keeps the bytes if nothing changes.
fn edited(text: &str, edit: impl Fn(&str, &Value) -> Option<Value>) -> Cow<'_, str> {
    let edit_json = |json: &str, pointer: &str| {
        let mut json: Value = serde_json::from_str(json).ok()?;
        let response = json.pointer_mut(pointer)?.as_object_mut()?;
        let mut has_changed = false;
        for name in OF_THE_CALLER.into_iter().chain(KEYED) {
            if let Some(old) = response.get_mut(name)
                && let Some(new) = edit(name, old).filter(|new| new != old)
            {
                *old = new;
                has_changed = true;
            }
        }
        has_changed.then(|| json.to_string())
    };
    if text.trim_start().starts_with('{') {
        return edit_json(text, "").map_or(text.into(), Cow::Owned);
    }
    let data = text.split(['\r', '\n']).find_map(|line| line.strip_prefix("data:"));
    let data = data.unwrap_or_default().trim();
    // Most events are deltas, and need no parsing.
    if !data.contains("\"response\"") {
        return text.into();
    }
    edit_json(data, "/response").map_or(text.into(), |new| text.replacen(data, &new, 1).into())
}
