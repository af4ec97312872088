//! An answer of Ollama's `/api/generate` has a `context`: the tokens of the conversation so far.
//! Whoever has the model can read the prompts from it, and no search of the text finds a secret.

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};

use serde_json::Value;

use crate::client::Redaction;
use crate::client::policy::NotTaped;
use crate::id::Digest;

/// The fields of a request that become tokens.
const PROMPT_FIELDS: [&str; 4] = ["prompt", "suffix", "system", "template"];
/// Beyond this, the oldest is forgotten.
const MAX_WITHHELD: usize = 1024;

/// The contexts that were not recorded, since a later request may go on from one.
static WITHHELD: Mutex<VecDeque<Digest>> = Mutex::new(VecDeque::new());

/// Fails if a body or event, or its request, has a context with a secret.
pub(super) fn check(request: &[u8], response: &str) -> Result<(), NotTaped> {
    // Most events have a piece of text, and need no parsing.
    if !response.contains("\"context\"") && !response.contains("\"error\"") {
        return Ok(());
    }
    let request: Value = serde_json::from_slice(request).unwrap_or_default();
    let context = digest(&serde_json::from_str(response).unwrap_or_default());
    let prompts = PROMPT_FIELDS.map(|name| request[name].as_str().unwrap_or_default());
    let own_secret = context.and_then(|_| Redaction::default().leak(&request, &prompts));

    let mut withheld = WITHHELD.lock().unwrap_or_else(PoisonError::into_inner);
    let secret = match own_secret {
        Some(secret) => secret,
        None if digest(&request).is_some_and(|it| withheld.contains(&it)) => {
            "a secret of an earlier prompt".to_owned()
        }
        None => return Ok(()),
    };
    if let Some(context) = context {
        withheld.push_front(context);
        withheld.truncate(MAX_WITHHELD);
    }
    let why = format!("Ollama's `context` has the tokens of {secret}; `/api/chat` has no context");
    Err(NotTaped { why, is_failure: true })
}

/// Of the context in a request or a response, if it has one.
fn digest(json: &Value) -> Option<Digest> {
    let context = &json["context"];
    context.get(0).map(|_| Digest::of(context.to_string().as_bytes()))
}
