//! What each machine is to its fleet, for `evalmesh peers`, `doctor` and the dashboard.

use serde::{Deserialize, Serialize};

use super::lookup::Hex;
use crate::id::NodeId;
use crate::node::Node;

#[cfg(feature = "net")]
pub(crate) const BUCKET_KEY_ROLE: &str = "bucket key";

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct MachineRole {
    pub(crate) node: Hex<NodeId>,
    pub(crate) name: Option<String>,
    /// In words, such as `short-lived member`.
    pub(crate) role: String,
    pub(crate) label: Option<String>,
    pub(crate) invited_by: Option<Hex<NodeId>>,
    /// Whether it was a keeper when it was last seen.
    pub(crate) is_keeper: bool,
    /// Whether it is expected back when it is away.
    pub(crate) is_lasting: bool,
    /// Seconds since 1970. `None` if it was never connected with this node.
    pub(crate) last_seen: Option<u64>,
}

impl Node {
    /// Empty if this node is in no fleet, or has stopped.
    #[cfg(feature = "net")]
    pub(super) async fn roles(&self) -> Vec<MachineRole> {
        let Ok(members) = self.inspect(|driver| driver.fabric.members().clone()).await else {
            return Vec::new();
        };
        let machines = self.machines().await.unwrap_or_default().into_iter();
        let admissions: std::collections::BTreeMap<_, _> = members.admissions().collect();
        let roles = machines.map(|machine| MachineRole {
            node: Hex(machine.node),
            role: if members.is_bucket_key(machine.node) {
                BUCKET_KEY_ROLE
            } else {
                machine.role()
            }
            .to_owned(),
            label: members.label(machine.node).map(|label| label.to_string()),
            invited_by: admissions.get(&machine.node).map(|it| Hex(it.invited_by)),
            is_keeper: machine.is_keeper,
            is_lasting: members.is_lasting_member(machine.node),
            last_seen: machine.last_seen.map(|micros| micros / 1_000_000),
            name: machine.name,
        });
        roles.collect()
    }

    #[cfg(not(feature = "net"))]
    #[expect(clippy::unused_async, reason = "there is no fleet")]
    pub(super) async fn roles(&self) -> Vec<MachineRole> {
        Vec::new()
    }
}
