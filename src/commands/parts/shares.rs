//! Divides the time of a build among the parts that run side by side.
//!
//! A hit is credited with the share of its part. So the hits of a build add up to no more than the
//! user waited for it, however many jobs it had.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The running parts, by the numbers of their stand-ins.
pub(super) struct Shares {
    parts: BTreeMap<usize, Share>,
    divided_until: Instant,
}

struct Share {
    /// The parts that it runs within.
    outer: Vec<usize>,
    began: Instant,
    time: Duration,
}

impl Shares {
    pub(super) fn new(now: Instant) -> Self {
        Self { parts: BTreeMap::new(), divided_until: now }
    }

    pub(super) fn begin(&mut self, part: usize, outer: Vec<usize>, now: Instant) {
        self.divide(now);
        self.parts.insert(part, Share { outer, began: now, time: Duration::ZERO });
    }

    /// Returns the share of its own duration that the part accounts for, from 0 to 1.
    pub(super) fn end(&mut self, part: usize, now: Instant) -> f64 {
        self.divide(now);
        match self.parts.remove(&part) {
            Some(share) if now > share.began => share.time.div_duration_f64(now - share.began),
            _ => 1.0,
        }
    }

    /// The innermost parts get equal shares. An outer one gets those of the parts within it.
    fn divide(&mut self, now: Instant) {
        let passed = now - std::mem::replace(&mut self.divided_until, now);
        let is_innermost = |part: &usize| self.parts.values().all(|it| !it.outer.contains(part));
        let innermost: Vec<_> = self.parts.keys().copied().filter(is_innermost).collect();
        for part in &innermost {
            let time = passed / u32::try_from(innermost.len()).unwrap_or(u32::MAX);
            let outer = self.parts[part].outer.clone();
            for part in outer.iter().chain([part]) {
                self.parts.entry(*part).and_modify(|share| share.time += time);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_that_run_side_by_side_share_the_time_and_an_outer_one_gets_that_of_its_own() {
        let start = crate::commands::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut shares = Shares::new(start);
        shares.begin(1, vec![], at(0));
        shares.begin(2, vec![], at(0));
        shares.begin(3, vec![2], at(0));
        shares.begin(4, vec![2], at(0));
        let percent = |share: f64| format!("{:.0}", share * 100.0);
        assert_eq!(percent(shares.end(3, at(6))), "33");
        assert_eq!(percent(shares.end(4, at(6))), "33");
        assert_eq!(percent(shares.end(2, at(6))), "67");
        // 2 of the first 6 seconds, and all of the other 4.
        assert_eq!(percent(shares.end(1, at(10))), "60");
    }
}
