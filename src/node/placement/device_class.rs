//! Chooses the device class for a caller that only asks for "a device".
//!
//! The class is part of a request's id, so every choice gives a right answer. But only a stable one
//! gives hits. A node without a GPU therefore remembers the class that it has taken from a peer,
//! and keeps it until only others are offered.

use std::time::Duration;

use super::asker::OFFER_LIFETIME;
use crate::error::{EvalError, Refusal};
use crate::id::NodeId;
use crate::node::Node;
use crate::placement::{DEVICE, Offer, Place};
use crate::request::{Accept, Name};

impl Node {
    /// The class of the best device at `place`. Without `accept`, the node's own setting holds.
    pub(in crate::node) async fn device_class(
        &self,
        place: Place,
        accept: Option<Accept>,
    ) -> Result<Name, EvalError> {
        let refuse = |why| Err(Refusal::NoDevice { wanted: "any device".to_owned(), why }.into());
        let only = match place {
            Place::Here | Place::Anywhere => None,
            Place::Node(node) => Some(node),
            Place::Home => Some(self.home().await?),
        };
        let mut why = "that member is away or offers none".to_owned();
        if only.is_none_or(|node| node == self.id()) {
            let devices = self.devices().await?;
            if let Some(class) = devices.best_class() {
                return Ok(class.clone());
            }
            if only.is_some() {
                return refuse(devices.summary());
            }
            why = format!("{}, and no member offers one", devices.summary());
        }
        let sources = self.cassette().sources(accept.as_ref().unwrap_or(&self.inner.accept));
        let is_usable = |node| sources.allows(node) && only.is_none_or(|only| only == node);
        let mut offered = self.classes_offered(is_usable, OFFER_LIFETIME).await;
        if offered.is_empty() {
            offered = self.classes_offered(is_usable, Duration::ZERO).await;
        }
        let last = self.last_class(only).await?;
        if offered.is_empty() && only.is_none() && last.is_none() {
            // The oldest peers make no offers, and only announce their classes.
            offered.extend(self.inspect(|driver| driver.fabric.offered_classes()).await?);
        }
        // A member that is named has its fastest device used, also if that is a new one.
        let preferred = last.as_ref().filter(|_| only.is_none() || offered.is_empty());
        let Some(class) = choose(preferred, &offered).cloned() else {
            return refuse(format!(
                "{why}; a member does after `evalmesh up`, or `evalmesh devices` while it runs"
            ));
        };
        if last.as_ref() != Some(&class) {
            self.remember_class(only, class.clone()).await?;
        }
        Ok(class)
    }

    /// The classes that usable peers share, the best of each peer first.
    async fn classes_offered(
        &self,
        is_usable: impl Fn(NodeId) -> bool,
        max_age: Duration,
    ) -> Vec<Name> {
        self.update_offers(self.inner.clock.now().0.saturating_sub(max_age)).await;
        let shares = |offer: &Offer| {
            offer.jobs > 0 && offer.capabilities.iter().any(|name| name.as_str() == DEVICE)
        };
        let state = self.inner.placement.state();
        let peers = state.dispatcher.workers();
        let peers = peers.filter(|(node, offer, _)| is_usable(*node) && shares(offer));
        peers.flat_map(|(_, offer, _)| offer.devices.clone()).collect()
    }

    async fn last_class(&self, only: Option<NodeId>) -> Result<Option<Name>, EvalError> {
        let Some(path) = self.class_file(only) else {
            return Ok(self.inner.placement.state().peer_classes.get(&only).cloned());
        };
        // A missing or damaged file only means a new choice.
        let text = self.run_blocking(|| Ok(std::fs::read_to_string(path).unwrap_or_default()));
        Ok(text.await?.parse().ok().filter(|class: &Name| class.as_str().starts_with("gpu:")))
    }

    async fn remember_class(&self, only: Option<NodeId>, class: Name) -> Result<(), EvalError> {
        let Some(path) = self.class_file(only) else {
            self.inner.placement.state().peer_classes.insert(only, class);
            return Ok(());
        };
        let save = move || {
            path.parent().map_or(Ok(()), crate::private_files::create_dir_all)?;
            crate::private_files::replace(&path, class.as_str().as_bytes())
        };
        if let Err(error) = self.run_blocking(move || Ok(save())).await? {
            tracing::debug!(%error, "the device class of a peer is not saved");
        }
        Ok(())
    }

    fn class_file(&self, only: Option<NodeId>) -> Option<std::path::PathBuf> {
        let name = only.map_or_else(|| "any".to_owned(), |node| node.to_string());
        Some(self.inner.data_dir.as_ref()?.join("gpu/peer-classes").join(name))
    }
}

fn choose<'a>(last: Option<&'a Name>, offered: &'a [Name]) -> Option<&'a Name> {
    match last {
        // Without any offer nothing can be computed, but the cached answers are of this class.
        Some(last) if offered.is_empty() || offered.contains(last) => Some(last),
        _ => offered.first(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_class_is_kept_until_only_others_are_offered() {
        let both: [Name; 2] = ["gpu:a", "gpu:b"].map(|name| name.parse().unwrap());
        let [a, b] = both.each_ref().map(Some);
        assert_eq!(choose(None, &[]), None);
        assert_eq!(choose(None, &both), a);
        assert_eq!(choose(b, &both), b);
        assert_eq!(choose(b, &[]), b);
        assert_eq!(choose(b, &both[..1]), a);
    }
}
