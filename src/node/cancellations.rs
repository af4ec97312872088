//! Names for the meanings of [`EvalError::Cancelled`] other than "the caller gave up".
//!
//! They are one value, because released clients and peers know no further variants. Each meaning
//! occurs in other calls, so the receiver can tell which one it got.

use crate::error::EvalError;

impl EvalError {
    /// Whoever held the claim to an answer ended without a result. Those who waited may ask again.
    pub(crate) const CLAIM_ABANDONED: Self = Self::Cancelled;
    /// Items were sent for a claim that this node has not granted, or not yet after a failover.
    pub(crate) const CLAIM_UNKNOWN: Self = Self::Cancelled;
    /// The lookup of a tool of another program needs the values of variables that the program has
    /// not sent yet.
    pub(crate) const VARIABLES_NEEDED: Self = Self::Cancelled;
}
