//! The reader's side of a stream, in the caller's process.
//!
//! It waits for the outcome of an ordinary request, and meanwhile pulls chunks from wherever that
//! is evaluated. What it has not had when the outcome comes is replayed from the reply. It pulls
//! only when its own reader asks for more.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, stream};
use tokio::sync::watch;

use super::Host;
use crate::error::{EvalError, LimitHit};
use crate::evaluator::live::Live;
use crate::id::ContentId;
use crate::node::Clock;
use crate::node::control::calls;
use crate::node::streams::timeline_id;
use crate::reply::{Payload, Reply};
use crate::request::Accept;
use crate::stream::protocol::{Cursor, Op, Outcome};
use crate::stream::{Chunk, Event, Limit, Limits, Profile, Receiver, Replay, Timeline};

impl Host {
    /// Carries out an operation on a stream, wherever that is.
    pub(crate) async fn operate(
        &self,
        stream: ContentId,
        accept: Option<Accept>,
        op: Op,
    ) -> Result<Outcome, EvalError> {
        Ok(self.call(calls::operate(stream, accept, op)).await?)
    }
}

/// Where a stream's chunks are at the moment.
#[derive(Debug, Clone)]
pub(crate) enum Source {
    Nowhere,
    /// In the node's stream of this name.
    Node(ContentId),
    /// The same, but only until the program draws random numbers. Up to then it writes what it
    /// would write with any standard input.
    #[cfg(feature = "cli")]
    Unseeded(ContentId),
    /// In a tool that this very caller runs for the request with this id.
    Own(ContentId, Arc<Live>),
}

type ReplyOf<R> = fn(&R) -> Option<(&Reply, Option<ContentId>)>;

/// How to read a stream whose outcome is an `R`.
pub(crate) struct Reading<R> {
    pub(crate) host: Host,
    pub(crate) accept: Option<Accept>,
    pub(crate) limits: Limits,
    pub(crate) profile: Profile,
    /// Whether a replay waits for the recorded time of each chunk.
    pub(crate) is_paced: bool,
    /// How long a replay waits for its timeline, which a silent peer may hold.
    pub(crate) timeline_wait: Duration,
    /// The reply in an outcome, with its id if its timeline is wanted.
    pub(crate) reply_of: ReplyOf<R>,
    pub(crate) failure: fn(EvalError) -> R,
}

impl<R> Reading<R> {
    /// The events after the start.
    pub(crate) fn events(
        self,
        sources: watch::Receiver<Source>,
        outcome: impl Future<Output = R>,
    ) -> impl Stream<Item = Event<Chunk, R>> + Unpin {
        let reader = Reader {
            receiver: Receiver::new(self.limits, self.profile),
            reading: self,
            sources,
            stage: Stage::Live(Box::pin(outcome)),
            clock: Clock::start(),
            next_read: READ_INTERVAL,
            keeps_pace: false,
        };
        // Boxed, because each step moves it.
        Box::pin(stream::unfold(Box::new(reader), async |mut it| Some((it.next().await?, it))))
    }
}

struct Reader<R, F> {
    reading: Reading<R>,
    receiver: Receiver<R>,
    sources: watch::Receiver<Source>,
    stage: Stage<R, F>,
    clock: Clock,
    /// The time on `clock` before which no chunks are pulled.
    next_read: Duration,
    /// Whether chunks are held back until their time has come.
    keeps_pace: bool,
}

enum Stage<R, F> {
    /// Waiting for the outcome.
    Live(Pin<Box<F>>),
    Replaying(Replay, R),
    Ended,
}

impl<R, F: Future<Output = R>> Reader<R, F> {
    async fn next(&mut self) -> Option<Event<Chunk, R>> {
        loop {
            if let Some(event) = self.receiver.events.pop_front() {
                if let (Event::Chunk(chunk), true) = (&event, self.keeps_pace) {
                    self.reading.host.sleep(chunk.at.saturating_sub(self.clock.now().0)).await;
                }
                return Some(event);
            }
            self.stage = match std::mem::replace(&mut self.stage, Stage::Ended) {
                Stage::Live(mut outcome) => match self.watch(outcome.as_mut()).await {
                    Some(outcome) => self.begin_replay(outcome).await,
                    None => Stage::Live(outcome),
                },
                Stage::Replaying(replay, outcome) => self.replay(replay, outcome).await,
                Stage::Ended => return None,
            };
        }
    }

    /// Waits for the next thing to happen while there is no outcome.
    async fn watch(&mut self, outcome: Pin<&mut F>) -> Option<R> {
        let Reading { host, accept, limits, profile, .. } = &self.reading;
        let (source, now) = (self.sources.borrow_and_update().clone(), self.clock.now().0);
        let (cursor, pause) = (self.receiver.cursor(), self.next_read.saturating_sub(now));
        let pulling = async {
            host.sleep(pause).await.then_some(())?;
            Some(pull(host, &source, accept.clone(), cursor?).await)
        };
        let pulled = tokio::select! {
            biased;
            outcome = outcome => return Some(outcome),
            Ok(()) = self.sources.changed() => {
                self.receiver.change_source();
                self.next_read = self.clock.now().0 + READ_INTERVAL;
                return None;
            }
            true = host.sleep(limits.duration.saturating_sub(now)) => {
                self.receiver.exceed(Limit::Duration);
                let ms = limits.duration.as_millis().try_into().unwrap_or(u64::MAX);
                return Some((self.reading.failure)(LimitHit::Deadline { ms }.into()));
            }
            Some(pulled) = pulling => pulled,
        };
        // Ever longer pauses keep a program that writes for hours within the limit on chunks.
        let interval = READ_INTERVAL + Duration::from_millis(self.receiver.chunks() >> 14);
        let now = self.clock.now().0;
        self.next_read = match &pulled {
            Ok(Outcome::Chunks(batch))
                if !batch.pieces.is_empty()
                    && (batch.has_more || *profile == Profile::Realtime) =>
            {
                now
            }
            Ok(Outcome::Chunks(_) | Outcome::Pending) => now + interval,
            _ => now + RETRY_INTERVAL,
        };
        match pulled {
            #[cfg(feature = "cli")]
            Ok(Outcome::Chunks(batch))
                if batch.is_seeded && matches!(source, Source::Unseeded(_)) =>
            {
                self.next_read = Duration::MAX;
            }
            Ok(outcome) => self.receiver.on_outcome(outcome),
            Err(EvalError::Closed) => self.receiver.on_outcome(Outcome::Lost),
            // The node is too old to have streams.
            Err(_) => self.receiver.wait_for_answer(),
        }
        None
    }

    async fn begin_replay(&mut self, outcome: R) -> Stage<R, F> {
        let Some((reply, id)) = (self.reading.reply_of)(&outcome) else {
            self.receiver.events.push_back(Event::End(outcome));
            return Stage::Ended;
        };
        let reply = reply.clone();
        let timeline = match id.filter(|_| !reply.is_empty()) {
            Some(id) => tokio::select! {
                biased;
                found = timeline(&self.reading.host, timeline_id(id, &reply)) => found,
                true = self.reading.host.sleep(self.reading.timeline_wait) => None,
            },
            None => None,
        };
        self.keeps_pace = self.reading.is_paced && self.receiver.chunks() == 0;
        self.receiver.change_source();
        Stage::Replaying(Replay::new(&reply, timeline.unwrap_or_default()), outcome)
    }

    /// Takes the next step of a replay.
    async fn replay(&mut self, mut replay: Replay, outcome: R) -> Stage<R, F> {
        let Some(piece) = replay.next().filter(|_| self.receiver.wants_pieces()) else {
            self.receiver.verify();
            self.receiver.events.push_back(Event::End(outcome));
            return Stage::Ended;
        };
        self.receiver.on_piece(piece);
        // Skipping what the reader has had takes a while if that is much.
        tokio::task::coop::consume_budget().await;
        Stage::Replaying(replay, outcome)
    }
}

/// The next chunks of a source. Never completes if it has no more.
async fn pull(
    host: &Host,
    source: &Source,
    accept: Option<Accept>,
    cursor: Cursor,
) -> Result<Outcome, EvalError> {
    match source {
        Source::Node(stream) => host.operate(*stream, accept, Op::Next(cursor)).await,
        #[cfg(feature = "cli")]
        Source::Unseeded(stream) => host.operate(*stream, accept, Op::Next(cursor)).await,
        Source::Own(_, live) => match live.read(&cursor).await {
            Some(outcome) => Ok(outcome),
            None => std::future::pending().await,
        },
        Source::Nowhere => std::future::pending().await,
    }
}

async fn timeline(host: &Host, id: ContentId) -> Option<Timeline> {
    let found = host.get(id).await.ok()?;
    postcard::from_bytes(found.reply.stdout.as_ref().and_then(Payload::bytes)?).ok()
}

pub(crate) const TIMELINE_WAIT: Duration = Duration::from_secs(2);
/// A reader that has caught up waits this long before it pulls again, so that small writes are
/// joined. A hit is usually there before the first pull.
const READ_INTERVAL: Duration = Duration::from_millis(1);
/// The pause after a pull that found no stream.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);
