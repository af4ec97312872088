//! The way from a caller to its node, which runs in this process or in another one.

mod connection;
mod host;
pub(crate) mod policy;
mod silence;
pub(crate) mod stream_reader;
mod warning;

pub(crate) use self::connection::Connection;
pub use self::host::Host;
pub use self::policy::Policy;
pub(crate) use self::warning::warn_user;
pub use crate::node::redaction::Redaction;
