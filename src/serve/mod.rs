//! What a node serves over HTTP on its loopback port, the *door*.
//!
//! `routes` opens the port, and passes each request to `api`, `proxy` or `dashboard`. `door` has
//! what they share with the build cache: the listener, tokens and responses.

#[cfg(feature = "cli")]
mod api;
#[cfg(feature = "cli")]
pub(crate) mod dashboard;
pub(crate) mod door;
#[cfg(feature = "cli")]
pub(crate) mod proxy;
#[cfg(feature = "cli")]
pub(crate) mod routes;
#[cfg(feature = "cli")]
mod tally;
