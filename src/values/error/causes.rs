//! Tells a limit and a lost node from other errors, also where they have arrived as text.
//!
//! The released protocols carry a peer's error as its message, and [`EvalError`] has no variant for
//! a lost peer. This is the only place that reads such messages.

use super::{EvalError, LimitHit, Refusal};

/// The message for a peer that was lost while it had a request.
pub(crate) const PEER_SILENT: &str = "the other node does not respond";
#[cfg(feature = "node")]
const PEER_ABSENT: &str = "is not a connected member that takes work from this one";

impl EvalError {
    /// The error that a peer has described with this message.
    pub(crate) fn from_peer(message: &str) -> Self {
        let mut limits = bound_in(message).into_iter().flat_map(LimitHit::all).map(Self::Limit);
        let limit = limits.find(|limit| limit.to_string() == message);
        limit.unwrap_or_else(|| Self::Failed(message.replace(char::is_control, " ")))
    }

    /// Whether a node has refused a program because it is too old for it.
    pub(super) fn is_of_older_node(&self) -> bool {
        match self {
            Self::Refused(Refusal::Malformed(why)) | Self::Failed(why) => {
                why.contains("it needs ABI ")
            }
            _ => false,
        }
    }

    /// The only node that may have a request is not there.
    #[cfg(feature = "node")]
    pub(crate) fn peer_absent(node: &str) -> Self {
        Self::Failed(format!("the node {node} {PEER_ABSENT}"))
    }

    /// Whether this node or a peer has refused the request.
    #[cfg(feature = "node")]
    pub(crate) fn is_refusal(&self) -> bool {
        match self {
            Self::Request(_) | Self::Refused(_) => true,
            Self::Failed(why) => why.starts_with("program refused: "),
            _ => false,
        }
    }

    /// The field `cause` of an error in JSON.
    #[cfg(feature = "cli")]
    pub(crate) fn cause(&self) -> &'static str {
        match self {
            Self::Limit(_) => "limit",
            Self::Closed => "lost",
            Self::Failed(why) if why == PEER_SILENT || why.ends_with(PEER_ABSENT) => "lost",
            _ if self.is_refusal() => "refused",
            _ => "other",
        }
    }

    /// The field `limit` of an error in JSON. If an option sets the limit, this is its name.
    #[cfg(feature = "cli")]
    pub(crate) fn limit_name(&self) -> Option<&'static str> {
        use LimitHit::*;
        let Self::Limit(limit) = self else { return None };
        Some(match limit {
            Deadline { .. } => "timeout",
            CpuTime { .. } => "cpu",
            Memory { .. } | DeviceMemory { .. } => "memory",
            Output { .. } => "output",
            Files { .. } | Names { .. } => "files",
            Stack => "stack",
            Steps { .. } => "steps",
            Depth { .. } | FanOut { .. } => "requests",
            CompileTime { .. } | CompileMemory { .. } => "compile",
        })
    }
}

impl LimitHit {
    fn all(bound: u64) -> [Self; 13] {
        use LimitHit::*;
        [
            Deadline { ms: bound },
            Memory { bound },
            Output { bound },
            Stack,
            CompileTime { ms: bound },
            CompileMemory { bound },
            CpuTime { ms: bound },
            Files { bound },
            Depth { bound },
            FanOut { bound },
            Steps { bound },
            DeviceMemory { bound },
            Names { bound },
        ]
    }
}

/// The first number or size in a message, or else 0. `None` if it is too large.
fn bound_in(message: &str) -> Option<u64> {
    let Some(start) = message.find(|it: char| it.is_ascii_digit()) else { return Some(0) };
    let unit = message[start..].trim_start_matches(|it: char| it.is_ascii_digit());
    let number: u64 = message[start..message.len() - unit.len()].parse().ok()?;
    number.checked_mul(match unit.get(..3) {
        Some("KiB") => 1 << 10,
        Some("MiB") => 1 << 20,
        Some("GiB") => 1 << 30,
        _ => 1,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_limit_survives_the_way_from_a_peer() {
        let bounds = [0, 1001, 3 << 10, 64 << 20, 4 << 30, u64::MAX];
        for error in bounds.into_iter().flat_map(LimitHit::all).map(EvalError::Limit) {
            assert_eq!(EvalError::from_peer(&error.to_string()), error);
        }
    }

    #[test]
    fn other_messages_stay_text() {
        for message in ["", "5é", "limit reached: memory beyond 99999999999999999GiB"] {
            assert_eq!(EvalError::from_peer(message), EvalError::Failed(message.to_owned()));
        }
        assert_eq!(EvalError::from_peer("a\x1bb"), EvalError::Failed("a b".to_owned()));
    }
}
