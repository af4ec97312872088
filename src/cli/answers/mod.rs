//! The subcommands that act on stored answers.

pub(super) mod explain;
pub(super) mod forget;
pub(super) mod hold;
pub(super) mod ledger;
pub(super) mod pins;
pub(super) mod refuted;
