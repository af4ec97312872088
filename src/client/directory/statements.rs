//! What ends entries: the failures and refutations of each topic, and retractions.
//!
//! Invariant: no entry outlives the loss of a statement. If one cannot be written or read, all
//! entries are removed, which needs no space on the disk.

use std::collections::BTreeSet;
use std::io;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{Directory, PRODUCER};
use crate::id::ContentId;
use crate::message::{Refutation, Topic};
use crate::node::refutations::Refutations;
use crate::node::unix_micros;

const TOPIC_PREFIX: &str = "topic-";

impl Directory {
    /// Those of these topics, or with `None` all.
    pub(super) fn refutations(&self, topics: Option<&[Topic]>) -> io::Result<Refutations> {
        let names: BTreeSet<_> = match topics {
            Some(topics) => topics.iter().copied().map(topic_file).collect(),
            None => self.statements.names()?.filter(|it| it.starts_with(TOPIC_PREFIX)).collect(),
        };
        let mut all = Vec::new();
        for name in names {
            let of_topic: Vec<Refutation> = self.read_statement(&name)?.unwrap_or_default();
            self.charge(size_of_val(of_topic.as_slice()) as u64)?;
            all.extend(of_topic);
        }
        Ok(Refutations::without_fleet(PRODUCER, all, unix_micros()))
    }

    /// Stores the statements that `decide` returns. It gets those of these topics, or all.
    pub(super) fn refute(
        &self,
        topics: Option<&[Topic]>,
        decide: &dyn Fn(&Refutations) -> Vec<Refutation>,
    ) -> io::Result<()> {
        self.change_statements(&|| {
            for new in decide(&self.refutations(topics)?) {
                let name = topic_file(new.subject.topic());
                let mut all: Vec<Refutation> = self.read_statement(&name)?.unwrap_or_default();
                all.retain(|old| !new.replaces(old));
                all.push(new);
                self.write_statement(&name, &all)?;
            }
            Ok(())
        })
    }

    /// Removes an entry, and ends the answers that were made from it. Returns whether it was there.
    pub(super) fn retract(&self, id: ContentId) -> io::Result<bool> {
        let made_at = self.record_of(id).map(|record| record.observed_at);
        self.change_statements(&|| {
            // The clock may have been set back.
            let times = made_at.into_iter().chain(self.retracted_until(id)?);
            self.write_statement(&retraction_file(id), &times.fold(unix_micros(), u64::max))?;
            self.entries.remove(&id.to_string())?;
            self.entries.sync()
        })?;
        Ok(made_at.is_some())
    }

    /// The time up to which the answers to a question are retracted.
    pub(super) fn retracted_until(&self, id: ContentId) -> io::Result<Option<u64>> {
        self.read_statement(&retraction_file(id))
    }

    fn change_statements(&self, change: &dyn Fn() -> io::Result<()>) -> io::Result<()> {
        self.size_limit()?;
        let attempt = || {
            // A run knows all failures up to a time, so they must be written in that order.
            let _alone = self.statements.lock()?;
            change()
        };
        attempt().or_else(|error| {
            self.remove_all_entries(&error)?;
            attempt()
        })
    }

    fn read_statement<T: DeserializeOwned>(&self, name: &str) -> io::Result<Option<T>> {
        self.statements.load(name).or_else(|error| {
            self.remove_all_entries(&error)?;
            self.statements.remove(name)?;
            // The caller may have read an entry already.
            Err(error)
        })
    }

    fn write_statement(&self, name: &str, value: &impl Serialize) -> io::Result<()> {
        self.statements.save(name, value)?.sync_all()?;
        self.statements.sync()
    }

    fn remove_all_entries(&self, cause: &io::Error) -> io::Result<()> {
        self.size_limit()?;
        tracing::debug!(%cause, "a statement is lost, so the sandbox's cache is emptied");
        for name in self.entries.names()? {
            self.entries.remove(&name)?;
        }
        self.entries.sync()
    }
}

fn topic_file(topic: Topic) -> String {
    format!("{TOPIC_PREFIX}{}", topic.bounds()[0])
}

fn retraction_file(id: ContentId) -> String {
    format!("retracted-{id}")
}
