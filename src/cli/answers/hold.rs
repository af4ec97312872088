//! Makes a node hold an answer, for the subcommands that act on its own copy.

use std::time::Duration;

use crate::cli::Failure;
use crate::client::Host;
use crate::error::EvalError;
use crate::id::ContentId;

/// A fetched answer is written in the background. This is how long that is awaited.
const WRITE_POLLS: u32 = 1000;
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Fetches the answer from a peer unless the node has it. Returns whether it has it then.
pub(crate) async fn hold(node: &Host, id: ContentId) -> Result<bool, Failure> {
    if is_found(node.explain(id).await)? {
        return Ok(true);
    }
    if !is_found(node.get(id).await)? {
        return Ok(false);
    }
    for _ in 0..WRITE_POLLS {
        if is_found(node.explain(id).await)? {
            return Ok(true);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(false)
}

fn is_found<T>(result: Result<T, EvalError>) -> Result<bool, EvalError> {
    match result {
        Err(EvalError::NotHeld { .. } | EvalError::InputMissing(_)) => Ok(false),
        result => result.map(|_| true),
    }
}
