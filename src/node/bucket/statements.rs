//! Exchanges grants, labels and retractions with the bucket.
//!
//! A bucket cannot announce anything. So lookups list the bulletins, unless that has just been
//! done.
//!
//! Invariant: a bulletin is in the [`View`] only after the node has applied it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use tokio::time::{sleep, timeout};

use super::bulletin::{Bulletin, Bulletins, Name};
use super::fault::Fault;
use super::{Bucket, MAX_WAIT, TICK, lock};
use crate::cassette::refutations::CLOCK_MARGIN_MICROS;
use crate::fabric::{ExtendedInput, Input};
use crate::id::{Digest, NodeId};
use crate::identity::Ed25519;
use crate::membership::Members;
use crate::message::CheckedRetractions;
use crate::node::{random, unix_micros};

/// What a node knows of the statements in the bucket.
#[derive(Clone)]
pub(super) struct View {
    founder: NodeId,
    pub(super) bulletins: Bulletins,
    /// See [`Bulletins::void_until`].
    void_until: u64,
    /// When the listing began, by the wall clock, which goes on while a machine sleeps.
    listed_at: u64,
    /// The membership under which the bulletins were applied.
    applied_for: [u64; 2],
    /// This node's statements when the bucket last had them all.
    published: Option<Digests>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct Digests {
    membership: [u64; 2],
    retractions: u64,
}

impl View {
    /// Whether the bucket's answers from this time may have been retracted.
    pub(super) fn is_void_at(&self, time: u64) -> bool {
        time <= self.void_until.saturating_add(CLOCK_MARGIN_MICROS)
    }
}

impl Bucket {
    /// Waits until the node has the statements from at most [`MAX_AGE`] ago, or the bucket fails.
    pub(in crate::node) async fn catch_up(&self) {
        let age = self.age();
        if age < MAX_AGE / 2 || !self.is_usable() {
            return;
        }
        // A busy node lists ahead of time, and so never waits.
        let must_wait = age >= MAX_AGE;
        if !must_wait && self.state.listing.try_lock().is_err() {
            return;
        }
        let this = self.clone();
        let task = self.spawn(async move {
            let reader = this.clone();
            // The reading outlasts the wait, so that a long history is loaded in the end.
            let reading = this.spawn(async move { reader.read_unless_recent().await });
            if timeout(MAX_WAIT, reading).await.is_err() {
                this.state.reads.note(Err(Fault::Slow), this.now());
            }
        });
        if must_wait {
            drop(task.await);
        }
    }

    /// For a peer that asks, and may have no bucket.
    pub(in crate::node) fn catch_up_soon(self) {
        if self.age() >= MAX_AGE && self.is_usable() && self.state.listing.try_lock().is_ok() {
            self.clone().spawn(async move { self.read_unless_recent().await });
        }
    }

    /// As [`Self::catch_up`], but up to this moment and despite a pause. A node can pass on what a
    /// member has said only if it has read that before the member loses its role.
    pub(in crate::node) async fn read_before_change(&self) {
        let this = self.clone();
        let checking = self.spawn(async move { this.check().await });
        drop(self.spawn(async move { drop(timeout(MAX_WAIT, checking).await) }).await);
    }

    /// Waits until the bucket has this node's statements, or fails. A job may end at any moment.
    pub(in crate::node) async fn publish(&self) {
        if self.view().is_none() {
            self.catch_up().await;
        }
        if !self.is_usable() || self.state.statements.fault().is_some() {
            return;
        }
        let this = self.clone();
        let writing = self.spawn(async move { this.write_news().await });
        drop(self.spawn(async move { drop(timeout(MAX_WAIT, writing).await) }).await);
    }

    /// Whether the bucket is known to have all that this node can tell it.
    pub(super) fn has_published(&self) -> bool {
        !self.writes() || self.view().is_some_and(|it| it.published == Some(self.digests()))
    }

    /// Never completes.
    pub(super) async fn keep_statements_in_step(self) {
        let mut next_merge = Duration::ZERO;
        loop {
            let may_write = !self.state.statements.is_paused(self.now());
            // Of what a peer has said, the bucket has probably heard from that peer.
            let is_due = self.age() >= POLL_INTERVAL || (may_write && !self.has_published());
            if self.state.reads.fault().is_some() && !self.state.reads.is_paused(self.now()) {
                self.read_now().await;
            } else if is_due {
                self.read_unless_recent().await;
            }
            let note =
                self.members().note_bucket(&self.node.inner.identity, self.node.unix_micros());
            if let Some(note) = note.filter(|_| self.is_usable())
                && let Err(error) = self.node.publish(vec![note]).boxed().await
            {
                tracing::debug!(%error, "the use of the bucket is not noted");
            }
            if may_write && self.is_usable() {
                self.write_news().await;
                if self.now() >= next_merge && self.merge_if_many().await {
                    next_merge = self.now() + POLL_INTERVAL;
                }
            }
            sleep(TICK).await;
        }
    }

    /// Also after a fault, which ends if this succeeds.
    pub(super) async fn read_now(&self) {
        let _alone = self.state.listing.lock().await;
        if self.node.is_in_fleet() {
            self.state.reads.note(self.read().boxed().await, self.now());
        }
    }

    async fn read_unless_recent(&self) {
        let asked_at = self.now();
        let _alone = self.state.listing.lock().await;
        let age_when_asked = self.age().saturating_sub(self.now().saturating_sub(asked_at));
        if age_when_asked >= MAX_AGE / 2
            && self.is_usable()
            && let Err(fault) = self.read().boxed().await
        {
            self.state.reads.note(Err(fault), self.now());
        }
    }

    async fn read(&self) -> Result<(), Fault> {
        let founder = self.members().founder();
        let listed_at = unix_micros();
        let earlier = self.view();
        let known = earlier.as_ref().map_or_default(|it| it.bulletins.clone());
        let mut bulletins = self.download(founder, known).await?;
        if bulletins.0.is_empty() {
            bulletins = self.write_first().await?;
        }
        let is_same = |view: &Arc<View>| {
            view.bulletins.0.keys().eq(bulletins.0.keys())
                && view.applied_for == self.digests().membership
        };
        let view = if let Some(view) = earlier.filter(is_same) {
            View { bulletins, listed_at, ..*view }
        } else {
            let members = self.apply(&bulletins).await?;
            let applied_for = [members.digest(), members.label_digest()];
            let all = bulletins.clone();
            let void_until = self.node.run_blocking(move || Ok(all.void_until(&members))).await?;
            View { founder, bulletins, void_until, listed_at, applied_for, published: None }
        };
        *lock(&self.state.view) = Some(Arc::new(view));

        let (me, members) = (self.node.id(), self.members());
        let has_lost_label = members.own_label(me) != members.label(me);
        if members.role(me).is_none() && members.is_expelled(me) || has_lost_label {
            return Err(Fault::Expelled);
        }
        Ok(())
    }

    /// All bulletins of the fleet. The `known` ones are not downloaded again.
    async fn download(&self, founder: NodeId, mut known: Bulletins) -> Result<Bulletins, Fault> {
        for _ in 0..MAX_LISTINGS {
            let names = self.state.s3.list(&Bulletins::directory(founder)).await?;
            let names: Vec<_> = names.iter().filter_map(|name| Name::parse(name)).collect();
            let new = names.iter().filter(|name| !known.0.contains_key(name));
            let new: Vec<_> = new.map(|name| self.download_one(founder, *name).boxed()).collect();
            let mut downloads = stream::iter(new).buffer_unordered(CONCURRENT_REQUESTS);
            while let Some(found) = downloads.try_next().await? {
                known.0.extend(found);
            }
            // One that is gone was merged into another, which this listing may lack.
            let all = names.iter().map(|name| Some((*name, Arc::clone(known.0.get(name)?))));
            if let Some(all) = all.collect() {
                return Ok(Bulletins(all));
            }
        }
        Err(Fault::Damaged("an object is listed, but does not exist".to_owned()))
    }

    async fn download_one(
        &self,
        founder: NodeId,
        name: Name,
    ) -> Result<Option<(Name, Arc<Bulletin>)>, Fault> {
        let path = path_of(founder, name);
        let Some(bytes) = self.state.s3.get(&path, None, MAX_BULLETIN_BYTES).await? else {
            return Ok(None);
        };
        let decode = move || {
            let bulletin = Bulletin::decode(&bytes, founder, &Ed25519);
            Ok(bulletin.filter(|_| Digest::of(&bytes) == name.hash))
        };
        let bulletin = self.node.run_blocking(decode).await?.ok_or(Fault::Damaged(path))?;
        Ok(Some((name, Arc::new(bulletin))))
    }

    /// Checks and stores the statements, as those of a peer. Returns the new membership.
    async fn apply(&self, bulletins: &Bulletins) -> Result<Arc<Members>, Fault> {
        let node = &self.node;
        let forged = || Fault::Damaged("a signature is wrong".to_owned());
        // All at once, or a new node would take each past expulsion for a recent one.
        let grants: Vec<_> = bulletins.0.values().flat_map(|it| it.grants.clone()).collect();
        let members = node.members().await?;
        let grants = node.run_blocking(move || Ok(members.check(grants, &Ed25519))).await?;
        node.tell_fabric(Input::grants_issued(node.id(), grants.map_err(|_| forged())?)).await?;

        let labels: Vec<_> = bulletins.0.values().flat_map(|it| it.labels.clone()).collect();
        let members = node.members().await?;
        let labels = node.run_blocking(move || Ok(members.check_labels(labels, &Ed25519))).await?;
        let labels = labels.map_err(|_| forged())?;
        node.tell_fabric(ExtendedInput::LabelsChecked(node.id(), Ok(labels))).await?;

        let members = node.members().await?;
        let (this, bulletins, known) = (self.clone(), bulletins.clone(), Arc::clone(&members));
        let store = move || Ok(this.store_retractions(&bulletins, &known));
        for checked in node.run_blocking(store).await? {
            let CheckedRetractions::Stored { stored, .. } = checked else { return Err(forged()) };
            node.tell_fabric(ExtendedInput::OwnRetractions(stored)).await?;
        }
        Ok(members)
    }

    /// Blocks.
    fn store_retractions(&self, all: &Bulletins, members: &Members) -> Vec<CheckedRetractions> {
        let cassette = self.node.cassette();
        let mut by_sender = BTreeMap::<_, Vec<_>>::new();
        for (sender, retraction) in all.0.values().flat_map(|it| it.counting(members)) {
            if cassette.lacks_retraction(&retraction) {
                by_sender.entry(sender).or_default().push(retraction);
            }
        }
        let mut checked = Vec::new();
        for (sender, retractions) in by_sender {
            // The limit on dates in the future is checked page by page.
            for page in retractions.chunks(crate::limits::MAX_RETRACTED) {
                let mut page = page.to_vec();
                cassette.drop_postdated(&mut page, self.node.unix_micros());
                // Peers without the bucket get the lists of failures from this node.
                if !self.node.inner.fleet.has_no_peers {
                    self.node.copy_lists(self.node.lists_to_copy(&page));
                }
                checked.push(cassette.accept_retractions(sender, page, members, &Ed25519));
            }
        }
        checked
    }

    /// A job must not do this: its key does not tell whether it has been expelled.
    async fn write_first(&self) -> Result<Bulletins, Fault> {
        if !self.writes() || self.node.inner.fleet.has_no_peers {
            return Err(Fault::NoGrants);
        }
        let members = self.members();
        let era = random().map_err(|it| crate::error::EvalError::Failed(it.to_string()))?;
        let all = self.all_statements(&members);
        let lost_at = self.node.cassette().trust().map_or(0, |trust| trust.lost_at);
        let lost_at = lost_at.max(members.label_lost_at);
        let first = Bulletin { era: u64::from_le_bytes(era), lost_at, ..all };
        let name = self.write(members.founder(), &first, 0).await?;
        Ok(Bulletins([(name, Arc::new(first))].into()))
    }

    pub(super) async fn write_news(&self) {
        let _alone = self.state.publishing.lock().await;
        if self.has_published() {
            return self.state.statements.note(Ok(()), self.now());
        }
        let Some(view) = self.view() else { return };
        let digests = self.digests();
        let writing = async {
            let (this, known) = (self.clone(), Arc::clone(&view));
            let find = move || Ok(this.news(&known, &this.members()));
            let news = self.node.run_blocking(find).await?;
            let mut written = None;
            if !news.is_empty() {
                written = Some((self.write(view.founder, &news, 0).await?, Arc::new(news)));
            }
            if let Some(now) =
                lock(&self.state.view).as_mut().filter(|it| it.founder == view.founder)
            {
                let now = Arc::make_mut(now);
                if let Some((name, news)) = written {
                    now.bulletins.0.insert(name, news);
                    // It may make statements count again, which the next reading finds out.
                    if now.void_until > 0 {
                        now.applied_for = [0; 2];
                    }
                }
                now.published = Some(digests);
            }
            Ok(())
        };
        self.state.statements.note(writing.boxed().await, self.now());
    }

    /// Replaces many bulletins by one, so that the requests of a new node stay few. Returns whether
    /// that was due.
    pub(super) async fn merge_if_many(&self) -> bool {
        let _alone = self.state.publishing.lock().await;
        let is_due = |it: &Arc<View>| {
            it.bulletins.0.len() > MAX_BULLETINS && self.writes() && self.has_published()
        };
        let Some(view) = self.view().filter(is_due) else { return false };
        if let Err(fault) = self.merge(view).boxed().await {
            tracing::warn!(%fault, "cannot merge the objects below fleet/ in the bucket");
        }
        true
    }

    async fn merge(&self, view: Arc<View>) -> Result<(), Fault> {
        let (this, founder) = (self.clone(), view.founder);
        let prepare = move || {
            let members = this.members();
            let has = |it: &_| !this.node.cassette().lacks_retraction(it);
            let old = view.bulletins.replaceable_by(this.node.id(), &members, has);
            // It relies on no bulletin that stays, since another node may be replacing that one.
            let Bulletin { era, lost_at, .. } = this.news(&view, &members);
            let void_until = view.bulletins.void_until(&members).min(this.node.unix_micros());
            Ok((old, Bulletin { era, lost_at, void_until, ..this.all_statements(&members) }))
        };
        let (mut old, merged) = self.node.run_blocking(prepare).await?;
        old.retain(|name| name.generation < u64::MAX);
        let Some(newest) = old.last().filter(|_| old.len() > MAX_BULLETINS / 2) else {
            return Ok(());
        };
        // Without the right to delete, merging would only add copies.
        self.state.s3.delete(&format!("{}probe", Bulletins::directory(founder))).await?;
        let name = self.write(founder, &merged, newest.generation + 1).await?;
        if let Some(now) = lock(&self.state.view).as_mut().filter(|it| it.founder == founder) {
            let known = &mut Arc::make_mut(now).bulletins.0;
            known.retain(|it, _| old.binary_search(it).is_err());
            known.insert(name, Arc::new(merged));
        }
        let paths: Vec<_> = old.iter().map(|name| path_of(founder, *name)).collect();
        let deletions: Vec<_> = paths.iter().map(|it| self.state.s3.delete(it).boxed()).collect();
        stream::iter(deletions).buffer_unordered(CONCURRENT_REQUESTS).try_collect().await
    }

    async fn write(&self, founder: NodeId, new: &Bulletin, generation: u64) -> Result<Name, Fault> {
        let bytes = new.encode(founder, &self.node.inner.identity);
        if bytes.len() as u64 > MAX_BULLETIN_BYTES {
            return Err(Fault::Damaged("there are too many".to_owned()));
        }
        let name = Name { generation, hash: Digest::of(&bytes) };
        self.state.s3.put_promptly(&path_of(founder, name), bytes).await?;
        Ok(name)
    }

    fn news(&self, view: &View, members: &Members) -> Bulletin {
        let all =
            Bulletin { era: view.bulletins.era().unwrap_or(0), ..self.all_statements(members) };
        view.bulletins.news(all, members, self.node.unix_micros())
    }

    fn all_statements(&self, members: &Members) -> Bulletin {
        Bulletin::of_all(self.node.id(), members, self.node.cassette().all_retractions())
    }

    /// `None` before the bulletins of this node's fleet have been read.
    pub(super) fn view(&self) -> Option<Arc<View>> {
        let founder = self.members().founder();
        lock(&self.state.view).clone().filter(|view| view.founder == founder)
    }

    fn age(&self) -> Duration {
        let age = self.view().and_then(|view| unix_micros().checked_sub(view.listed_at));
        age.map_or(Duration::MAX, Duration::from_micros)
    }

    fn digests(&self) -> Digests {
        let members = self.members();
        let retractions = self.node.cassette().retraction_digest();
        Digests { membership: [members.digest(), members.label_digest()], retractions }
    }
}

fn path_of(founder: NodeId, name: Name) -> String {
    format!("{}{name}", Bulletins::directory(founder))
}

/// How long after a retraction has reached the bucket a lookup can begin without it.
const MAX_AGE: Duration = Duration::from_secs(2);
/// How often an idle node lists, for the sake of its peers.
const POLL_INTERVAL: Duration = Duration::from_mins(1);
const MAX_BULLETINS: usize = 8;
/// Room for 1.5 million retractions.
const MAX_BULLETIN_BYTES: u64 = 256 * 1024 * 1024;
const MAX_LISTINGS: usize = 4;
const CONCURRENT_REQUESTS: usize = 16;
