//! Watching an answer while it is made, on any node of the fleet.
//!
//! [`Node::ask`] starts a request and gives its [`Events`]. All callers of one request share one
//! evaluation; a late one gets the chunks so far, and then the rest. A cached answer is replayed.
//! The module [`stream`](crate::stream) has the events.
//!
//! ```
//! # #[cfg(feature = "wasm")]
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use evalmesh::stream::Event;
//! use evalmesh::{Node, Program, Request};
//!
//! let node = Node::builder().start()?;
//! let rot13 = Program::wasm(std::fs::read("examples/guests/rot13.wasm")?);
//! let mut events = node.ask(Request::new(rot13).stdin("Uryyb!")).stream();
//! while let Some(event) = events.next().await {
//!     match event {
//!         Event::Chunk(chunk) => assert_eq!(chunk.data, "Hello!"),
//!         Event::End(answer) => println!("from: {}", answer?.origin),
//!         Event::Started(_) | Event::Diagnostic(_) => {}
//!     }
//! }
//! # Ok(()) }
//! # #[cfg(not(feature = "wasm"))] fn main() {}
//! ```

mod ask;
mod events;
mod map;
#[cfg(feature = "cli")]
mod programs;
mod relay;
#[cfg(test)]
#[cfg(feature = "cli")]
mod tests;

pub use self::ask::{Ask, Input};
pub(crate) use self::events::Control;
pub use self::events::Events;
#[cfg(feature = "cli")]
pub(crate) use self::map::{MAX_AHEAD, tasks_for};
#[cfg(feature = "cli")]
pub(crate) use self::programs::OutputSoFar;
pub use self::relay::{Relay, RelayState};
use crate::client::Host;
use crate::error::EvalError;
use crate::id::{ContentId, NodeId};
use crate::node::Node;
use crate::node::control::calls;
use crate::request::Request;
use crate::stream::{Metadata, Stats};

impl Node {
    /// Prepares a request. Await the result for its answer, or make it a [stream](Ask::stream).
    pub fn ask(&self, request: Request) -> Ask {
        Host::from(self.clone()).ask(request)
    }

    /// Watches the request with this id on whichever node evaluates it, or replays its answer. If
    /// there is neither, the stream ends with [`EvalError::NotHeld`]. If a peer was evaluating it
    /// and leaves no answer, it ends with an [`EvalError::Failed`] that names the peer.
    pub fn follow(&self, id: ContentId) -> Events {
        Host::from(self.clone()).follow(id)
    }

    /// The evaluations that run on this node, the oldest first; at most 256.
    pub async fn in_flight(&self) -> Result<Vec<(Metadata, Stats)>, EvalError> {
        Host::from(self.clone()).in_flight().await
    }

    /// A relay that has one member of the fleet evaluate its requests; see [`Ask::on`].
    #[must_use]
    pub fn relay_to(&self, peer: NodeId) -> Relay {
        Host::from(self.clone()).relay_to(peer)
    }
}

impl Host {
    /// As [`Node::ask`].
    pub fn ask(&self, request: Request) -> Ask {
        Ask::new(self.clone(), request)
    }

    /// As [`Node::follow`].
    pub fn follow(&self, id: ContentId) -> Events {
        ask::follow(self, id)
    }

    /// As [`Node::in_flight`].
    pub async fn in_flight(&self) -> Result<Vec<(Metadata, Stats)>, EvalError> {
        let mut all = self.call(calls::in_flight()).await?;
        for (metadata, _) in &mut all {
            metadata.arguments = self.redact(&metadata.arguments);
        }
        Ok(all)
    }

    /// As [`Node::relay_to`].
    #[must_use]
    pub fn relay_to(&self, peer: NodeId) -> Relay {
        Relay::to_peer(self.clone(), peer)
    }
}
