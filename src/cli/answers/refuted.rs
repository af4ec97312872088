//! Lets a flaky command be cached again.

use crate::cli::{Failure, exit, print_text};
use crate::client::Host;
use crate::error::EvalError;
use crate::id::ContentId;
use crate::memo::refuted;
use crate::node::control::calls;

/// Clears the refutation that `evalmesh flaky` lists with this id, and returns whether this node
/// may. `None` if there is no such refutation.
pub(super) async fn clear(node: &Host, id: ContentId) -> Result<Option<bool>, EvalError> {
    for subject in node.disagreements().await?.into_iter().map(|it| it.subject) {
        if refuted::report(subject)?.id()? == id {
            node.call(calls::clear_refutations(vec![subject])).await?;
            return Ok(Some(node.disagreements().await?.iter().all(|it| it.subject != subject)));
        }
    }
    Ok(None)
}

pub(crate) fn report(is_cleared: bool) -> Result<u8, Failure> {
    if !is_cleared {
        let message = "another machine has seen it end differently, so it is still not cached";
        return Err(Failure::new(exit::NOT_ALLOWED, message, "run this on an administrator"));
    }
    print_text("it no longer counts as flaky; its next run can be cached\n").map(|()| exit::OK)
}
