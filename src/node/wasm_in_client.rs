//! Runs wasm programs in a client's process if the node that owns the data directory cannot: it may
//! be embedded in an application that was built without the feature `wasm`.
//!
//! The owner is always asked first, and records the answer. The program runs in a temporary node in
//! memory, with the compiler's settings and the compiled programs of the data directory.

use std::path::Path;

use super::config::Config;
use super::control::{CallError, Client, ClientError};
use super::evaluators::start_wasm;
use super::{Node, NodeBuilder, StartError};
use crate::error::{EvalError, Refusal, RequestError};
use crate::eval::{Answer, Eval};
use crate::limits::{MAX_GRAPH_DEPTH, MAX_PAYLOAD};
use crate::record::Evaluated;
use crate::reply::Payload;
use crate::request::{Engine, Name, Request, Source};

/// As [`Client::ask`].
pub(crate) async fn ask(client: &Client, request: Request) -> Result<Answer, ClientError> {
    ask_at_depth(client, request, 0).await
}

async fn ask_at_depth(
    client: &Client,
    request: Request,
    depth: usize,
) -> Result<Answer, ClientError> {
    let answer = client.ask(request.clone()).await;
    if !lacks_wasm(&answer) || depth > MAX_GRAPH_DEPTH {
        return answer;
    }
    // The program that the owner cannot run may be one whose output is an input of this one.
    let mut resolved = request.clone();
    for source in resolved.inputs.values_mut() {
        let Source::Output(inner, name) = source else { continue };
        let mut inner = (**inner).clone();
        inner.options.timeout = inner.options.timeout.or(request.options.timeout);
        inner.options.accept = inner.options.accept.or_else(|| request.options.accept.clone());
        let answer = Box::pin(ask_at_depth(client, inner, depth + 1)).await?;
        let missing = || failed(RequestError::NoSuchOutput(format!("{name:?}")));
        *source = Source::Payload(answer.reply.output(name).cloned().ok_or_else(missing)?);
    }
    if request.inputs.values().any(|source| matches!(source, Source::Output(..))) {
        let answer = client.ask(request.clone()).await;
        if !lacks_wasm(&answer) || request.program.engine != Engine::Wasm {
            return answer;
        }
    }
    for payload in resolved.payloads_mut() {
        download(client, payload).await?;
    }
    let (answer, evaluated) = run_here(client.data_dir(), resolved).await.map_err(failed)?;
    let must_record = request.options.must_record;
    match client.record_evaluated(request, evaluated).await {
        Err(error) if must_record => Err(error),
        recorded => Ok(Answer { recorded: recorded.is_ok(), ..answer }),
    }
}

fn lacks_wasm(answer: &Result<Answer, ClientError>) -> bool {
    let no_wasm = CallError::Eval(Refusal::NoEvaluator(Engine::Wasm).into());
    matches!(answer, Err(ClientError::Call(error)) if *error == no_wasm)
}

fn failed(error: impl Into<EvalError>) -> ClientError {
    CallError::Eval(error.into()).into()
}

/// Replaces a reference to a payload of the owner by its bytes.
async fn download(client: &Client, payload: &mut Payload) -> Result<(), ClientError> {
    let Payload::Stored(blob) = *payload else { return Ok(()) };
    if blob.len > MAX_PAYLOAD {
        let (what, found, bound) = ("an input".to_owned(), blob.len, MAX_PAYLOAD);
        return Err(failed(RequestError::TooLarge { what, found, bound }));
    }
    let (mut pieces, mut bytes) = (client.read_payload(blob).await?, Vec::new());
    while let Some(piece) = pieces.next().await? {
        bytes.extend_from_slice(&piece);
    }
    *payload = Payload::Inline(bytes.into());
    Ok(())
}

/// Returns the answer, and what the owner has to record.
async fn run_here(directory: &Path, request: Request) -> Result<(Answer, Evaluated), EvalError> {
    // The owner has granted these, or it would have refused the request for that.
    let granted = request.capabilities.iter().cloned().collect();
    let directory = directory.to_owned();
    let started = tokio::task::spawn_blocking(move || start_node(&directory, granted)).await;
    let node = started
        .map_err(|_| EvalError::Closed)?
        .map_err(|error| EvalError::Failed(error.to_string()))?;
    let answer = node.eval(request).await?;
    // The nested requests, so that `forget` finds what depends on them.
    let upstream = node.explain(answer.id).await.map(|record| record.upstream);
    let (reply, upstream) = (answer.reply.clone(), upstream.unwrap_or_default());
    Ok((answer, Evaluated { reply, trace: None, upstream }))
}

fn start_node(directory: &Path, granted: Vec<Name>) -> Result<Node, StartError> {
    let settings = Node::builder().configured(Config::load(directory)?);
    let evaluator = start_wasm(&settings, &super::identity(directory)?, false)?;
    let mut builder = granted.into_iter().fold(Node::builder(), NodeBuilder::grant);
    // The node's own wasm evaluator is replaced, and must not start a worker.
    builder = builder.compilation(crate::evaluator::wasm::Compilation::InProcess);
    builder.evaluator(evaluator).start()
}
