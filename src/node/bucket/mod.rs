//! An S3 bucket as a keeper that does nothing, for nodes of a fleet that never meet.
//!
//! It holds answers, in *indexes* and *packs* that may vanish at any time, and the fleet's grants
//! and retractions, in *bulletins* that stay. `lookup` decides when to `fetch` and what to
//! `upload`, and `statements` exchanges the bulletins. The fabric does not know of the bucket.
//!
//! Invariants: the bucket is not trusted. No answer is taken from it unless all its bulletins have
//! been read. Its faults are misses, never errors of a lookup.

mod aws_profiles;
mod bulletin;
mod caller;
mod fault;
mod fetch;
mod index;
mod key;
mod lookup;
mod queue;
mod s3;
mod secrets;
mod session;
mod statements;
mod upload;

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Semaphore;

use self::fault::{Breaker, Fault};
use self::index::Directory;
pub(crate) use self::key::BucketKey;
pub(super) use self::key::choose_fleet;
use self::s3::S3;
use super::bucket_calls::{BucketCall, BucketProblem, BucketResponse, BucketSetup, BucketStatus};
use super::config::bucket::BucketSettings;
use super::task::Task;
use super::{FleetError, Node, spawn};
use crate::error::EvalError;
use crate::membership::Members;
use crate::reply::{Payload, Reply};
use crate::request::Label;

/// A node's way to its bucket. It does not keep the node running.
#[derive(Clone)]
pub(crate) struct Bucket {
    node: Node,
    state: Arc<State>,
}

pub(super) struct State {
    s3: Arc<S3>,
    /// Credentials may allow one of these and not the others.
    reads: Breaker,
    statements: Breaker,
    uploads: Breaker,
    view: Mutex<Option<Arc<statements::View>>>,
    /// Each is held during that work.
    listing: tokio::sync::Mutex<()>,
    publishing: tokio::sync::Mutex<()>,
    uploading: tokio::sync::Mutex<()>,
    downloads: Semaphore,
    loaded: Mutex<fetch::Loaded>,
    fetches: Mutex<fetch::Fetches>,
    queue: Mutex<queue::Queue>,
    /// The programs whose last answer was not worth a request.
    quick_programs: Mutex<BTreeSet<u64>>,
    /// Whether the node's shutdown leaves the queue alone.
    is_handed_over: AtomicBool,
    counts: Counts,
}

/// See [`BucketStatus`].
#[derive(Default)]
struct Counts {
    fetched: AtomicU64,
    rejected: AtomicU64,
    uploaded: AtomicU64,
    left_out: AtomicU64,
}

impl State {
    /// `None` if the settings name no bucket.
    pub(super) fn new(settings: &BucketSettings) -> Option<Arc<Self>> {
        Some(Arc::new(Self {
            s3: S3::new(settings)?,
            reads: Breaker::default(),
            statements: Breaker::default(),
            uploads: Breaker::default(),
            view: Mutex::default(),
            listing: tokio::sync::Mutex::default(),
            publishing: tokio::sync::Mutex::default(),
            uploading: tokio::sync::Mutex::default(),
            downloads: Semaphore::new(CONCURRENT_DOWNLOADS),
            loaded: Mutex::default(),
            fetches: Mutex::default(),
            queue: Mutex::default(),
            quick_programs: Mutex::default(),
            is_handed_over: AtomicBool::new(false),
            counts: Counts::default(),
        }))
    }
}

impl Node {
    pub(crate) fn bucket(&self) -> Option<Bucket> {
        let state = self.inner.bucket.clone()?;
        Some(Bucket { node: self.unguarded(), state })
    }

    pub(super) fn bucket_problem(&self) -> Option<BucketProblem> {
        if let Some(bucket) = self.bucket() {
            return bucket.problem();
        }
        self.fleet_uses_bucket().then(|| BucketProblem {
            what: "the fleet uses a bucket, and this node exchanges retractions with it \
                   only through other members, and late"
                .to_owned(),
            remedy: "set `bucket` in config.toml, and run `evalmesh stop`".to_owned(),
        })
    }

    /// Fails if a reply must not be recorded, because it has this node's bucket key or credentials.
    pub(super) fn check_for_secrets(&self, reply: &Reply) -> Result<(), EvalError> {
        let Some(state) = &self.inner.bucket else { return Ok(()) };
        if reply.payloads().filter_map(Payload::bytes).any(|it| state.s3.secrets.occur_in(it)) {
            let why = "not recorded, since it has the bucket's key or credentials";
            tracing::warn!("{why}");
            return Err(EvalError::Ledger(why.to_owned()));
        }
        Ok(())
    }

    pub(super) async fn bucket_call(&self, call: BucketCall) -> Result<BucketResponse, FleetError> {
        let Some(bucket) = self.bucket() else {
            let wants_status = matches!(call, BucketCall::Status | BucketCall::Check);
            let problem = if wants_status { self.bucket_problem() } else { None };
            return Ok(problem
                .map(Box::new)
                .map_or(BucketResponse::NoBucket, BucketResponse::OnlyOthers));
        };
        // It needs timers, and a caller that leaves must not cut an upload short.
        let task = spawn(&self.inner.runtime, async move { Box::pin(bucket.respond(call)).await });
        task.await.map_err(|_| EvalError::Closed)?
    }
}

/// Lists the bucket without a node, and says what is wrong.
#[cfg(feature = "cli")]
pub(crate) async fn probe(settings: &BucketSettings) -> Option<BucketProblem> {
    let directory = match BucketKey::founder_in_environment().or(settings.founder) {
        Some(founder) => bulletin::Bulletins::directory(founder),
        None => "fleet/".to_owned(),
    };
    match S3::new(settings)?.list(&directory).await {
        Ok(names) => names.is_empty().then(|| Fault::NoGrants.problem(NOT_USED)),
        Err(fault) => Some(fault.problem(NOT_USED)),
    }
}

impl Bucket {
    /// Starts the background work, which ends with the node.
    pub(super) fn start(self) {
        self.spawn(self.clone().keep_statements_in_step());
        self.spawn(self.clone().keep_uploading());
    }

    /// For a process that has waited for the uploads as long as its user wants.
    #[cfg(feature = "cli")]
    pub(crate) fn note_handed_over(&self) {
        self.state.is_handed_over.store(true, Relaxed);
    }

    /// Waits for the uploads before the node stops.
    pub(super) async fn close(self) {
        if !self.state.is_handed_over.load(Relaxed)
            && tokio::time::timeout(CLOSE_TIMEOUT, Box::pin(self.flush())).await.is_err()
        {
            tracing::warn!("some answers are not uploaded to the bucket");
        }
    }

    fn problem(&self) -> Option<BucketProblem> {
        let State { reads, statements, uploads, .. } = &*self.state;
        if !self.node.is_in_fleet() {
            return Some(Fault::NoFleet.problem(NOT_USED));
        }
        let consequences = [
            (reads, NOT_USED),
            (statements, "the bucket lacks failures, retractions or grants of this machine"),
            (uploads, "answers are not uploaded to the bucket"),
        ];
        let of_breaker = |(breaker, text): (&Breaker, _)| Some(breaker.fault()?.problem(text));
        consequences.into_iter().find_map(of_breaker).or_else(|| {
            let is_void = self.view()?.is_void_at(self.node.unix_micros());
            is_void.then(|| Fault::Orphaned.problem("the answers in the bucket are not used"))
        })
    }

    async fn respond(&self, call: BucketCall) -> Result<BucketResponse, FleetError> {
        let status = || Ok(BucketResponse::Status(Box::new(self.status())));
        match call {
            BucketCall::CatchUp => self.catch_up().await,
            BucketCall::LoadIndex(index, accept) => {
                let is_wanted = !accept.as_ref().unwrap_or(&self.node.inner.accept).is_own_only();
                let has_entries = is_wanted && self.load_index(index).await;
                return Ok(BucketResponse::Loaded { has_entries });
            }
            BucketCall::Fetch(index, ids) => self.fetch_all(index, ids).await,
            BucketCall::Offer(offer) => self.offer(offer),
            BucketCall::Setup => return Ok(BucketResponse::Setup(Box::new(self.setup()))),
            BucketCall::Status => {
                if self.view().is_none() {
                    self.catch_up().await;
                }
                return status();
            }
            BucketCall::Check => {
                self.check().await;
                return status();
            }
            BucketCall::Flush => {
                self.flush().await;
                return status();
            }
            BucketCall::MakeKey(label) => return self.make_key(label).await,
        }
        Ok(BucketResponse::Done)
    }

    async fn check(&self) {
        self.read_now().await;
        if self.is_usable() {
            self.write_news().await;
        }
    }

    async fn flush(&self) {
        if !self.writes() {
            return;
        }
        if !self.is_usable() || self.view().is_none() {
            self.read_now().await;
        }
        if self.is_usable() {
            self.write_news().await;
            self.upload_all().await;
            self.merge_if_many().await;
            self.write_news().await;
        }
    }

    fn setup(&self) -> BucketSetup {
        let has_key =
            self.node.inner.fleet.has_no_peers && self.node.cassette().own_label().is_some();
        BucketSetup {
            address: self.state.s3.address.to_string(),
            endpoint: self.state.s3.settings.endpoint.clone(),
            founder: self.members().founder(),
            key: has_key.then(|| self.node.id()),
        }
    }

    fn status(&self) -> BucketStatus {
        let State { s3, counts, .. } = &*self.state;
        BucketStatus {
            address: s3.address.to_string(),
            writes: self.writes(),
            requests: s3.requests.load(Relaxed),
            fetched: counts.fetched.load(Relaxed),
            rejected: counts.rejected.load(Relaxed),
            uploaded: counts.uploaded.load(Relaxed),
            left_out: counts.left_out.load(Relaxed),
            has_statements: self.has_published(),
            problem: self.problem(),
        }
    }

    fn is_usable(&self) -> bool {
        self.state.reads.fault().is_none() && self.node.is_in_fleet()
    }

    /// Nobody would believe a node that is no member.
    fn writes(&self) -> bool {
        self.members().is_member(self.node.id()) && self.node.is_in_fleet()
    }

    fn directory(&self, label: Option<Label>) -> Option<Directory> {
        Some(Directory { era: self.view()?.bulletins.era()?, label })
    }

    fn members(&self) -> Arc<Members> {
        self.node.cassette().trust().expect("a node sets that before it answers").members
    }

    fn now(&self) -> Duration {
        self.node.inner.clock.now().0
    }

    /// The runtime of a caller may have no timers.
    fn spawn<T: Send + 'static>(&self, task: impl Future<Output = T> + Send + 'static) -> Task<T> {
        spawn(&self.node.inner.runtime, task)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

const NOT_USED: &str = "the bucket is not used";
/// How often background work looks for something to do. What has gathered by then is one batch.
const TICK: Duration = Duration::from_secs(1);
/// How long a caller waits for the bulletins or for an index, even if bytes keep coming.
const MAX_WAIT: Duration = Duration::from_secs(10);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(30);
const CONCURRENT_DOWNLOADS: usize = 32;
