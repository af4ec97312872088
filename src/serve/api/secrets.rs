//! What a client says of its secrets, so that they stay out of tapes and the data directory.

use std::collections::BTreeMap;

use serde_json::Value as Json;

use super::ApiError;
use crate::client::Redaction;
use crate::tools::{Any, Encoded};

/// Takes a JSON object with the client's variables that may be secret.
pub(super) fn learn(json: Option<String>) -> Result<(), ApiError> {
    let Some(json) = json else { return Ok(()) };
    let variables: BTreeMap<String, String> = serde_json::from_str(&json)
        .map_err(|_| ApiError::Invalid("`=secrets` must be an object of strings".to_owned()))?;
    for (name, value) in &variables {
        Redaction::learn(name, value);
    }
    Ok(())
}

/// Takes the secret fields of a call's arguments, which its nested calls may repeat in a prompt.
pub(super) fn learn_arguments(arguments: &Any) {
    fn search(json: &Json) {
        json.as_array().into_iter().flatten().for_each(search);
        for (name, value) in json.as_object().into_iter().flatten() {
            // Unlike a variable, a field such as `cache_key` has data. In the labels of a form,
            // `password` has a phrase.
            if let Some(text) = value.as_str()
                && (Redaction::default().is_secret_field(name) || name == "pass")
                && is_no_label(text)
            {
                Redaction::learn(name, text.trim_start_matches("Bearer "));
            }
            learn_login(name, value);
            search(value);
        }
    }
    serde_json::to_value(arguments).iter().for_each(search);
}

/// A label is a phrase, or a word such as "Contraseña".
fn is_no_label(text: &str) -> bool {
    let is_long_word = text.len() >= 12 && text.bytes().all(|it| it.is_ascii_graphic());
    is_long_word || text.contains(|it: char| it.is_ascii_digit())
}

/// Takes the password in `auth=(user, password)`.
fn learn_login(name: &str, value: &Json) {
    if let Some([_, Json::String(password)]) = value.as_array().map(Vec::as_slice)
        && ["auth", "password"].iter().any(|it| name.ends_with(it))
        && is_no_label(password)
    {
        Redaction::learn("password", password);
    }
}

/// The arguments without the values of parameters such as `password`, if there are any. `names` is
/// separated by commas. One argument is bare, and several are a list.
pub(super) fn hide_parameters(names: &str, arguments: &Any) -> Option<Encoded> {
    let rules = Redaction::default();
    let names: Vec<_> = names.split(',').collect();
    if !names.iter().any(|name| rules.is_secret_field(name)) {
        return None;
    }
    let mut shown = serde_json::to_value(arguments).ok()?;
    let values = match &mut shown {
        Json::Array(values) if names.len() > 1 => values.as_mut_slice(),
        bare => std::slice::from_mut(bare),
    };
    for (name, value) in names.into_iter().zip(values) {
        learn_login(name, value);
        if let Some(text) = Redaction::text_of(value) {
            // The result may repeat it.
            Redaction::learn(name, &text);
        }
        // `max_tokens` is a number, and no secret.
        let is_plain = value.is_null()
            || value.is_boolean()
            || value.is_number() && !Redaction::is_credential(name);
        if rules.is_secret_field(name) && !is_plain {
            *value = "<secret>".into();
        }
    }
    Encoded::from_tagged(serde_json::from_value(shown).ok()?).ok()
}
