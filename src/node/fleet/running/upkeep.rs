//! What a node in a fleet does every few seconds: it updates its list of machines, and publishes
//! the ends of invitations and of short-lived members.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tracing::debug;

use crate::compact::SortCompact;
use crate::error::EvalError;
use crate::fabric::{Input, Sighting};
use crate::id::NodeId;
use crate::membership::{Grant, Members, Role};
use crate::node::driver::Driver;
use crate::node::fleet::machines;
use crate::node::fleet::machines::{Machine, Standing};
use crate::node::{FleetError, Node, spawn, unix_micros};
use crate::private_files;

const INTERVAL: Duration = Duration::from_secs(2);
/// How often the list is saved if only times have changed, in microseconds.
const SAVE_INTERVAL: u64 = 60_000_000;
/// How many readers and former members stay in the list: those seen last.
const MAX_OTHERS: usize = 1024;

/// The list of machines of a running node.
#[derive(Default)]
pub(in crate::node) struct MachineList {
    /// The node's loop locks this, so it is never held during I/O.
    known: Mutex<BTreeMap<NodeId, Machine>>,
    /// What the file has, and when it was written. Held while the file is written.
    saved: Mutex<(Vec<Machine>, u64)>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl MachineList {
    /// Notes what a connected peer has said about itself.
    pub(in crate::node) fn note(&self, sighting: Sighting) {
        let Sighting { node, role, name, build, is_old, is_keeper, address, silent_for } = sighting;
        let mut known = lock(&self.known);
        let machine = known.entry(node).or_insert_with(|| Machine::new(node, Standing::Member));
        if role == Role::Reader {
            machine.standing = Standing::Reader;
        }
        // A peer introduces itself a moment after it connects.
        machine.name = name.or(machine.name.take());
        machine.version = build.or(machine.version.take()).filter(|_| !is_old);
        (machine.is_old, machine.address) = (is_old, address);
        machine.is_keeper = is_keeper;
        let silent_for = u64::try_from(silent_for.as_micros()).unwrap_or(u64::MAX);
        machine.last_seen = Some(unix_micros().saturating_sub(silent_for));
    }

    pub(super) fn clear(&self) {
        lock(&self.known).clear();
    }

    /// Brings the standings up to date. `readers` are those that this node invited.
    fn update(&self, members: &Members, readers: impl Iterator<Item = NodeId>) -> Vec<Machine> {
        let revoked = members.revoked();
        let mut known = lock(&self.known);
        for node in members.admissions().map(|(node, _)| node).chain(readers) {
            known.entry(node).or_insert_with(|| Machine::new(node, Standing::Reader));
        }
        for (&node, machine) in &mut *known {
            machine.member_until = members.member_until(node);
            if let Some(label) = members.label(node).filter(|_| members.is_bucket_key(node)) {
                machine.name = Some(format!("bucket-key-{label}"));
            }
            machine.standing = match members.role(node) {
                _ if node == members.founder() => Standing::Founder,
                Some(_) if members.access(node).is_none() => Standing::Left,
                Some(_) if members.is_administrator(node) => Standing::Administrator,
                Some(Role::Member) => Standing::Member,
                Some(Role::Reader) => Standing::Reader,
                // `members` forgets a reader that disconnects.
                None if machine.standing == Standing::Reader && !revoked.contains(&node) => {
                    Standing::Reader
                }
                None => Standing::Gone,
            };
        }
        let others = known.values().filter(|machine| members.role(machine.node).is_none());
        let mut others: Vec<_> = others.map(|machine| (machine.last_seen, machine.node)).collect();
        others.sort_compact();
        for (_, node) in others.iter().rev().skip(MAX_OTHERS) {
            known.remove(node);
        }
        known.values().cloned().collect()
    }
}

impl Node {
    /// Writes what a full disk has refused. Blocks.
    pub(in crate::node) fn save_refused(&self) -> std::io::Result<()> {
        if self.inner.fleet.is_behind.load(std::sync::atomic::Ordering::SeqCst) {
            self.inner.fleet.update(|| self.cassette().trust());
        }
        self.cassette().save_retractions()
    }

    /// Loads the list of machines, and starts the task, which ends with the node.
    pub(in crate::node) fn start_upkeep(&self) {
        self.load_labelled_at();
        if self.inner.network.is_none() {
            return;
        }
        if let Err(error) = self.cassette().save_retractions() {
            tracing::debug!(%error, "no room is reserved for retractions");
        }
        let saved = self.inner.data_dir.as_deref().map_or_default(machines::load);
        lock(&self.inner.machines.known).extend(saved.into_iter().map(|it| (it.node, it)));
        let node = self.clone();
        spawn(&self.inner.runtime, async move {
            loop {
                tokio::time::sleep(INTERVAL).await;
                let work = async {
                    let writer = node.clone();
                    if let Err(error) = node.run_blocking(move || Ok(writer.save_refused())).await?
                    {
                        debug!(%error, "retractions are still not saved");
                    }
                    if !node.machines().await?.is_empty() {
                        node.publish_due_notes().await?;
                    }
                    Ok::<_, FleetError>(())
                };
                if let Err(error) = work.await {
                    debug!(%error, "the upkeep of the fleet failed");
                }
            }
        });
    }

    /// The machines of the fleet, this one included; none if it is in no fleet. Also saves them.
    pub(crate) async fn machines(&self) -> Result<Vec<Machine>, EvalError> {
        let note_peers = |Driver { clock, fabric, effects, .. }: &Driver| {
            effects.peers.is_up().then(|| {
                let nodes = effects.network.peers.keys().copied().chain([effects.node.id()]);
                let sightings = nodes.filter_map(|node| fabric.sighting(clock.now(), node));
                sightings.for_each(|sighting| effects.node.inner.machines.note(sighting));
                Arc::clone(fabric.members())
            })
        };
        let Some(members) = self.inspect(note_peers).await? else { return Ok(Vec::new()) };
        let node = self.clone();
        self.run_blocking(move || Ok(node.save_machines(&members))).await
    }

    /// Updates the list, and writes it if that is due. Blocks.
    fn save_machines(&self, members: &Members) -> Vec<Machine> {
        let readers = self.inner.fleet.read().as_ref().map(|fleet| fleet.invitations.readers());
        let mut saved = lock(&self.inner.machines.saved);
        let list = self.inner.machines.update(members, readers.into_iter().flatten());
        let timeless = |machine: &Machine| Machine { last_seen: None, ..machine.clone() };
        let now = unix_micros();
        let is_due = now.abs_diff(saved.1) > SAVE_INTERVAL
            || !saved.0.iter().map(timeless).eq(list.iter().map(timeless));
        if is_due && let Some(directory) = &self.inner.data_dir {
            *saved = (list.clone(), now);
            let written = machines::encode(&list).and_then(|it| {
                private_files::replace_durably(&directory.join(machines::FILE), &it)
            });
            if let Err(error) = written {
                debug!(%error, "the list of machines cannot be saved");
            }
        }
        list
    }

    /// Tells the fleet what became of this node's invitations and short-lived members.
    pub(super) async fn publish_due_notes(&self) -> Result<(), FleetError> {
        let (identity, members) = (self.network_identity()?.clone(), self.members().await?);
        let node = self.clone();
        // `Fleet::update` saves what a copy learns here.
        let sign = move || {
            let stored = node.inner.fleet.read().as_ref().map(|fleet| fleet.invitations.clone());
            Ok(stored.unwrap_or_default().due_notes(&identity, &members, unix_micros()))
        };
        let notes = self.run_blocking(sign).await?;
        if notes.is_empty() {
            return Ok(());
        }
        #[cfg(feature = "bucket")]
        if let Some(bucket) = self.bucket() {
            bucket.read_before_change().await;
        }
        self.publish(notes).await
    }

    /// Merges grants that this node has signed, and saves them.
    pub(in crate::node) async fn publish(&self, grants: Vec<Grant>) -> Result<(), FleetError> {
        self.tell_fabric(Input::grants_issued(self.id(), grants)).await?;
        // The loop handles events in order, so it has merged them when this returns.
        self.members().await?;
        // Even an empty change saves the current membership.
        let saved = self.change_fleet(|_| Ok(())).await;
        #[cfg(feature = "bucket")]
        if let Some(bucket) = self.bucket() {
            bucket.publish().await;
        }
        saved
    }
}
