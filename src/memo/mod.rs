//! The memo table under tools and commands: values whose inputs are known only once they are made.
//!
//! `Host::lookup_or_claim` gives a hit or a [`Claim`]. While a caller holds the claim, other
//! callers of the same request wait, on this node and on others. The holder then commits the claim
//! with its result, or abandons it with a reason.
//!
//! The other modules name and fingerprint inputs. This layer does not know what computes a value.

#[cfg(all(unix, feature = "cli"))]
mod bucket;
mod claim;
pub(crate) mod contents;
pub(crate) mod dependency;
#[cfg(all(unix, feature = "cli"))]
pub(crate) mod entry;
pub(crate) mod fingerprint;
#[cfg(all(unix, feature = "cli"))]
pub(crate) mod lists;
#[cfg(feature = "cli")]
pub(crate) mod refuted;
#[cfg(unix)]
pub(crate) mod state;

pub(crate) use self::claim::{Claim, Lookup};

/// The kind of the records of conflicts that the fleet is not told of: a key of the build cache
/// that got two values, or a flaky command in a scope.
#[cfg(any(all(unix, feature = "cli"), feature = "build-cache"))]
pub(crate) const FLAKY: &str = "command-flaky";
