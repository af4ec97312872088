//! Prepares the inputs of a request for evaluation.
//!
//! An input may be the output of another request; [`resolve`] evaluates that one first. An input
//! may also be given by digest; [`load`] reads its bytes from the cassette, the node's store.

use bytes::Bytes;

use crate::cassette::Cassette;
use crate::error::{EvalError, RequestError};
use crate::limits::MAX_GRAPH_DEPTH;
use crate::node::Node;
use crate::record::{Resolved, Upstream};
use crate::reply::Payload;
use crate::request::{Class, Code, Request, Slot, Source};

/// The bytes of a request's program, and of each input with its [`Slot`] (standard input, a file
/// path, ...).
pub(super) type Loaded = (Bytes, Vec<(Slot, Bytes)>);

/// Evaluates the "upstream" requests whose outputs are inputs of this one, and substitutes these
/// outputs. `depth` is the recursion depth, 0 for a caller's own request.
pub(super) async fn resolve(
    node: &Node,
    mut request: Request,
    depth: usize,
) -> Result<Resolved, EvalError> {
    if depth > MAX_GRAPH_DEPTH {
        return Err(RequestError::TooLarge {
            what: "depth of the request graph".to_owned(),
            found: depth as u64,
            bound: MAX_GRAPH_DEPTH as u64,
        }
        .into());
    }
    let mut upstream = Vec::new();
    let (timeout, must_record) = (request.options.timeout, request.options.must_record);
    let accept = request.options.accept.clone();
    for source in request.inputs.values_mut() {
        let Source::Output(inner, name) = source else { continue };
        let mut inner = (**inner).clone();
        inner.options.parent = request.options.parent;
        inner.options.timeout = inner.options.timeout.or(timeout);
        inner.options.accept = inner.options.accept.or_else(|| accept.clone());
        // If nothing can be recorded, fail before paying for the inner request, too. Volatile
        // requests are exempt, because they are never recorded.
        inner.options.must_record |= must_record && inner.class != Class::Volatile;
        // Boxed, since the call is recursive.
        let answer = Box::pin(node.answer_request(inner, depth + 1)).await?;
        upstream.push(Upstream { request: answer.id, answer: answer.reply.answer() });
        let output = answer.reply.output(name).cloned();
        let missing = || RequestError::NoSuchOutput(format!("{name:?}"));
        *source = Source::Payload(output.ok_or_else(missing)?);
    }
    Ok(Resolved { request, upstream })
}

/// Reads the code and the inputs of a resolved request; may read the disk.
pub(super) fn load(cassette: &Cassette, request: &Request) -> Result<Loaded, EvalError> {
    let bytes = |payload: &Payload| match payload {
        Payload::Inline(bytes) => Ok(bytes.clone()),
        Payload::Stored(blob) => {
            cassette.blob(blob.digest).ok().flatten().ok_or(EvalError::InputMissing(*blob))
        }
    };
    let code = match &request.program.code {
        Code::Bytes(payload) => bytes(payload)?,
        Code::Opaque { .. } => Bytes::new(),
    };
    let input = |(slot, source): (&Slot, &Source)| match source {
        Source::Payload(payload) => Ok((slot.clone(), bytes(payload)?)),
        Source::Output(..) => Err(RequestError::Unresolved.into()),
    };
    let inputs = request.inputs.iter().map(input).collect::<Result<_, EvalError>>()?;
    Ok((code, inputs))
}
