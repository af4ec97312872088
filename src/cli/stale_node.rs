//! Keeps a node that started before a change of `accept`, or before an upgrade, from serving
//! answers that its user no longer believes.

use std::path::Path;

use super::{Failure, exit};
use crate::client::Host;
use crate::node::config::{Config, accept_text};
use crate::node::control::calls;
use crate::request::Accept;

pub(super) const RESTART: &str = "restart it with `evalmesh stop`";

/// Fails if the configuration or `EVALMESH_ACCEPT` is narrower than the running node's `accept`.
pub(super) async fn check_accept(node: &Host, data_dir: &Path) -> Result<(), Failure> {
    let Some(wanted) = narrower_accept(node, data_dir).await else { return Ok(()) };
    let message =
        format!("`accept` is `{}`, but the running node accepts more", accept_text(&wanted));
    Err(Failure::new(exit::USAGE, message, RESTART))
}

/// The host for the answers of commands. It has the `accept` that a restart would give, if that is
/// narrower. An old node would replay refuted answers, so it is limited to its own.
#[cfg(unix)]
pub(super) async fn for_commands(node: Host, data_dir: &Path) -> Host {
    let given = node.accepted();
    if !matches!(node.call_if_known(calls::accept_setting()).await, Ok(None)) {
        if given.is_none()
            && let Some(wanted) = narrower_accept(&node, data_dir).await
        {
            return node.accept(wanted);
        }
        return node;
    }
    // It refuses labels, and that is reported.
    if given.is_some_and(|it| it.has_labels()) || is_alone(&node).await {
        return node;
    }
    super::note!(
        "evalmesh: the running node is too old to know of refutations, so only its own answers \
         are used; {RESTART}"
    );
    node.accept(Accept::Only([].into()))
}

/// The `accept` that a restart would give the node, if that is narrower than its present one.
pub(super) async fn narrower_accept(node: &Host, data_dir: &Path) -> Option<Accept> {
    let wanted = match Config::load(data_dir) {
        Ok(config) if *config.accept() == Accept::Members => return None,
        Ok(config) => config.accept().clone(),
        Err(_) if is_alone(node).await => return None,
        Err(error) => {
            super::note!("evalmesh: `accept` is taken to be `own` until this is mended: {error}");
            Accept::Only([].into())
        }
    };
    // The next call reports a node that has failed.
    let accepts_more = match node.call_if_known(calls::accept_setting()).await.ok()? {
        Some(running) => is_wider(&running, &wanted),
        // An old node cannot tell, but it knows no labels.
        None => wanted.has_labels(),
    };
    if !accepts_more || is_alone(node).await {
        return None;
    }
    Some(wanted)
}

/// Such a node has nobody to believe, whatever its setting is.
async fn is_alone(node: &Host) -> bool {
    node.status().await.is_ok_and(|it| it.fleet.is_none())
}

fn is_wider(one: &Accept, other: &Accept) -> bool {
    match (one, other) {
        (_, Accept::Members) => false,
        (Accept::Members, _) => true,
        (Accept::Only(one), Accept::Only(other)) => !one.is_subset(other),
    }
}
