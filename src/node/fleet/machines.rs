//! The machines of a fleet as one node has seen them: their names, versions and addresses.
//!
//! The node keeps the list in the file `machines`, from which commands take names even while it is
//! stopped. The file has a version byte and the postcard form of the list, and then that of the
//! keepers' ids, which release 490660e6 neither writes nor reads. It decides nothing about
//! membership, and one that cannot be read counts as empty.

#![cfg_attr(not(feature = "net"), expect(dead_code, reason = "there is no fleet"))]

use std::net::SocketAddr;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::id::NodeId;
use crate::membership::is_note;
use crate::node::FleetError;

/// The name of the file in the data directory.
pub(crate) const FILE: &str = "machines";
/// The first byte of the file.
const VERSION: u8 = 1;

/// A node that is or was in the fleet. Times are in microseconds since 1970.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Machine {
    pub(crate) node: NodeId,
    pub(crate) standing: Standing,
    /// When a short-lived member's time is up.
    pub(crate) member_until: Option<u64>,
    /// What it calls itself. Nothing vouches for that.
    pub(crate) name: Option<String>,
    /// The version of its program.
    pub(crate) version: Option<String>,
    /// Whether it speaks only protocol 9, and so tells neither its name nor its version.
    pub(crate) is_old: bool,
    pub(crate) address: Option<SocketAddr>,
    /// `None` if it was never connected with this node.
    pub(crate) last_seen: Option<u64>,
    /// The encoding of this type is released, so a client of the control socket does not get this.
    #[serde(skip)]
    pub(crate) is_keeper: bool,
}

/// The place of a machine in the fleet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Standing {
    Founder,
    Administrator,
    Member,
    Reader,
    /// It is not let in any more, but its answers are still trusted.
    Left,
    /// It was expelled, or its time is up.
    Gone,
}

impl Machine {
    pub(crate) fn new(node: NodeId, standing: Standing) -> Self {
        let (member_until, name, version, address, last_seen) = Default::default();
        Self {
            node,
            standing,
            member_until,
            name,
            version,
            is_old: false,
            address,
            last_seen,
            is_keeper: false,
        }
    }

    /// Its standing, in the words of the guides.
    pub(crate) fn role(&self) -> &'static str {
        match self.standing {
            Standing::Founder => "founder",
            Standing::Administrator => "administrator",
            Standing::Member if self.member_until.is_some() => "short-lived member",
            Standing::Member => "member",
            Standing::Reader => "reader",
            Standing::Left | Standing::Gone => "none",
        }
    }
}

/// The list in a data directory.
pub(crate) fn load(data_dir: &Path) -> Vec<Machine> {
    match std::fs::read(data_dir.join(FILE)).unwrap_or_default().split_first() {
        Some((&VERSION, list)) => {
            let (mut machines, rest): (Vec<Machine>, _) =
                postcard::take_from_bytes(list).unwrap_or_default();
            let keepers: Vec<NodeId> = postcard::from_bytes(rest).unwrap_or_default();
            for machine in &mut machines {
                machine.is_keeper = keepers.contains(&machine.node);
            }
            machines
        }
        _ => Vec::new(),
    }
}

/// The contents of the file.
pub(crate) fn encode(machines: &[Machine]) -> std::io::Result<Vec<u8>> {
    let keepers: Vec<_> = machines.iter().filter(|it| it.is_keeper).map(|it| it.node).collect();
    postcard::to_vec(&(VERSION, machines, keepers)).map_err(std::io::Error::other)
}

/// The node of a data directory that is in no fleet, and so has no list.
#[cfg(feature = "cli")]
pub(crate) fn alone(data_dir: &Path) -> Option<Machine> {
    use crate::identity::{Identity, Signer};
    let identity = Identity::from_seed(crate::node::node_key::secret(data_dir).ok()?);
    Some(Machine::new(identity.node(), Standing::Founder))
}

/// The node that has this name, or whose id begins like this. A complete id is accepted even if it
/// is unknown, and is never taken for a name.
pub(crate) fn resolve(text: &str, machines: &[Machine]) -> Result<NodeId, FleetError> {
    if let Some(node) = text.parse().ok().filter(|node| !is_note(*node)) {
        return Ok(node);
    }
    let lowercase = text.to_lowercase();
    let is_named = |machine: &&Machine| {
        machine.node.to_string().starts_with(&lowercase)
            || machine.name.as_ref().is_some_and(|name| name.to_lowercase() == lowercase)
    };
    // An empty text, as from an unset shell variable, names nobody.
    let present = machines.iter().filter(|it| it.standing != Standing::Gone && !text.is_empty());
    let mut found = present.filter(is_named);
    match (found.next(), found.next()) {
        (Some(machine), None) => Ok(machine.node),
        (Some(_), Some(_)) => Err(FleetError::Ambiguous(text.to_owned())),
        (None, _) => Err(FleetError::Unknown(text.to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_has_the_keepers_and_is_shared_with_the_release_without_them() {
        let directory = tempfile::tempdir().unwrap();
        let loaded = |bytes: &[u8]| {
            std::fs::write(directory.path().join(FILE), bytes).unwrap();
            load(directory.path())
        };
        let released = vec![Machine::new(NodeId::from_bytes([1; 32]), Standing::Member)];
        let current = vec![Machine { is_keeper: true, ..released[0].clone() }];
        let bytes = encode(&current).unwrap();
        assert_eq!(loaded(&bytes), current);
        assert_eq!(loaded(&postcard::to_vec(&(VERSION, &released)).unwrap()), released);
        assert_eq!(postcard::from_bytes(&bytes[1..]), Ok(released));
    }

    #[test]
    fn a_machine_cannot_take_the_place_of_another_by_its_name() {
        let id = |byte| NodeId::from_bytes([byte; 32]);
        let machine = |byte, name: &str, standing| Machine {
            name: Some(name.to_owned()),
            ..Machine::new(id(byte), standing)
        };
        let machines = [
            machine(0xa1, "Desk", Standing::Founder),
            machine(0xa2, &id(0xa1).short(), Standing::Member),
            machine(0xb1, &id(0xa1).to_string(), Standing::Reader),
            machine(0xc1, "desk", Standing::Gone),
        ];
        for (text, byte) in [("desk", 0xa1), ("A2", 0xa2), (&id(0xa1).to_string(), 0xa1)] {
            assert_eq!(resolve(text, &machines), Ok(id(byte)), "{text}");
        }
        for text in ["a", &id(0xa1).short()] {
            assert_eq!(resolve(text, &machines), Err(FleetError::Ambiguous(text.to_owned())));
        }
        for text in ["", "des", "c1"] {
            assert_eq!(resolve(text, &machines), Err(FleetError::Unknown(text.to_owned())));
        }
    }
}
