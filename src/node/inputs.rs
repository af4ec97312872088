//! The inputs of a request. One may be the output of another request, which is evaluated first, or
//! the digest of a payload, which is read from the cassette.

use bytes::Bytes;

use crate::cassette::Cassette;
use crate::error::{EvalError, RequestError};
use crate::limits::MAX_GRAPH_DEPTH;
use crate::node::Node;
use crate::record::{Resolved, Upstream};
use crate::reply::Payload;
use crate::request::{Class, Code, Request, Slot, Source};

/// A request's code and its inputs, in the order of its slots.
pub(super) type Loaded = (Bytes, Vec<(Slot, Bytes)>);

/// Evaluates the requests whose outputs are inputs of this one, and puts these outputs in place. See
/// [`Node::answer_request`] for `depth`.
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
        // What it costs is lost, too, if the answer to the outer one cannot be recorded.
        inner.options.must_record |= must_record && inner.class != Class::Volatile;
        // Boxed, since this future contains itself.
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
