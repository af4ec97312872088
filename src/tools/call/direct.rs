//! Calls that a running tool makes with the methods of another [`Tool`], and not with `Call::ask`.
//!
//! They are nested too. But as in all releases, the inner tool does not get its caller's directory.

use std::sync::Arc;

use futures::{Stream, StreamExt, stream};
use serde::Serialize;

use super::Call;
use crate::record::RootKind;
use crate::stream::{Diagnostic, Event};
use crate::tools::encoding::Encoded;
use crate::tools::question::Answered;
use crate::tools::workspace::{Choice, is_of_a_directory};
use crate::tools::{NoAnswer, Tool, ToolFailure};

const NO_DIRECTORY: &str = "reads files of the current directory, so a tool that calls it directly \
    is not cached; use `call.ask`, or `in_dir`";
const ALWAYS_RUNS: &str = "runs for each call, so a tool that calls it is not cached";
const FORGOTTEN: &str = "is forgotten by a running tool, which is therefore not cached, and whose \
    directory does not apply to that; ask it for another `sample` instead";

tokio::task_local! {
    /// That of the tool to which the present code belongs.
    static CALL: Call;
}

impl Call {
    /// Polls a future as the function of this call.
    pub(in crate::tools) fn scope<F: Future>(self, function: F) -> impl Future<Output = F::Output> {
        self.running.clone().scope(CALL.scope(self, function))
    }

    /// As [`Self::scope`], for a blocking function.
    pub(in crate::tools) fn enter<T>(&self, function: impl FnOnce() -> T) -> T {
        self.running.clone().enter(|| CALL.sync_scope(self.clone(), function))
    }
}

/// The running tool that makes a call, if there is one.
#[derive(Clone)]
pub(in crate::tools) struct Caller(Option<Box<Call>>);

impl Caller {
    pub(in crate::tools) fn current() -> Self {
        Self(CALL.try_with(|call| Box::new(call.clone())).ok())
    }

    /// Keeps it from being cached until a matching [`Self::receive`].
    pub(in crate::tools) fn begin(&self) {
        if let Some(call) = &self.0 {
            call.tracked().unfinished += 1;
        }
    }

    /// As [`Self::begin`]. Its own items may now come from a call whose inputs are not known yet.
    pub(in crate::tools) fn begin_stream(&self) {
        self.begin();
        if let Some(call) = &self.0 {
            call.tracked().has_unknown_inputs = true;
        }
    }

    fn finish(&self) {
        if let Some(call) = &self.0 {
            call.tracked().finish();
        }
    }

    /// Notes that its function gets the result of a call.
    pub(in crate::tools) fn receive<T, E>(&self, result: &Result<T, ToolFailure<E>>) {
        if matches!(result, Ok(_) | Err(ToolFailure::Tool(_))) {
            self.finish();
        }
    }

    /// As [`Self::receive`], for a stream.
    pub(in crate::tools) fn see<I, T, E>(&self, event: &Event<I, Result<T, ToolFailure<E>>>) {
        match event {
            Event::End(result) => self.receive(result),
            // If the next producer differs, `Mismatch` follows.
            Event::Started(_) | Event::Chunk(_) | Event::Diagnostic(Diagnostic::ProducerLost) => {}
            // Its items may be other than the recorded ones.
            Event::Diagnostic(_) => self.begin(),
        }
    }

    /// As [`Self::receive`], for each result of a `map`.
    pub(in crate::tools) fn receive_all<T, E>(
        self,
        mut results: impl Stream<Item = Result<T, ToolFailure<E>>> + Unpin,
    ) -> impl Stream<Item = Result<T, ToolFailure<E>>> + Unpin {
        // It may be dropped before any of its calls has begun.
        self.begin();
        let mut is_first = true;
        stream::poll_fn(move |context| {
            results.poll_next_unpin(context).map(|next| {
                if std::mem::take(&mut is_first) {
                    self.finish();
                }
                next.inspect(|result| self.receive(result))
            })
        })
    }

    /// Answers a call that has [begun](Self::begin).
    pub(in crate::tools) async fn answer<A: Serialize, T, E>(
        &self,
        tool: &Tool<A, T, E>,
        arguments: Encoded,
    ) -> Result<Answered, NoAnswer> {
        match &self.0 {
            // Boxed, or the future of every call would grow.
            Some(call) => Box::pin(answer_nested(call, tool, arguments)).await,
            None => tool.answer_encoded(arguments).await,
        }
    }

    /// The tool as it must be to forget an answer. That is an effect, which a hit would skip.
    pub(in crate::tools) fn forgetting<A, T, E>(&self, tool: &Tool<A, T, E>) -> Tool<A, T, E> {
        let Some(call) = &self.0 else { return tool.clone() };
        leave_uncached(call, tool, FORGOTTEN);
        tool.nested_at(call, Arc::clone(&tool.workspace))
    }
}

/// Keeps the tool that makes a call from being cached until it polls that. A deadline that has
/// passed may drop a future before its first poll.
pub(in crate::tools) struct Unpolled(Caller);

impl Unpolled {
    pub(in crate::tools) fn new() -> Self {
        let maker = Caller::current();
        maker.begin();
        Self(maker)
    }

    /// Returns the tool that polls the call. If that is another one, the maker misses its inputs.
    pub(in crate::tools) fn poll(self) -> Caller {
        let Self(maker) = self;
        let poller = Caller::current();
        if let (Some(one), Some(other)) = (&maker.0, &poller.0)
            && Arc::ptr_eq(&one.tracked, &other.tracked)
        {
            maker.finish();
        }
        poller
    }
}

async fn answer_nested<A: Serialize, T, E>(
    call: &Call,
    tool: &Tool<A, T, E>,
    arguments: Encoded,
) -> Result<Answered, NoAnswer> {
    call.tracked().has_direct_calls = true;
    tool.check_effect(call)?;
    let nested = tool.nested_at(call, Arc::clone(&tool.workspace));
    let answered = nested.answer_encoded(arguments).await?;
    let (reply, _, question) = &answered;
    let has_own_dir = tool.workspace.choice() == Choice::Own;
    let mut inputs = question.iter().flat_map(|it| it.fingerprints.keys());
    if !has_own_dir && inputs.any(|it| it.kind != RootKind::Reply && is_of_a_directory(it)) {
        // A lookup would look for them in the caller's directory, which may be another by then.
        leave_uncached(call, tool, NO_DIRECTORY);
    }
    if !tool.class.is_memoised() {
        leave_uncached(call, tool, ALWAYS_RUNS);
    }
    // An observation that has failed may succeed the next time.
    call.tracked().unfinished += usize::from(question.is_none() && !reply.status.is_ok());
    call.depend_on(&nested, has_own_dir, &answered).await?;
    Ok(answered)
}

fn leave_uncached<A, T, E>(call: &Call, inner: &Tool<A, T, E>, why: &'static str) {
    call.prevent_recording();
    if call.is_memoised()
        && let Ok(identity) = &inner.identity
    {
        identity.warn_once(why);
    }
}
