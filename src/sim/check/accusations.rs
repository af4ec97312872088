//! Checks that honest nodes never accuse each other. An accusation is a connection that a node
//! closed because it considered the peer's messages invalid.

use super::{Check, Phase};

pub(super) const CHECK: Check = Check {
    name: "honest nodes agree",
    phase: Phase::Safety,
    about: "no honest node closes the connection to another one because of what it sent",
    run: |history| {
        let unjust = history
            .accusations
            .iter()
            .filter(|it| history.is_honest(it.node) && history.is_honest(it.peer));
        unjust
            .map(|it| format!("node {} disconnected node {}: {}", it.node, it.peer, it.why))
            .collect()
    },
};
