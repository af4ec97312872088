//! What the command line and the JSON API both need to run a program: the place that a user has
//! named, and the output of a run that has no answer.

use crate::client::Host;
use crate::error::EvalError;
use crate::limits::MAX_PAYLOAD;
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
    /// Whether the end of the output at a limit could not be read.
    pub(crate) may_be_cut: bool,
}

impl OutputSoFar {
    pub(crate) const CUT: &str = "the output so far may be incomplete";

    pub(crate) fn append(&mut self, channel: Channel, bytes: &[u8]) {
        let output = if channel == Channel::Stderr { &mut self.stderr } else { &mut self.stdout };
        output.extend_from_slice(bytes);
    }

    pub(crate) fn bytes(&self) -> usize {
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
        let (Engine::Wasm, EvalError::Limit(limit)) = (request.program.engine, error) else {
            return output;
        };
        let Ok(Ok(id)) = self.blocking(move || request.id()).await else { return output };
        let mut cursor =
            Cursor { run: None, position: 0, credit: u32::MAX, profile: Profile::Preview };
        let mut read = 0;
        let is_whole = loop {
            let batch = match self.operate(unanswered_name(id, limit), None, Op::Next(cursor)).await
            {
                Ok(Outcome::Chunks(batch)) if !batch.pieces.is_empty() && read < MAX_PAYLOAD => {
                    batch
                }
                outcome => break outcome == Ok(Outcome::Done),
            };
            // The run of an equal call has overtaken this one.
            if batch.first != cursor.position {
                output = OutputSoFar::default();
            }
            for piece in &batch.pieces {
                output.append(piece.channel, &piece.data);
                read += piece.data.len() as u64;
            }
            if !batch.has_more {
                break batch.exceeded.is_none();
            }
            cursor.run = Some(batch.run);
            cursor.position = batch.first.saturating_add(batch.pieces.len() as u64);
        };
        OutputSoFar { may_be_cut: !is_whole, ..output }
    }
}
