//! Erases the types of a user's tool function, so that the rest of the module handles only encoded
//! arguments and a [`Reply`]. The encoded result is the reply's stdout, and its status tells `Ok`
//! from `Err`.

use std::panic::resume_unwind;
use std::pin::Pin;
use std::sync::Arc;
use std::thread;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::runtime::Handle;
use tracing::Span;

use super::call::Call;
use super::encoding::{Encoded, decode};
use crate::error::EvalError;
use crate::reply::{Reply, Status};
use crate::simulated::{self, lockstep::Lockstep};

/// The exit status of a reply that is the tool's own error.
const TOOL_ERROR_STATUS: i32 = 1;

/// A tool's function, from its encoded arguments to a reply.
pub(super) type Function = Arc<dyn Fn(Call, Bytes) -> Running + Send + Sync>;
type Running = Pin<Box<dyn Future<Output = Result<Reply, EvalError>> + Send>>;

/// Wraps a function with typed arguments and results.
pub(super) fn with_encoding<A, T, E, F, R>(function: F) -> Function
where
    A: DeserializeOwned + Send + 'static,
    T: Serialize + Send + 'static,
    E: Serialize + Send + 'static,
    F: Fn(Call, A) -> R + Send + Sync + 'static,
    R: Future<Output = Result<T, E>> + Send + 'static,
{
    let function = Arc::new(function);
    Arc::new(move |call, arguments| {
        let function = Arc::clone(&function);
        Box::pin(async move {
            let arguments = decode(&arguments)
                .map_err(|error| EvalError::Failed(format!("the tool's arguments: {error}")))?;
            let (status, value) = match function(call, arguments).await {
                Ok(value) => (Status::Exit(0), Encoded::new(&value)?.bytes),
                Err(error) => (Status::Exit(TOOL_ERROR_STATUS), Encoded::new(&error)?.bytes),
            };
            Ok(Reply { status, ..Reply::ok(value) })
        })
    })
}

/// Makes a blocking function async. Each call gets a new thread, because nested tool calls could
/// deadlock a bounded pool.
pub(super) fn on_a_thread<A, T, E>(
    function: impl Fn(&Call, A) -> Result<T, E> + Send + Sync + 'static,
) -> impl Fn(Call, A) -> Pin<Box<dyn Future<Output = Result<T, E>> + Send>> + Send + Sync + 'static
where
    A: Send + 'static,
    T: Send + 'static,
    E: Send + 'static,
{
    let function = Arc::new(function);
    move |call, arguments| {
        let function = Arc::clone(&function);
        Box::pin(async move {
            let (done, returned) = tokio::sync::oneshot::channel();
            let (runtime, span) = (Handle::current(), Span::current());
            let run = move || {
                let (_runtime, _span) = (runtime.enter(), span.enter());
                let result = call.enter(|| function(&call, arguments));
                // It holds the node, whose directory the caller may want to open again.
                drop((call, function));
                // This fails if the caller gave up.
                let _ = done.send(result);
            };
            if let Some(process) = simulated::current() {
                Lockstep::new(process, run).await;
            } else {
                let thread = thread::Builder::new().name("evalmesh-tool".to_owned()).spawn(run);
                drop(thread.expect("the system has a thread left"));
            }
            // The function panicked, which printed a message. `resume_unwind` prints no second one.
            returned.await.unwrap_or_else(|_| resume_unwind(Box::new("on its thread")))
        })
    }
}
