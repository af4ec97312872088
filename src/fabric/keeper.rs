//! A *keeper* copies the answers of all members, so that they outlive the machines that made them.
//!
//! It follows the log of each connected member, its *source*, and asks for a *listing* of new
//! positions, which has the full ids. It also walks backwards through the *backlog*: what was in
//! the log when the keeper first saw it. A listed answer waits in its source's queue. When its turn
//! comes, the driver checks whether this node lacks it, and a flight without callers fetches it. A
//! while later it is checked again, which covers every way in which fetching or writing can fail.
//!
//! An answer that the disk refuses is *unstored*, and is never given up. One of each source is
//! tried every few seconds, and each that succeeds releases two more. So a full disk causes little
//! traffic, and the keeper soon catches up when there is space.
//!
//! An answer is not copied while the keeper has another member's to the same question. It is queued
//! again when that member or its label has gone.
//!
//! Keepers do not know of each other: to one keeper, another is an ordinary source.
//!
//! Invariants: at most [`SLOTS`] answers are checked or fetched at a time, and the backlog never
//! takes all slots. Listing pauses while the queues are full, so nothing is dropped for lack of
//! memory.

mod hand_over;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BinaryHeap, VecDeque};
use std::ops::Range;
use std::time::Duration;

use super::extension::PrivateOutput;
use super::peer::Peer;
use super::{Fabric, FlightId, Liveness, Step, Time};
use crate::id::{ContentId, EpochId, NodeId};
use crate::limits::MAX_PAYLOAD;
use crate::membership::Members;
use crate::message::{
    AskId, Extension, Kept, LISTING_POSITIONS, ListedAnswer, Listing, ListingMessage,
};
use crate::request::Tenure;

/// Answers that are checked or fetched at a time. Few, so that sources hardly notice a keeper.
const SLOTS: usize = 4;
const BACKLOG_SLOTS: usize = 2;
/// Bytes of the answers in the slots, unless there is only one. They are in memory.
const SLOT_BYTES: u64 = 256 << 20;
/// The length of a source's queue at which its backlog is not listed further.
const BACKLOG_QUEUE: usize = 4 * LISTING_POSITIONS;
/// The length at which its new positions are not listed either.
const MAX_QUEUE: usize = 2 * BACKLOG_QUEUE;
/// The length of `Keeper::delayed` at which nothing is listed.
const MAX_DELAYED: usize = 64 * 1024;
/// Limit on `Keeper::covered`. The others are checked again only after a restart.
const MAX_COVERED: usize = 64 * 1024;
/// How often an answer is fetched before the keeper gives up. A refusal counts as half of these.
const ATTEMPTS: u32 = 8;
/// A slow disk's speed in bytes per microsecond, for the delay before a fetched answer is checked.
const WRITE_SPEED: u64 = 16;
/// Answers up to this size get the last quarter of the room for the backlog. A hit needs some of
/// them, such as lists of inputs, although they cost nothing to make.
const SMALL_ANSWER: u64 = 256 << 10;
/// The shortest pause after a failed write, before another unstored answer of its source is tried.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Large answers lengthen that pause, so that retries fetch at most these bytes per microsecond.
const RETRY_SPEED: u64 = 8;
/// How long a failed write is remembered for the check of its answer.
const FAILED_WRITE_LIFETIME: Duration = Duration::from_mins(1);

/// The state of a keeper.
#[derive(Debug)]
pub(super) struct Keeper {
    /// Larger answers are left out, because they would evict too many others.
    max_answer: u64,
    /// Bytes of the backlog that may still be fetched.
    backlog_room: u64,
    /// The part of `backlog_room` that only small answers get.
    small_room: u64,
    sources: BTreeMap<NodeId, Source>,
    checking: BTreeMap<AskId, Wanted>,
    fetching: BTreeMap<FlightId, Wanted>,
    /// Answers that return to their queues at the given time.
    delayed: Vec<(Time, Wanted)>,
    /// Answers for which the record of another producer stands in, by that producer.
    covered: BTreeMap<(NodeId, Option<Tenure>), Vec<Wanted>>,
    covered_count: usize,
    /// Questions whose answers were fetched, and may not be written until the given time.
    unwritten: BTreeMap<ContentId, Time>,
    /// Questions whose answers the disk has refused, and when.
    failed_writes: BTreeMap<ContentId, Time>,
    /// Whether a slot has become free or a queue has grown since `fill_keeper_slots` last ran.
    is_due: bool,
}

/// How far the log of a member is listed.
#[derive(Debug)]
struct Source {
    /// The epoch of the log that the positions belong to.
    epoch: EpochId,
    /// The first new position that is not listed.
    next: u64,
    /// The backlog before this position is not listed.
    backlog_end: u64,
    /// The request for a listing that awaits its response.
    request: Option<Request>,
    queue: BinaryHeap<Wanted>,
    /// Answers that wait for space on the disk, and when the first is tried again.
    unstored: VecDeque<Wanted>,
    retry_at: Time,
    /// How many of its answers were given up, although it may still have them.
    left_out: u64,
    /// The length of its log, if it has said since the last tick that it is about to stop.
    handing_over: Option<u64>,
}

#[derive(Debug, Clone)]
struct Request {
    ask: AskId,
    positions: Range<u64>,
    is_new: bool,
}

/// A listed answer. The greatest is fetched first, so the order of the fields matters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Wanted {
    /// `false` for the backlog.
    is_new: bool,
    /// Whether it is new and small. A large answer is of no use without the lists that lead to it.
    is_quick: bool,
    is_observed: bool,
    cost_micros: u64,
    answer: ListedAnswer,
    source: NodeId,
    attempts: u32,
    /// The first position of its listing.
    listed_from: u64,
    /// Whether the source has refused it.
    is_refused: bool,
    /// Whether the disk has refused it.
    is_unstored: bool,
}

impl Source {
    fn new(epoch: EpochId, backlog_end: u64) -> Self {
        Self {
            epoch,
            next: backlog_end,
            backlog_end,
            request: None,
            queue: BinaryHeap::new(),
            unstored: VecDeque::new(),
            retry_at: Time::default(),
            left_out: 0,
            handing_over: None,
        }
    }

    fn pause_retries(&mut self, now: Time, bytes: u64) {
        self.retry_at = now + RETRY_PAUSE + Duration::from_micros(bytes / RETRY_SPEED);
    }

    /// Queues the unstored answer that has waited longest.
    fn retry_one(&mut self, now: Time) {
        if let Some(wanted) = self.unstored.pop_front() {
            self.pause_retries(now, wanted.answer.bytes);
            self.queue.push(wanted);
        }
    }
}

impl Keeper {
    /// A keeper whose ledger takes `used` bytes of its disk budget.
    ///
    /// New answers are always fetched, and evict old ones. The backlog gets the free room, so that
    /// its last and cheapest answers do not evict its first. Even a full keeper gives it an eighth
    /// of the budget, to catch up with what happened while it was stopped.
    fn new(budget: u64, used: u64) -> Self {
        let backlog_room = (budget / 8 * 7).saturating_sub(used).max(budget / 8);
        Self {
            max_answer: MAX_PAYLOAD.min(budget / 4),
            backlog_room,
            small_room: backlog_room / 4,
            sources: BTreeMap::new(),
            checking: BTreeMap::new(),
            fetching: BTreeMap::new(),
            delayed: Vec::new(),
            covered: BTreeMap::new(),
            covered_count: 0,
            unwritten: BTreeMap::new(),
            failed_writes: BTreeMap::new(),
            is_due: false,
        }
    }

    /// The listed answers of the chosen sources that are not known to be here yet.
    fn waiting(&self, is_chosen: impl Fn(NodeId) -> bool + Copy) -> impl Iterator<Item = &Wanted> {
        let sources = self.sources.iter().filter(move |(node, _)| is_chosen(**node));
        let queued = sources.flat_map(|(_, source)| source.queue.iter().chain(&source.unstored));
        let begun = self.in_slots().chain(self.delayed.iter().map(|(_, wanted)| wanted));
        queued.chain(begun.filter(move |wanted| is_chosen(wanted.source)))
    }

    /// Queues the delayed answers whose time has come.
    fn queue_delayed(&mut self, now: Time) {
        self.unwritten.retain(|_, written_at| now < *written_at);
        for (_, wanted) in self.delayed.extract_if(.., |(due, _)| *due <= now) {
            if let Some(source) = self.sources.get_mut(&wanted.source) {
                source.queue.push(wanted);
            }
        }
        self.is_due = true;
    }

    fn tick(&mut self, now: Time) {
        self.queue_delayed(now);
        self.failed_writes.retain(|_, at| now < *at + FAILED_WRITE_LIFETIME);
        for source in self.sources.values_mut() {
            source.handing_over = None;
            if source.retry_at <= now {
                source.retry_one(now);
            }
        }
    }

    /// A check has found the answer here.
    fn on_stored(&mut self, now: Time, wanted: &Wanted) {
        if wanted.is_unstored
            && let Some(source) = self.sources.get_mut(&wanted.source)
        {
            source.retry_one(now);
            source.retry_one(now);
        }
    }

    /// A check has found a record of this producer in place of the answer.
    fn on_covered(&mut self, wanted: Wanted, producer: NodeId, tenure: Option<Tenure>) {
        if producer != wanted.source && self.covered_count < MAX_COVERED {
            let wanted = Wanted { attempts: 0, is_refused: false, is_unstored: false, ..wanted };
            self.covered.entry((producer, tenure)).or_default().push(wanted);
            self.covered_count += 1;
        }
    }

    /// Queues the answers for which a record stood in that is no longer trusted.
    fn queue_uncovered(&mut self, now: Time, members: &Members) {
        let has_gone = |&(producer, tenure): &(NodeId, Option<Tenure>), _: &mut Vec<Wanted>| {
            !members.is_member(producer) || (tenure.is_some() && members.tenure(producer) != tenure)
        };
        for (_, answers) in self.covered.extract_if(.., has_gone) {
            self.covered_count -= answers.len();
            self.delayed.extend(answers.into_iter().map(|wanted| (now, wanted)));
        }
    }

    /// The source does not have the answer of this flight. Or it `was_sent`, and this node does not
    /// accept it.
    pub(super) fn on_refused(&mut self, flight: FlightId, was_sent: bool) {
        if let Some(wanted) = self.fetching.get_mut(&flight) {
            wanted.attempts += ATTEMPTS / 2 - 1;
            wanted.is_refused = !was_sent;
        }
    }

    pub(super) fn on_flight_end(&mut self, now: Time, flight: FlightId) {
        let Some(wanted) = self.fetching.remove(&flight) else { return };
        let written_at = now + Duration::from_micros(500_000 + wanted.answer.bytes / WRITE_SPEED);
        self.unwritten.insert(wanted.answer.id, written_at);
        self.delayed.push((written_at, wanted));
        self.is_due = true;
    }

    fn in_slots(&self) -> impl Iterator<Item = &Wanted> {
        self.checking.values().chain(self.fetching.values())
    }

    /// Takes the most valuable answer of the sources for which `is_alive` holds, if it gets a slot.
    /// Sources that are about to stop come first.
    fn take_next(&mut self, is_alive: impl Fn(NodeId) -> bool) -> Option<Wanted> {
        let taken = self.in_slots().count();
        if taken >= SLOTS {
            return None;
        }
        let alive = self.sources.iter().filter(|(node, _)| is_alive(**node));
        let ranked =
            alive.filter_map(|(_, it)| Some((it.handing_over.is_some(), *it.queue.peek()?)));
        let (_, best) = ranked.max()?;
        let bytes: u64 = self.in_slots().map(|wanted| wanted.answer.bytes).sum();
        let of_backlog = self.in_slots().filter(|wanted| !wanted.is_new).count();
        let fits = (taken == 0 || bytes + best.answer.bytes <= SLOT_BYTES)
            && (best.is_new || of_backlog < BACKLOG_SLOTS);
        self.sources.get_mut(&best.source).filter(|_| fits)?.queue.pop()
    }

    /// Whether an answer that this node lacks is fetched now. If not, it is delayed or dropped.
    fn admit(&mut self, now: Time, wanted: Wanted) -> bool {
        let ListedAnswer { id, bytes, .. } = wanted.answer;
        // Several sources may list one answer.
        if self.unwritten.contains_key(&id) || self.fetching.values().any(|it| it.answer.id == id) {
            self.delayed.push((now, wanted));
            return false;
        }
        let Some(source) = self.sources.get_mut(&wanted.source) else { return false };
        if wanted.attempts > 0 && self.failed_writes.remove(&id).is_some() {
            // The fetch has worked, so the count starts over. At 0 it would take room again.
            source.unstored.push_back(Wanted { attempts: 1, is_unstored: true, ..wanted });
            // Later failures do not put the retry off, or a busy source would never get one.
            if source.unstored.len() == 1 {
                source.pause_retries(now, bytes);
            }
            return false;
        }
        if !wanted.is_new && wanted.attempts == 0 {
            let reserved = if bytes <= SMALL_ANSWER { 0 } else { self.small_room };
            if self.backlog_room.saturating_sub(reserved) < bytes {
                source.left_out += 1;
                return false;
            }
            self.backlog_room -= bytes;
        }
        // What the source refuses was retracted or evicted there, so nothing is lost.
        if wanted.attempts >= ATTEMPTS && !wanted.is_refused {
            source.left_out += 1;
        }
        wanted.attempts < ATTEMPTS
    }
}

impl Fabric {
    /// The same fabric as a keeper, whose ledger takes `used` bytes of its disk `budget`.
    #[cfg_attr(
        not(any(feature = "node", feature = "sim")),
        expect(dead_code, reason = "for nodes")
    )]
    pub(crate) fn keeping(self, budget: u64, used: u64) -> Self {
        Self { keeper: Some(Box::new(Keeper::new(budget, used))), ..self }
    }

    /// How many answers this node has yet to copy. `None` unless it is a keeper.
    #[cfg_attr(not(feature = "node"), expect(dead_code, reason = "only `status` asks"))]
    pub(crate) fn answers_to_keep(&self, now: Time) -> Option<usize> {
        Some(self.keeper.as_ref()?.waiting(|source| !self.has_ended(now, source)).count())
    }

    /// How many answers of connected members this node lacks because its disk has refused them.
    #[cfg(feature = "node")]
    pub(crate) fn unstored_answers(&self) -> usize {
        let Some(keeper) = &self.keeper else { return 0 };
        let waiting = keeper.waiting(|source| self.peers.contains_key(&source));
        waiting.filter(|wanted| wanted.is_unstored).count()
    }

    pub(super) fn on_fetched_not_stored(&mut self, now: Time, id: ContentId) {
        if let Some(keeper) = &mut self.keeper
            && keeper.failed_writes.len() < MAX_DELAYED
        {
            keeper.failed_writes.insert(id, now);
        }
    }

    /// Queues delayed answers again, and requests listings. Called in every tick.
    pub(super) fn tick_keeper(&mut self, step: &mut Step<'_>) {
        let Some(keeper) = &mut self.keeper else { return };
        keeper.sources.retain(|node, _| self.fleet.members.is_member(*node));
        keeper.queue_uncovered(step.now, &self.fleet.members);
        keeper.tick(step.now);
        if !self.fleet.members.is_member(self.config.me) {
            return;
        }
        let members: Vec<_> = self.live_peers().filter(|peer| self.has_streams(*peer)).collect();
        for member in members {
            self.follow_epoch(member);
            self.request_listing(step, member, true);
        }
    }

    fn log_length(&self, member: NodeId) -> u64 {
        self.holders.known_length(member).max(self.log_sync.reported_length(member))
    }

    /// Makes a member a source. If it has restarted, lists its log again from where that may have
    /// changed: a node that was restored from a backup uses positions a second time.
    fn follow_epoch(&mut self, member: NodeId) {
        let (length, lineage) = (self.log_length(member), self.holders.lineage(member));
        let (Some(keeper), Some(current)) = (&mut self.keeper, lineage.last()) else { return };
        let epoch = current.epoch;
        // The room for backlogs runs out, and a quick job may be over before the keeper sees its
        // log. So all answers of a short-lived member are new.
        let backlog_end = if self.fleet.members.is_lasting_member(member) { length } else { 0 };
        let source =
            keeper.sources.entry(member).or_insert_with(|| Source::new(epoch, backlog_end));
        if source.epoch != epoch {
            let successor = lineage.windows(2).find(|pair| pair[0].epoch == source.epoch);
            (source.next, source.backlog_end) = match successor {
                Some(pair) => (source.next.min(pair[1].start), source.backlog_end),
                None => (backlog_end, backlog_end),
            };
            (source.epoch, source.request) = (epoch, None);
        }
    }

    /// Repeats the open request, or makes the next one. The backlog is listed only `in_tick`, which
    /// limits the load on the source's disk.
    fn request_listing(&mut self, step: &mut Step<'_>, member: NodeId, in_tick: bool) {
        let (length, ask) = (self.log_length(member), AskId(self.fresh_id()));
        let Some(keeper) = self.keeper.as_mut().filter(|it| it.delayed.len() < MAX_DELAYED) else {
            return;
        };
        let Some(source) = keeper.sources.get_mut(&member) else { return };
        let queued = source.queue.len() + source.unstored.len();
        let page = LISTING_POSITIONS as u64;
        let length = length.max(source.handing_over.unwrap_or(0));
        if source.request.is_none() {
            // Without room, a listing still tells a member that stops how much is left out.
            let is_useful = keeper.backlog_room > 0 || source.handing_over.is_some();
            let wants_backlog = source.backlog_end > 0 && is_useful;
            // The two take turns, or a busy source would never have its backlog listed.
            source.request = if in_tick && wants_backlog && queued < BACKLOG_QUEUE {
                let positions = source.backlog_end.saturating_sub(page)..source.backlog_end;
                Some(Request { ask, positions, is_new: false })
            } else {
                let positions = source.next..source.next.saturating_add(page);
                let request = Request { ask, positions, is_new: true };
                (source.next < length && queued < MAX_QUEUE).then_some(request)
            };
        }
        if let Some(Request { ask, positions, .. }) = source.request.clone() {
            let list = ListingMessage::List { ask, from: positions.start, to: positions.end };
            self.send_extension(step, member, Extension::Listing(list));
        }
    }

    /// Handles a message of a member. Readers get no listings: they may only fetch the answers
    /// whose ids they know.
    pub(super) fn on_listing_message(
        &mut self,
        step: &mut Step<'_>,
        member: NodeId,
        message: ListingMessage,
    ) {
        match message {
            ListingMessage::List { ask, from, to } => {
                // A keeper of protocol 10 shows itself only in this way.
                if let Some(peer) = self.peers.get_mut(&member) {
                    peer.is_keeper = true;
                }
                // The keeper repeats a request that is not served.
                if self.begin_serving(member, ask, 0) {
                    step.push_private(PrivateOutput::ListAnswers(member, ask, from..to));
                }
            }
            ListingMessage::Listed { ask, listing } => self.on_listed(step, member, ask, listing),
        }
    }

    /// Sends the result of [`PrivateOutput::ListAnswers`].
    pub(super) fn on_answers_listed(
        &mut self,
        step: &mut Step<'_>,
        to: NodeId,
        ask: AskId,
        listing: Option<Listing>,
    ) {
        let is_open = self.peers.get_mut(&to).is_some_and(|it| it.serving.remove(&ask).is_some());
        if let Some(listing) = listing.filter(|_| is_open) {
            let listed = ListingMessage::Listed { ask, listing };
            self.send_extension(step, to, Extension::Listing(listed));
        }
    }

    fn on_listed(&mut self, step: &mut Step<'_>, member: NodeId, ask: AskId, listing: Listing) {
        let Some(keeper) = &mut self.keeper else { return };
        let Some(source) = keeper.sources.get_mut(&member) else { return };
        let Some(Request { positions, is_new, .. }) = source.request.take_if(|it| it.ask == ask)
        else {
            return;
        };
        let has_advanced = !is_new || listing.to > source.next;
        if is_new {
            source.next = listing.to;
        } else {
            let is_at_floor = listing.from > positions.start;
            source.backlog_end = if is_at_floor { 0 } else { listing.from };
        }
        let (fitting, too_large): (Vec<_>, Vec<_>) =
            listing.answers.into_iter().partition(|it| it.bytes <= keeper.max_answer);
        source.left_out += too_large.len() as u64;
        source.queue.extend(fitting.into_iter().map(|answer| Wanted {
            is_new,
            is_quick: is_new && answer.bytes <= SMALL_ANSWER,
            is_observed: answer.observed_at.is_some(),
            cost_micros: answer.cost_micros,
            answer,
            source: member,
            attempts: 0,
            listed_from: listing.from,
            is_refused: false,
            is_unstored: false,
        }));
        keeper.is_due = true;
        if has_advanced {
            self.request_listing(step, member, false);
        }
    }

    /// Has the next answers checked. Called after every input.
    pub(super) fn fill_keeper_slots(&mut self, step: &mut Step<'_>) {
        let Some(mut keeper) = self.keeper.take_if(|keeper| keeper.is_due) else { return };
        keeper.is_due = false;
        let now = step.now;
        while let Some(wanted) = keeper.take_next(|it| self.liveness(now, it) == Liveness::Alive) {
            let ask = AskId(self.fresh_id());
            keeper.checking.insert(ask, wanted);
            let label = self.fleet.members.label(wanted.source);
            step.push_private(PrivateOutput::CheckKept(ask, wanted.answer, label));
        }
        self.keeper = Some(keeper);
    }

    /// Handles the result of [`PrivateOutput::CheckKept`]. `kept` is `None` if it is unknown.
    pub(super) fn on_kept_checked(&mut self, step: &mut Step<'_>, ask: AskId, kept: Option<Kept>) {
        let Some(keeper) = &mut self.keeper else { return };
        let Some(mut wanted) = keeper.checking.remove(&ask) else { return };
        keeper.is_due = true;
        let is_connected = self.peers.get(&wanted.source).is_some_and(Peer::is_member);
        match kept {
            Some(Kept::Same) => keeper.on_stored(step.now, &wanted),
            Some(Kept::Equivalent(producer, tenure)) => {
                keeper.on_stored(step.now, &wanted);
                // A node trusts its own records for good.
                if producer != self.config.me {
                    keeper.on_covered(wanted, producer, tenure);
                }
            }
            Some(Kept::Nothing) if is_connected => {
                if keeper.admit(step.now, wanted) {
                    wanted.attempts += 1;
                    self.next_id += 1;
                    let flight = FlightId(self.next_id);
                    keeper.fetching.insert(flight, wanted);
                    self.fetch_in_background(step, flight, wanted.answer.id, wanted.source);
                }
            }
            Some(Kept::Nothing) | None => keeper.delayed.push((step.now, wanted)),
        }
    }
}
