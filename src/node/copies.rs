//! Counts the answers that would be lost with one machine.
//!
//! The counts come from the logs that nodes publish. So they include answers that a holder has
//! evicted since, and lack those of members that were not connected since this node started.
//! A short-lived member is a holder only while it responds.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::Node;
use super::driver::Driver;
use crate::error::EvalError;
use crate::fabric::segment::key;

/// Pages of the holder index that are read at a time, in about a millisecond of the loop's time.
const PAGES_AT_ONCE: usize = 64;
/// Questions that are looked up in it at a time.
const KEYS_AT_ONCE: usize = 4096;

/// How safe the answers of a fleet are, as far as one node knows.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Copies {
    /// Answers that only one node holds.
    pub(crate) one_holder: u64,
    /// Those of them that this node holds.
    pub(crate) only_here: u64,
    /// How many answers this node has yet to check or copy. `None` unless it is a keeper.
    pub(crate) to_keep: Option<u64>,
}

impl std::fmt::Display for Copies {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { one_holder, only_here, to_keep } = self;
        write!(f, "{one_holder} answers have one holder, {only_here} of them here")?;
        to_keep.map_or(Ok(()), |count| write!(f, "; this node is a keeper, {count} to go"))
    }
}

impl Node {
    /// `None` if this node is in no fleet. Takes time in proportion to the fleet's answers.
    pub(crate) async fn copies(&self) -> Result<Option<Copies>, EvalError> {
        if !self.is_in_fleet() {
            return Ok(None);
        }
        let cassette = self.cassette().clone();
        let read = move || {
            let (own, retracted) = cassette.announced_and_retracted();
            let retracted: BTreeSet<_> = retracted.into_iter().map(key).collect();
            let mut own: Vec<_> =
                own.into_iter().map(key).filter(|key| !retracted.contains(key)).collect();
            own.sort_unstable();
            own.dedup();
            Ok((own, retracted))
        };
        let (own, retracted) = self.run_blocking(read).await?;
        let mut only_here = 0;
        for keys in own.chunks(KEYS_AT_ONCE).map(<[u64]>::to_vec) {
            let count = self.inspect(move |Driver { fabric, clock, .. }| {
                let now = clock.now();
                let holders = keys.iter().map(|key| fabric.holders().holders(*key));
                holders
                    .filter(|nodes| nodes.iter().all(|node| fabric.has_ended(now, *node)))
                    .count()
            });
            only_here += count.await? as u64;
        }
        let (mut one_holder, mut page) = (only_here, 0);
        while let Some(keys) = self.keys_with_one_holder(page).await? {
            let counts = |key: &&u64| own.binary_search(key).is_err() && !retracted.contains(key);
            one_holder += keys.iter().filter(counts).count() as u64;
            page += PAGES_AT_ONCE;
        }
        let to_keep =
            self.inspect(|driver| driver.fabric.answers_to_keep(driver.clock.now())).await?;
        Ok(Some(Copies { one_holder, only_here, to_keep: to_keep.map(|count| count as u64) }))
    }

    async fn keys_with_one_holder(&self, page: usize) -> Result<Option<Vec<u64>>, EvalError> {
        let pages = page..page + PAGES_AT_ONCE;
        self.inspect(move |Driver { fabric, clock, .. }| {
            let now = clock.now();
            fabric.holders().keys_with_one_holder(pages, |node| !fabric.has_ended(now, node))
        })
        .await
    }
}
