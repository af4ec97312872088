//! The subcommands that run a node and watch it.

pub(super) mod config;
pub(super) mod doctor;
#[cfg(unix)]
pub(super) mod service;
pub(super) mod status;
pub(super) mod supervision;
pub(super) mod up;
