//! The subcommands that open a node to other programs over HTTP.

pub(super) mod api;
pub(super) mod cache;
pub(super) mod dashboard;
pub(super) mod door;
pub(super) mod tape;
