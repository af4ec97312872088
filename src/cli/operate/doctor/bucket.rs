//! The check of the bucket, which tries it.

use std::path::Path;

use super::Findings;
use crate::cli::bucket;
use crate::node::bucket::{BucketKey, probe};
use crate::node::bucket_calls::{BucketCall, BucketResponse};
use crate::node::config::bucket::BucketSettings;
use crate::node::control::{Client, calls};

pub(super) const CHECK: &str = "bucket";

pub(super) async fn check(
    findings: &mut Findings,
    directory: &Path,
    settings: &BucketSettings,
    is_running: bool,
) {
    let mut problem = None;
    let mut usable = BucketKey::from_environment().map(drop);
    // The check of the node reports one that does not respond.
    if is_running && let Ok(client) = Client::connect(directory).await {
        usable = client.check_bucket(directory).await;
        match client.call(calls::bucket(BucketCall::Check)).await {
            Ok(BucketResponse::Status(status)) => {
                findings.ok(CHECK, bucket::describe(&status));
                problem = status.problem;
            }
            Ok(BucketResponse::OnlyOthers(missing)) => problem = Some(*missing),
            _ => {}
        }
    } else if let Some(address) = &settings.address {
        findings.ok(CHECK, format!("{address} can be listed; the rest needs a running node"));
        problem = probe(settings).await;
    }
    if let Some(problem) = problem {
        findings.warn(CHECK, problem.what, problem.remedy);
    }
    if let Err(error) = usable {
        findings.fault(CHECK, error.to_string(), "until that is mended, nothing is cached");
    }
}
