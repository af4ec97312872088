//! The way from a caller to its node, which runs in this process or in another one.
//!
//! Tools, commands, streams and the command line all use a [`Host`]. It makes the typed calls of
//! `node::control::calls` over a `connection`, which `failover` replaces when its node ends. In a
//! sandbox, a `directory` answers them.

mod connection;
#[cfg(all(unix, feature = "cli"))]
pub(crate) mod directory;
mod failover;
mod host;
pub(crate) mod policy;
mod silence;
pub(crate) mod stream_reader;
#[cfg(test)]
mod tests;
mod warning;

#[cfg(any(feature = "cli", feature = "sim"))]
pub(crate) use self::connection::Connection;
#[cfg(feature = "cli")]
pub(crate) use self::failover::Reconnect;
pub use self::host::Host;
pub use self::policy::Policy;
pub(crate) use self::warning::warn_user;
pub use crate::node::redaction::Redaction;
