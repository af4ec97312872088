//! What the command line and the JSON API both need to run a program: the place that a user has
//! named, and the output of a run that has no answer.

use crate::client::Host;
use crate::error::EvalError;
use crate::node::control::calls;
use crate::node::fleet::machines;
use crate::node::streams::unanswered_name;
use crate::placement::{Place, find_node};
use crate::request::{Engine, Request};
use crate::stream::protocol::{Cursor, Op, Outcome};
use crate::stream::{Channel, Profile};

/// What a program had written when it was stopped. No answer verifies it.
#[derive(Debug, Default)]
pub(crate) struct OutputSoFar {
    pub(crate) stdout: Vec<u8>,
    pub(crate) stderr: Vec<u8>,
}

impl OutputSoFar {
    pub(crate) fn append(&mut self, channel: Channel, bytes: &[u8]) {
        let output = if channel == Channel::Stderr { &mut self.stderr } else { &mut self.stdout };
        output.extend_from_slice(bytes);
    }

    pub(crate) fn len(&self) -> usize {
        self.stdout.len() + self.stderr.len()
    }
}

impl Host {
    /// Parses `anywhere`, `here`, `home`, or the name or id of a member.
    pub(crate) async fn place_named(&self, name: &str) -> Result<Place, EvalError> {
        match name {
            "anywhere" => return Ok(Place::Anywhere),
            "here" => return Ok(Place::Node(self.status().await?.node)),
            "home" => return Ok(Place::Home),
            _ => {}
        }
        let refusal = match find_node(&self.call(calls::names()).await?, name) {
            Ok(node) => return Ok(Place::Node(node)),
            Err(refusal) => refusal,
        };
        // A member that is away is no mistake in the name, and the answer may be cached.
        let known = self.call_if_known(calls::machines()).await?.and_then(Result::ok);
        let node = machines::resolve(name, &known.unwrap_or_default()).map_err(|_| refusal)?;
        Ok(Place::Node(node))
    }

    /// The output of a request that has just ended with this error, as far as a node still has it.
    pub(crate) async fn output_so_far(&self, request: Request, error: &EvalError) -> OutputSoFar {
        let mut output = OutputSoFar::default();
        if request.program.engine != Engine::Wasm || !matches!(error, EvalError::Limit(_)) {
            return output;
        }
        let Ok(Ok(id)) = self.blocking(move || request.id()).await else { return output };
        let mut cursor =
            Cursor { run: None, position: 0, credit: u32::MAX, profile: Profile::Preview };
        while let Ok(Outcome::Chunks(batch)) =
            self.operate(unanswered_name(id), None, Op::Next(cursor)).await
        {
            // Another caller may have started the program again.
            if batch.first != cursor.position || batch.pieces.is_empty() {
                break;
            }
            for piece in &batch.pieces {
                output.append(piece.channel, &piece.data);
            }
            if !batch.has_more || output.len() as u64 >= crate::limits::MAX_PAYLOAD {
                break;
            }
            cursor.run = Some(batch.run);
            cursor.position += batch.pieces.len() as u64;
        }
        output
    }
}
