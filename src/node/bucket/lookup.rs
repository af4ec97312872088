//! When a lookup asks the bucket, and which answers are offered to it.

use std::time::Duration;

use futures::future::BoxFuture;

use super::fetch::Fetched;
use super::{Bucket, lock};
use crate::error::EvalError;
use crate::eval::{Answer, Origin};
use crate::fabric::program_key;
use crate::id::ContentId;
use crate::node::Node;
use crate::node::bucket_calls::MEMO_ENTRY_POINT;
use crate::node::status::PeerState;
use crate::request::{Accept, AnswerFrom, Engine, Request, Terms};

/// The lookup of a node without a bucket: its cassette, its peers, and perhaps an evaluation.
type Ask<'a> = dyn Fn() -> BoxFuture<'a, Result<Answer, EvalError>> + Sync + 'a;

impl Node {
    /// The bucket, if the node itself offers it the answers to this request.
    pub(in crate::node) fn bucket_for(&self, request: &Request) -> Option<Bucket> {
        self.bucket().filter(|_| has_own_index(request))
    }
}

impl Bucket {
    /// Answers a question, of which only the id may be known.
    pub(in crate::node) async fn answer(
        &self,
        id: ContentId,
        request: Option<&Request>,
        accept: &Accept,
        terms: Terms,
        ask: &Ask<'_>,
    ) -> Result<Answer, EvalError> {
        if let Some(request) = request.filter(|it| !has_own_index(it)) {
            // Commands catch up, load their index and make offers by themselves.
            let may_fetch = request.accepts_recorded() && !accept.is_own_only();
            let fetched = if may_fetch { self.fetch_loaded(id).await } else { None };
            return ask().await.map(|answer| with_origin(answer, fetched));
        }
        // A caller that renews its claim must be quicker than those who wait for it.
        if !terms.is_resumed {
            self.catch_up().await;
        }
        let is_wanted = |it: &Request| it.accepts_recorded() && !self.was_quick(it);
        let is_left_out = accept.is_own_only() || terms.is_announced || terms.is_resumed;
        let answer = if is_left_out || !request.is_none_or(is_wanted) {
            ask().await?
        } else if request.is_none_or(|it| it.options.answer_from == AnswerFrom::HeldOnly) {
            match ask().await {
                Err(miss @ EvalError::NotHeld { .. }) => {
                    let producer = self.fetch(id).await.ok_or(miss)?;
                    with_origin(ask().await?, Some(producer))
                }
                answer => answer?,
            }
        } else if let Some(answer) = self.node.held_answer(id, accept, terms).await? {
            answer
        } else {
            // `ask` computes if the peer's answer is of no use. That must not cost money.
            let is_left_to_peer = !terms.is_paid && self.has_connected_holder(id).await;
            let fetched = if is_left_to_peer { None } else { self.fetch(id).await };
            with_origin(ask().await?, fetched)
        };
        self.offer_answer(request, &answer);
        Ok(answer)
    }

    /// Hits are offered too. So the bucket gets what is older than it, or has expired there.
    fn offer_answer(&self, request: Option<&Request>, answer: &Answer) {
        if let Some(request) = request.filter(|it| may_be_quick(it)) {
            let mut quick = lock(&self.state.quick_programs);
            if answer.reply.facts.duration < MIN_RUN_TIME {
                if quick.len() >= MAX_QUICK_PROGRAMS {
                    quick.pop_first();
                }
                quick.insert(program_key(&request.program));
                return;
            }
            quick.remove(&program_key(&request.program));
        }
        if answer.recorded {
            self.offer_one(answer.id, answer.origin == Origin::Computed);
        }
    }

    /// Whether computing is probably quicker than a request.
    fn was_quick(&self, request: &Request) -> bool {
        may_be_quick(request)
            && request.options.answer_from != AnswerFrom::HeldOnly
            && lock(&self.state.quick_programs).contains(&program_key(&request.program))
    }

    async fn has_connected_holder(&self, id: ContentId) -> bool {
        let holders = self.node.holders(id).await;
        holders.is_ok_and(|all| all.nodes.iter().any(|it| it.state == PeerState::Alive))
    }
}

fn has_own_index(request: &Request) -> bool {
    request.class.is_memoised()
        && request.program.entry != MEMO_ENTRY_POINT
        && !request.stays_local()
}

/// The run time of a tool says nothing, since its first answer may be a list of dependencies.
fn may_be_quick(request: &Request) -> bool {
    matches!(request.program.engine, Engine::Wasm | Engine::Gpu) && request.class.is_reproducible()
}

/// `Origin` cannot grow, so an answer from the bucket comes from its producer.
fn with_origin(answer: Answer, fetched: Fetched) -> Answer {
    match (answer.origin, fetched) {
        (Origin::Ram | Origin::Disk, Some(node)) => Answer { origin: Origin::Peer(node), ..answer },
        _ => answer,
    }
}

/// A program that takes less is not worth a request.
const MIN_RUN_TIME: Duration = Duration::from_millis(10);
const MAX_QUICK_PROGRAMS: usize = 1024;
