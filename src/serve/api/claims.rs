//! Claims: calls whose function a client is running.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use hyper::StatusCode;
use serde::Deserialize;
use serde_json::{Value as Json, json};
use tokio::sync::{mpsc, oneshot};

use super::{ApiError, Responded};
use crate::id::ContentId;
use crate::node::streams::random_name;
use crate::serve::door::http;
use crate::tools::{Any, Call, Encoded};

/// The claims that clients hold, by their ids.
#[derive(Default)]
pub(super) struct Claims(Mutex<BTreeMap<String, Arc<Claim>>>);

pub(super) struct Claim {
    pub(super) call: Call,
    /// See [`Call::renews`].
    pub(super) renews: bool,
    /// The nested calls that have begun, and have not told `call` what they depend on.
    pub(super) unfinished: AtomicUsize,
    result: Mutex<Option<oneshot::Sender<Encoded>>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Ends a claim when it is dropped.
struct Granted<'a>(&'a Claims, String);

impl Drop for Granted<'_> {
    fn drop(&mut self) {
        lock(&self.0.0).remove(&self.1);
    }
}

impl Claims {
    /// Sends the id of a new claim to a client, and waits for its result. `None` if it leaves.
    pub(super) async fn grant(&self, call: Call, client: mpsc::Sender<String>) -> Option<Encoded> {
        let (result, committed) = oneshot::channel();
        let renews = call.renews().await;
        let claim = Claim { call, renews, unfinished: 0.into(), result: Mutex::new(Some(result)) };
        let granted = Granted(self, random_name().ok()?.to_string());
        lock(&self.0).insert(granted.1.clone(), Arc::new(claim));
        client.send(granted.1.clone()).await.ok()?;
        tokio::select! {
            biased;
            value = committed => value.ok(),
            () = client.closed() => None,
        }
    }

    /// The id of the claim to a question, if a client has it.
    pub(super) fn id_for(&self, question: ContentId) -> Option<String> {
        lock(&self.0).iter().find(|(_, claim)| claim.call.holds(question)).map(|(id, _)| id.clone())
    }

    pub(super) fn get(&self, id: &str) -> Result<Arc<Claim>, ApiError> {
        lock(&self.0).get(id).cloned().ok_or_else(ended)
    }
}

fn ended() -> ApiError {
    ApiError::NotFound("the claim has ended".to_owned())
}

/// The milliseconds that a query has under this name, or zero.
fn time_in(query: &str, name: &str) -> Result<Duration, ApiError> {
    let text = query.split('&').find_map(|it| it.strip_prefix(name)?.strip_prefix('='));
    let invalid = |_| ApiError::Invalid(format!("`{name}` must be a number of milliseconds"));
    text.map_or(Ok(0), str::parse).map(Duration::from_millis).map_err(invalid)
}

/// Something that the result depends on.
#[derive(Deserialize)]
#[serde(tag = "kind", rename_all = "lowercase", deny_unknown_fields)]
pub(super) enum Read {
    File { path: String },
    List { path: String },
    Glob { path: String },
    Exists { path: String },
    Env { name: String, value: Option<String> },
    Volatile,
    Timeout,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Append {
    items: Vec<Any>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Commit {
    pub(super) value: Any,
}

impl Claim {
    pub(super) async fn read(&self, read: Read) -> Responded {
        let call = &self.call;
        let value: io::Result<Json> = match read {
            Read::File { path } => call.read(path).await.map(|bytes| Any::bytes(&bytes)),
            Read::List { path } => call.list(path).await.map(Json::from),
            Read::Glob { path } => call.glob(&path).await.map(Json::from),
            Read::Exists { path } => call.exists(path).await.map(Json::from),
            // Dependencies of other kinds have such names.
            Read::Env { name, .. } if name.starts_with('=') => {
                return Err(ApiError::Invalid(format!("`{name}` is not the name of a variable")));
            }
            Read::Env { name, value } => {
                call.track_variable(&name, value.as_deref());
                Ok(Json::Null)
            }
            Read::Timeout => {
                call.note_unfinished_call();
                Ok(Json::Null)
            }
            Read::Volatile => {
                call.prevent_recording();
                Ok(Json::Null)
            }
        };
        let failure = |error: io::Error| {
            let (errno, message) = (error.raw_os_error(), error.to_string());
            json!({ "failure": { "errno": errno, "message": message } })
        };
        let body = value.map_or_else(failure, |value| Json::from_iter([("value", value)]));
        Ok(http::json(StatusCode::OK, &body))
    }

    pub(super) fn append(&self, Append { items }: Append) -> Responded {
        if self.unfinished.load(Ordering::SeqCst) > 0 {
            self.call.note_unknown_inputs();
        }
        let emit = |item| {
            let item = Encoded::from_tagged_result(item)?;
            self.call.emit_encoded(&item).map_err(|error| error.to_string())
        };
        // The items of a hit must be all of them.
        items
            .into_iter()
            .try_for_each(emit)
            .inspect_err(|_| self.call.prevent_recording())
            .map_err(ApiError::Invalid)?;
        Ok(http::whole(StatusCode::NO_CONTENT, "application/json", Bytes::new()))
    }

    /// The times are in the query, because a node of 490660e6 refuses unknown fields.
    pub(super) fn commit(&self, Commit { value }: Commit, query: &str) -> Responded {
        self.call.note_times(time_in(query, "ran")?, time_in(query, "paused")?);
        let value = Encoded::from_tagged_result(value).map_err(ApiError::Invalid)?;
        if self.unfinished.load(Ordering::SeqCst) > 0 {
            self.call.note_unfinished_call();
        }
        lock(&self.result).take().ok_or_else(ended)?.send(value).map_err(|_| ended())?;
        Ok(http::whole(StatusCode::NO_CONTENT, "application/json", Bytes::new()))
    }
}
