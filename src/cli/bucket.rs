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

/// Whether the node has a bucket, or knows that others in its fleet have.
pub(super) async fn is_in_use(node: &Host) -> bool {
    let response = Box::pin(node.call(calls::bucket(BucketCall::Status))).await;
    response.is_ok_and(|it| it != BucketResponse::NoBucket)
}

/// Before a retraction, which must find all that it can.
pub(super) async fn end_pause(node: &Host) {
    status(node, BucketCall::Check).await;
}

pub(super) async fn warn_of_problem(node: &Host) {
    warn(node, BucketCall::Status).await;
}

/// After a retraction or a change of the fleet: says so if the users of the bucket cannot know.
pub(super) async fn warn_unless_published(node: &Host) {
    if !warn(node, BucketCall::Check).await {
        note!("evalmesh: warning: {NOT_PUBLISHED}");
    }
}

/// Returns `false` if a bucket may lack this node's statements.
async fn warn(node: &Host, call: BucketCall) -> bool {
    let (problem, has_statements) = match Box::pin(node.call(calls::bucket(call))).await {
        Ok(BucketResponse::Status(status)) => (status.problem, status.has_statements),
        Ok(BucketResponse::OnlyOthers(problem)) => (Some(*problem), false),
        _ => return true,
    };
    if let Some(problem) = problem {
        note!("evalmesh: warning: {}", with_hint(&problem));
    }
    has_statements
}

/// After an expulsion or a demotion, in a fleet for which [`is_in_use`] held before.
pub(super) async fn note_removal(node: &Host) {
    // That may have ended the last bucket key.
    if is_in_use(node).await {
        warn_unless_published(node).await;
    } else {
        note!("evalmesh: warning: {NOT_PUBLISHED}");
    }
    note!("hint: if it could write to the bucket, change those credentials too");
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

const NOT_PUBLISHED: &str = "the bucket learns of this only from a member that can write to it";
