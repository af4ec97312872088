//! The check of the bucket, which tries it.

use super::Findings;
use crate::cli::bucket;
use crate::cli::stale_node::RESTART;
use crate::client::Host;
use crate::node::bucket::{BucketKey, probe};
use crate::node::bucket_calls::BucketCall;
use crate::node::config::bucket::BucketSettings;

pub(super) const CHECK: &str = "bucket";

pub(super) async fn check(findings: &mut Findings, settings: &BucketSettings, node: Option<&Host>) {
    let configured = settings.address.as_ref().map(ToString::to_string);
    let mut problem = None;
    let mut key = BucketKey::from_environment();
    if let Some(node) = node {
        let status = bucket::status(node, BucketCall::Check).await;
        if let Some(status) = &status {
            findings.ok(CHECK, bucket::describe(status));
            problem.clone_from(&status.problem);
        }
        if configured.is_some() && configured != status.map(|it| it.address) {
            findings.warn(CHECK, "the running node was started without this `bucket`", RESTART);
        }
        if let (Ok(Some(own)), Ok(id)) = (&key, node.id().await) {
            key = own.check_node(id).map(|()| None);
        }
    } else if let Some(address) = configured {
        findings.ok(CHECK, format!("{address} can be listed; the rest needs a running node"));
        problem = probe(settings).await;
    }
    if let Some(problem) = problem {
        findings.warn(CHECK, problem.what, problem.remedy);
    }
    if let Err(error) = key {
        findings.fault(CHECK, error.to_string(), "until then, nothing is cached");
    }
}
