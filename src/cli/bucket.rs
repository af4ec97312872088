//! What subcommands say about the node's bucket, and `evalmesh invite --bucket-key`.

use super::{Failure, exit, note, print_text, printable};
use crate::client::Host;
use crate::node::bucket_calls::{
    BUCKET_KEY_VAR, BucketCall, BucketProblem, BucketResponse, BucketStatus, NewKey,
};
use crate::node::control::calls;
use crate::request::Label;

/// The status after this call. `None` if the node has no bucket, is too old, or has ended.
pub(super) async fn status(node: &Host, call: BucketCall) -> Option<BucketStatus> {
    match Box::pin(node.call(calls::bucket(call))).await {
        Ok(BucketResponse::Status(status)) => Some(*status),
        _ => None,
    }
}

pub(super) fn describe(status: &BucketStatus) -> String {
    let BucketStatus { address, writes, fetched, uploaded, rejected, left_out, .. } = status;
    let mut parts = vec![format!("{address}: {fetched} records fetched")];
    parts.push(if *writes { format!("{uploaded} uploaded") } else { "only reading".to_owned() });
    if *rejected > 0 {
        parts.push(format!("{rejected} damaged or of no member"));
    }
    if *left_out > 0 {
        parts.push(format!("{left_out} left out"));
    }
    parts.join(", ")
}

pub(super) fn with_hint(BucketProblem { what, remedy }: &BucketProblem) -> String {
    printable(&format!("{what} (hint: {remedy})"))
}

pub(super) async fn warn_of_problem(node: &Host) {
    if let Some(problem) = status(node, BucketCall::Status).await.and_then(|it| it.problem) {
        note!("evalmesh: warning: {}", with_hint(&problem));
    }
}

/// After a retraction or a change of the fleet: says so if the users of the bucket cannot know.
pub(super) async fn warn_unless_published(node: &Host) {
    let Some(status) = status(node, BucketCall::Check).await else { return };
    if let Some(problem) = &status.problem {
        note!("evalmesh: warning: {}", with_hint(problem));
    }
    if !status.has_statements {
        note!("evalmesh: warning: the bucket learns of this only when a member can write to it");
    }
}

pub(super) async fn make_key(node: &Host, label: Label) -> Result<u8, Failure> {
    let NewKey { text, node: id, founder } =
        match node.call(calls::bucket(BucketCall::MakeKey(label))).await? {
            BucketResponse::Key(key) => *key,
            BucketResponse::NotAdministrator => {
                let message = "only an administrator can make a bucket key";
                let hint = "run it on one; `evalmesh peers --all` shows them";
                return Err(Failure::new(exit::NOT_ALLOWED, message, hint));
            }
            BucketResponse::Status(status) => {
                let why = status.problem.as_ref().map_or("try again".to_owned(), with_hint);
                return Err(Failure::new(exit::FAILED, format!("no key is made: {why}"), None));
            }
            _ => {
                let hint = "set `bucket` in config.toml, and run `evalmesh stop`";
                return Err(Failure::new(exit::USAGE, "the running node has no bucket", hint));
            }
        };
    print_text(&format!("{text}\n"))?;
    note!("give this to trusted jobs as {BUCKET_KEY_VAR}, and treat it like a password");
    note!("jobs that only read need EVALMESH_FOUNDER={founder}");
    note!("`evalmesh peers expel {}` ends the key", id.short());
    warn_of_problem(node).await;
    Ok(exit::OK)
}
