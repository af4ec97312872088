//! A node's place in its fleet. `running` founds, invites and joins, and needs a network. The other
//! modules are data, which every build has.

pub(crate) mod calls;
pub(super) mod error;
pub(super) mod file;
#[cfg(feature = "net")]
pub(super) mod invitation;
pub(crate) mod machines;
#[cfg(feature = "net")]
pub(super) mod running;
