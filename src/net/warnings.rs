//! Rate-limits log warnings about failed inbound connections, so that a port scanner cannot flood
//! the log. Each cause (an error text) is logged at most once per [`WARNING_INTERVAL`].

use std::collections::BTreeMap;

use tokio::time::Instant;

use super::limits::{MAX_WARNING_CAUSES, WARNING_INTERVAL};

/// For each cause: when it was last logged, and how many warnings were suppressed since.
#[derive(Debug, Default)]
pub(super) struct WarningLimiter(BTreeMap<String, (Instant, u64)>);

impl WarningLimiter {
    /// Returns `None` if the warning must be suppressed. Otherwise returns how many warnings with
    /// this cause were suppressed since it was last logged.
    ///
    /// A new cause is suppressed, without being counted, while [`MAX_WARNING_CAUSES`] others are
    /// recent.
    pub(super) fn check(&mut self, cause: &str, now: Instant) -> Option<u64> {
        if let Some((last_logged, suppressed)) = self.0.get_mut(cause) {
            if now - *last_logged < WARNING_INTERVAL {
                *suppressed += 1;
                return None;
            }
            *last_logged = now;
            return Some(std::mem::take(suppressed));
        }
        if self.0.len() >= MAX_WARNING_CAUSES {
            self.0.retain(|_, (last_logged, _)| now - *last_logged < WARNING_INTERVAL);
        }
        if self.0.len() >= MAX_WARNING_CAUSES {
            return None;
        }
        self.0.insert(cause.to_owned(), (now, 0));
        Some(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_cause_is_logged_once_a_minute() {
        let (mut warnings, now) = (WarningLimiter::default(), Instant::now());
        assert_eq!(warnings.check("a", now), Some(0));
        assert_eq!((warnings.check("a", now), warnings.check("a", now)), (None, None));
        assert_eq!(warnings.check("b", now), Some(0), "another cause");
        assert_eq!(warnings.check("a", now + WARNING_INTERVAL), Some(2));
        let logged = (0..1000).filter(|n| warnings.check(&n.to_string(), now).is_some()).count();
        assert_eq!(logged, MAX_WARNING_CAUSES - 2);
        assert_eq!(warnings.check("c", now + 2 * WARNING_INTERVAL), Some(0), "old ones make room");
    }
}
