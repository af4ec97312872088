//! Keeps a process from using a running node whose bucket, fleet or key is not the one it names.
//!
//! Such a node would serve answers that the process does not believe, or that were retracted. A
//! process that names none of these uses the node as it is.

use std::path::Path;

use super::key::BucketKey;
use crate::node::StartError;
use crate::node::bucket_calls::{BUCKET_KEY_VAR, BucketCall, BucketResponse, BucketSetup};
use crate::node::config::Config;
use crate::node::control::{Client, ClientError, calls};

impl Client {
    pub(crate) async fn check_bucket(&self, data_dir: &Path) -> Result<(), StartError> {
        let key = BucketKey::from_environment()?;
        // The check of `accept` deals with a broken file.
        let wanted = Config::load(data_dir).map_or_default(|it| it.bucket().clone());
        if key.is_none() && wanted.address.is_none() && wanted.founder.is_none() {
            return Ok(());
        }
        let running = match Box::pin(self.call(calls::bucket(BucketCall::Setup))).await {
            Ok(BucketResponse::Setup(setup)) => *setup,
            // `founder` alone has no effect.
            Ok(_) if key.is_none() && wanted.address.is_none() => return Ok(()),
            Ok(_) | Err(ClientError::OtherVersion { .. }) => return Err(differs("no `bucket`")),
            // The next call finds out that the node has ended.
            Err(_) => return Ok(()),
        };
        let BucketSetup { address, endpoint, founder, key: key_of_node } = running;
        if let Some(key) = key {
            if key_of_node != Some(key.node()) {
                return Err(BucketKey::other_node());
            }
        } else if key_of_node.is_some() && std::env::var_os(BUCKET_KEY_VAR).is_some() {
            // The variable is empty, so this job is not trusted with a key.
            return Err(differs("a bucket key"));
        }
        if wanted.address.is_some_and(|it| it.to_string() != address)
            || (wanted.endpoint.is_some() && wanted.endpoint != endpoint)
        {
            return Err(differs("another `bucket`"));
        }
        if wanted.founder.is_some_and(|it| it != founder) {
            return Err(differs("another `founder`"));
        }
        Ok(())
    }
}

fn differs(what: &str) -> StartError {
    StartError::Config(format!(
        "the running node has {what}, unlike this process; run `evalmesh stop` or set EVALMESH_DATA"
    ))
}
