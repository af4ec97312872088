//! Broadcasts new log entries: directly to all peers if they are few, otherwise by gossip.
//!
//! This is part of `Fabric`, a node's sans-IO state machine. A `Step` has the current time and
//! collects the messages to send.
//!
//! Each node is the *author* of a log whose *facts* say which evaluation results it has. New
//! entries travel in signed *announcements*. A node that is behind *pulls* (requests) entries, and
//! may get a *manifest*, the signed list of the log's epochs and compressed *segments*. An *epoch*
//! is a period between restarts of the author. A [`Row`] is a short summary of a log: author
//! (`node`), epoch and length.
//!
//! The gossip protocol is Plumtree. Each node chooses a few *neighbours* among the *members* (the
//! peers that are not read-only), and is chosen by about as many. These links form the *overlay*.
//! An eager link carries announcements, and a lazy link only rows (`Have`). A link that delivers a
//! duplicate becomes lazy (`Prune`), so the eager links form a tree. If entries that a row promised
//! do not arrive in time, the receiver requests them and makes the link eager (`Graft`).
//!
//! To repair message loss, heartbeats repeat each changed row until the neighbour acknowledges it.
//! `progress` numbers the changes with *versions* and tracks which neighbour has what. `grafts` has
//! the graft timeouts, and `cache` the data from which pulls are served.
//!
//! Logs without any fact are not gossiped, since in a large network most nodes may have none.

pub(super) mod cache;
pub(super) mod grafts;
pub(super) mod progress;

use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;

use super::peer::{Link, Peer};
use super::{Fabric, Output, Step, Timer};
use crate::id::{Digest, EpochId, NodeId};
use crate::limits::{INITIAL_RTT, LINKS_CHOSEN, MAX_ROWS, PUSHED_SEGMENTS};
use crate::message::{Announcement, LogItem, Manifest, Message, Row};

impl Fabric {
    /// Whether announcements go over the overlay instead of to all peers.
    pub(super) fn uses_overlay(&self) -> bool {
        self.peers.len() > self.config.mesh_peers
    }

    /// Sends new entries to others: those of this node (`sender` is `None`), or those of another
    /// node, received from the peer `sender`. `row` says to which log they belong and where they
    /// end.
    pub(super) fn broadcast(
        &mut self,
        step: &mut Step<'_>,
        sender: Option<NodeId>,
        row: Row,
        announcement: Arc<Announcement>,
    ) {
        if !self.uses_overlay() {
            // Each author reaches all its peers directly, so nothing is relayed.
            if sender.is_none() {
                // A peer has a role once it is admitted. Read-only peers get the entries too.
                let admitted = self.peers.iter().filter(|(_, peer)| peer.role().is_some());
                let admitted: Vec<_> = admitted.map(|(node, _)| *node).collect();
                // `batches` counts announcements, once per recipient.
                self.counters.batches += admitted.len() as u64;
                for peer in admitted {
                    self.note_announced_to(step.now, peer);
                    step.out.push(Output::Send(peer, Message::Announce(Arc::clone(&announcement))));
                }
            }
            return;
        }
        if let Some(sender) = sender {
            self.note_peer_has(sender, &row);
            if let Some(graft_timer) = self.graft_waits.note_arrival(&row, step.now) {
                self.timers.clear(graft_timer);
            }
        }
        if self.log_has_facts(&announcement) {
            self.log_progress.note_change(&row);
            for (peer, link) in self.neighbours_lacking(sender, &row) {
                let message = if link.lazy {
                    Message::Have { rows: vec![row] }
                } else {
                    Message::Announce(Arc::clone(&announcement))
                };
                step.out.push(Output::Send(peer, message));
                self.counters.batches += u64::from(!link.lazy);
            }
        }
        if sender.is_some() {
            // Cache it for pulls. This node's own announcements are kept by `own_log`.
            self.relay_cache.insert_announcement(announcement);
        }
    }

    /// Whether the log has any fact up to the end of this announcement. Entries before the first
    /// fact need no gossip: a node that receives that fact sees the gap and pulls them.
    fn log_has_facts(&self, announcement: &Announcement) -> bool {
        let author = announcement.author();
        let had_facts = if author == self.config.me {
            self.own_log.has_facts
        } else {
            // `holders` is this node's index of the logs of all others.
            self.holders.has_facts(author)
        };
        had_facts
            || announcement.batch.items.iter().any(|item| matches!(item, LogItem::Fact { .. }))
    }

    /// Forwards and caches another node's manifest. `row` summarizes it, and is `None` if it lists
    /// no epoch. For a large manifest only the row is sent, even over eager links.
    pub(super) fn relay_manifest(
        &mut self,
        step: &mut Step<'_>,
        sender: NodeId,
        row: Option<Row>,
        manifest: Arc<Manifest>,
    ) {
        let Some(row) = row.filter(|_| self.uses_overlay()) else { return };
        // Only logs with facts are forwarded.
        if manifest.segment_names().any(|segment| segment.facts > 0) {
            self.log_progress.note_change(&row);
            for (peer, link) in self.neighbours_lacking(Some(sender), &row) {
                let message = if link.lazy || manifest.segments.len() > PUSHED_SEGMENTS {
                    Message::Have { rows: vec![row] }
                } else {
                    Message::Manifest(Arc::clone(&manifest))
                };
                step.out.push(Output::Send(peer, message));
            }
        }
        self.relay_cache.insert_manifest(manifest);
    }

    /// Keeps a segment of another node's log for neighbours that ask for it.
    pub(super) fn relay_segment(&mut self, digest: Digest, bytes: Bytes) {
        if self.uses_overlay() {
            self.relay_cache.insert_segment(digest, bytes);
        }
    }

    /// The next neighbour after `after` in a fixed circular order, leaving out `except`. Used to
    /// retry a failed request with another peer.
    pub(super) fn next_neighbour(
        &self,
        after: NodeId,
        except: &BTreeSet<NodeId>,
    ) -> Option<NodeId> {
        let neighbour = |(node, peer): (&NodeId, &Peer)| {
            (peer.is_member() && peer.link.is_neighbour()).then_some(*node)
        };
        let later =
            self.peers.range((Bound::Excluded(after), Bound::Unbounded)).filter_map(neighbour);
        later
            .chain(self.peers.range(..=after).filter_map(neighbour))
            .find(|node| !except.contains(node))
    }

    /// The number of neighbours.
    pub(super) fn neighbour_count(&self) -> usize {
        self.peers.values().filter(|peer| peer.is_member() && peer.link.is_neighbour()).count()
    }

    /// The links to all neighbours that may not know this row yet. That excludes the log's author
    /// and the row's `sender`. For `link.bit`, see `update_neighbour_bit`.
    fn neighbours_lacking(&self, sender: Option<NodeId>, row: &Row) -> Vec<(NodeId, Link)> {
        let neighbours =
            self.peers.iter().filter(|(_, peer)| peer.is_member() && peer.link.is_neighbour());
        let lacks_row = |node: NodeId, bit: u64| {
            node != row.node && Some(node) != sender && !self.log_progress.neighbour_has(bit, row)
        };
        neighbours
            .filter(|(node, peer)| lacks_row(**node, peer.link.bit))
            .map(|(node, peer)| (*node, peer.link))
            .collect()
    }

    /// Notes that a peer has a log up to `row.length`. Returns `true` if the peer is a neighbour
    /// and this node has already gossiped that much, so the row needs no further action.
    pub(super) fn note_peer_has(&mut self, peer: NodeId, row: &Row) -> bool {
        let bit = self.peers.get(&peer).map_or(0, |peer| peer.link.bit);
        // Make room, in case the row is about a log that is not tracked yet.
        self.log_progress.evict_non_members(&self.fleet.members);
        self.log_progress.note_neighbour_has(bit, row)
    }

    /// Allocates or frees a peer's `link.bit`, after it has become or ceased to be a neighbour.
    /// `log_progress` stores sets of neighbours as `u64` masks, and `link.bit` is the mask of this
    /// peer alone. It is 0 if the peer is not a neighbour, or if all 64 bits were taken.
    fn update_neighbour_bit(&mut self, peer: NodeId) {
        let Some(Peer { link, .. }) = self.peers.get_mut(&peer) else { return };
        if link.is_neighbour() && link.bit == 0 {
            link.bit = self.log_progress.allocate_bit();
        } else if !link.is_neighbour() && link.bit != 0 {
            self.log_progress.free_bit(std::mem::take(&mut link.bit));
        }
    }

    /// Frees the bit of a disconnected neighbour.
    pub(super) fn forget_link(&mut self, link: Link) {
        if link.bit != 0 {
            self.log_progress.free_bit(link.bit);
        }
    }

    /// Chooses the responsive members with the lowest [`link_rank`] as neighbours, and notifies the
    /// peers for which the choice has changed.
    pub(super) fn choose_neighbours(&mut self, step: &mut Step<'_>) {
        let me = self.config.me;
        let uses_overlay = self.uses_overlay();
        // `live_peers` are the connected members; a suspect one has been silent lately.
        let is_eligible = |peer: &NodeId| uses_overlay && !self.is_suspect(step.now, *peer);
        let mut chosen: Vec<_> = self.live_peers().filter(is_eligible).collect();
        chosen.sort_by_cached_key(|peer| link_rank(me, *peer));
        chosen.truncate(LINKS_CHOSEN);
        let mut changed = Vec::new();
        for (node, peer) in &mut self.peers {
            let is_chosen = chosen.contains(node);
            if peer.is_member() && peer.link.chosen_by_us != is_chosen {
                peer.link.chosen_by_us = is_chosen;
                peer.link.lazy = false;
                step.out.push(Output::Send(*node, Message::Link { on: is_chosen }));
                changed.push(*node);
            }
        }
        for node in changed {
            self.update_neighbour_bit(node);
        }
    }

    /// Requests a peer's manifest unless one for its current `epoch` is cached. Neighbours need it
    /// to accept relayed announcements, and the copy sent after the handshake may have been lost.
    pub(super) fn request_manifest_if_missing(
        &mut self,
        step: &mut Step<'_>,
        sender: NodeId,
        epoch: EpochId,
    ) {
        let uses_overlay = self.uses_overlay();
        let Some(peer) = self
            .peers
            .get_mut(&sender)
            .filter(|peer| uses_overlay && peer.link.cached_epoch != Some(epoch))
        else {
            return;
        };
        // `cached_epoch` only saves repeating this lookup.
        if self.relay_cache.lacks_epoch(sender, epoch) {
            step.out.push(Output::Send(sender, Message::GetManifest));
        } else {
            peer.link.cached_epoch = Some(epoch);
        }
    }

    /// A peer chose this node as a neighbour, or does so no longer.
    pub(super) fn on_link(&mut self, step: &mut Step<'_>, sender: NodeId, is_chosen: bool) {
        let Some(peer) = self.peers.get_mut(&sender) else { return };
        peer.link.chosen_by_peer = is_chosen;
        peer.link.lazy = false;
        self.update_neighbour_bit(sender);
        if is_chosen {
            // The new neighbour needs it to relay this node's log.
            self.send_manifest(step, sender);
        }
    }

    /// Makes a link lazy because it delivered something twice.
    pub(super) fn on_duplicate(&mut self, step: &mut Step<'_>, sender: NodeId) {
        let uses_overlay = self.uses_overlay();
        if let Some(peer) = self
            .peers
            .get_mut(&sender)
            .filter(|peer| uses_overlay && peer.link.is_neighbour() && !peer.link.lazy)
        {
            peer.link.lazy = true;
            step.out.push(Output::Send(sender, Message::Prune));
        }
    }

    /// Makes a link lazy at the neighbour's request.
    pub(super) fn on_prune(&mut self, sender: NodeId) {
        if let Some(peer) = self.peers.get_mut(&sender) {
            peer.link.lazy = true;
        }
    }

    /// Makes a link eager at the neighbour's request, and sends `author`'s log from `position` on.
    pub(super) fn on_graft(
        &mut self,
        step: &mut Step<'_>,
        sender: NodeId,
        author: NodeId,
        position: u64,
    ) {
        if let Some(peer) = self.peers.get_mut(&sender) {
            peer.link.lazy = false;
        }
        self.on_pull(step, sender, author, position);
    }

    /// Starts a graft timer for each row that reports entries which this node lacks. They are not
    /// requested yet, because they may be on their way over an eager link.
    pub(super) fn on_have(&mut self, step: &mut Step<'_>, sender: NodeId, rows: &[Row]) {
        for row in rows {
            if !self.note_peer_has(sender, row)
                && self.has_unknown_entries(row)
                && !self.graft_waits.is_waiting_or_full(row.node)
            {
                self.note_reported_length(row.node, row.length);
                let wait = self.graft_waits.timeout(self.round_trip(sender).unwrap_or(INITIAL_RTT));
                let timer = self.timers.set(step.now + wait, Timer::Graft(row.node));
                self.graft_waits.wait_for(row, sender, step.now, timer);
            }
        }
    }

    /// Sends a graft to the neighbour that first reported new entries in `author`'s log
    /// (`missing.via`), if they have still not arrived.
    pub(super) fn on_graft_due(&mut self, step: &mut Step<'_>, author: NodeId) {
        let Some(missing) = self.graft_waits.stop_waiting(author) else { return };
        let known_length = self.holders.known_length(author);
        if self.log_sync.reported_length(author) > known_length
            && self.is_connected_member(missing.via)
        {
            if let Some(peer) = self.peers.get_mut(&missing.via) {
                peer.link.lazy = false;
            }
            self.graft_waits.note_timeout(&missing, step.now);
            self.counters.grafts += 1;
            step.out.push(Output::Send(
                missing.via,
                Message::Graft { node: author, from: known_length },
            ));
        }
    }

    /// Returns the rows for the next heartbeat to a peer, and the version that the peer's response
    /// (`Pong`) will acknowledge. Omits rows that the peer has acknowledged or is known to have.
    pub(super) fn rows_for(&mut self, recipient: NodeId) -> (Vec<Row>, u64) {
        let link = self.peers.get(&recipient).map_or_default(|peer| peer.link);
        if !self.uses_overlay() || !link.is_neighbour() {
            return (Vec::new(), link.acked_version);
        }
        let (mut rows, mut version) = (Vec::new(), link.acked_version);
        for (change, node) in self.log_progress.changes_after(link.acked_version).take(MAX_ROWS) {
            version = change;
            let row = self.holders.epoch_and_length(node).map(|(start, length)| Row {
                node,
                epoch: start.epoch,
                length,
            });
            rows.extend(row.filter(|row| {
                node != recipient && !self.log_progress.neighbour_has(link.bit, row)
            }));
        }
        if rows.is_empty() {
            // The peer needs none of these changes, so there is no acknowledgement to wait for.
            self.note_rows_acked(recipient, version);
        }
        (rows, version)
    }

    /// A neighbour has got all rows up to this version.
    pub(super) fn note_rows_acked(&mut self, neighbour: NodeId, version: u64) {
        if let Some(peer) = self.peers.get_mut(&neighbour) {
            peer.link.acked_version = peer.link.acked_version.max(version);
        }
    }

    /// Handles the rows in a heartbeat. Unlike after `Have`, missing entries are pulled at once.
    pub(super) fn on_rows(&mut self, step: &mut Step<'_>, sender: NodeId, rows: &[Row]) {
        // The heartbeat reports the sender's own log separately.
        for row in rows.iter().filter(|row| row.node != sender) {
            if !self.note_peer_has(sender, row) && self.has_unknown_entries(row) {
                self.note_reported_length(row.node, row.length);
                self.pull(step, row.node, sender);
            }
        }
    }
}

/// The rank of a peer. It differs from node to node, so the choices of all nodes form a random
/// graph.
fn link_rank(me: NodeId, peer: NodeId) -> [u8; 32] {
    *blake3::Hasher::new().update(me.as_bytes()).update(peer.as_bytes()).finalize().as_bytes()
}
