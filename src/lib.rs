//! A peer-to-peer, content-addressed **eval fabric**: a fleet of nodes that behaves like one memo
//! table that can also compute.
//!
//! Ask any node a question: a program with its inputs. The program is a wasm module, a GPU shader
//! or a function of the host process. The node answers from its own memory or disk, else from
//! another node that has the answer. Else it computes the answer, records it, and tells the others.
//!
//! ```
//! # #[cfg(all(feature = "node", feature = "wasm"))] {
//! use evalmesh::eval::{Eval, Origin};
//! use evalmesh::node::Node;
//! use evalmesh::request::{Program, Request};
//!
//! let node = Node::builder().start().expect("a node in memory");
//! let rot13 = include_bytes!(concat!(env!("CARGO_MANIFEST_DIR"), "/examples/guests/rot13.wasm"));
//! let question = Request::new(Program::wasm(&rot13[..])).stdin("Uryyb!");
//! let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
//! let answer = runtime.block_on(node.eval(question)).expect("an answer");
//! assert_eq!(answer.origin, Origin::Computed);
//! assert_eq!(answer.reply.stdout.unwrap().bytes().unwrap(), "Hello!");
//! # }
//! ```
//!
//! # The main types
//!
//! - [`Request`](request::Request): a question. Its canonical bytes hash to its
//!   [`ContentId`](id::ContentId). Who asks, by when, and whether inputs are given by value or by
//!   digest does not change this id.
//! - [`Reply`](reply::Reply): an answer. The parts of it that are reproducible hash to the answer
//!   digest. Its duration and its producer are not among them.
//! - [`Record`](record::Record): "this producer saw this request give this reply", covered by the
//!   producer's signature.
//! - [`Eval`](eval::Eval): the trait of everything that answers questions: a node, a client of a
//!   running node, each evaluator, and a cassette in front of any of them.
//! - [`Evaluator`](evaluator::Evaluator): computes answers that nobody has yet.
//! - [`Ledger`](ledger::Ledger): the append-only log of records on disk.
//!   [`Cassette`](cassette::Cassette): finds replies in memory and in the ledger.
//! - [`Fabric`](fabric::Fabric): knows who has which answer and decides whom to ask, as a state
//!   machine without I/O, clock or randomness.
//!
//! # What happens to a question
//!
//! `node` checks what the request may do and hashes it to its id. `cassette` looks the id up. If it
//! finds nothing, `fabric` waits for an evaluation of the same question that is already running,
//! asks a node that has the answer, or lets an `evaluator` compute it. The recorder appends the
//! record to the `ledger`. Once the record is durable, it is announced to other nodes over `net`.
//! `sim` runs the same code with a virtual clock, network and disk.
//!
//! # Features
//!
//! Without features the crate has only its data types, storage and the fabric: no tokio, libp2p,
//! wasmtime or wgpu. `node` adds a running node, `net` its connections with other nodes, `wasm` and
//! `gpu` the evaluators, `build-cache` and `remote-api` a cache for build tools, `cli` the
//! `evalmesh` binary, and `sim` the simulator. All of these are in `default`. `component` and
//! `artifacts-http` extend `wasm`, and `quic` extends `net`.

#[cfg(feature = "build-cache")]
pub mod build_cache;
pub mod cassette;
#[cfg(feature = "cli")]
pub mod cli;
#[cfg(all(unix, feature = "cli"))]
mod commands;
pub mod evaluator;
pub mod fabric;
mod former_methods;
#[cfg(test)]
mod interleavings;
pub mod ledger;
#[cfg(feature = "node")]
mod memo;
#[cfg(feature = "net")]
pub mod net;
#[cfg(feature = "node")]
pub mod node;
#[cfg(all(unix, feature = "cli"))]
mod observe;
mod private_files;
#[cfg(feature = "sim")]
pub mod sim;
mod sys;
pub mod thread_pool;
#[cfg(feature = "node")]
pub mod tools;
mod values;
pub mod wire;

#[cfg(feature = "node")]
pub use self::node::Node;
#[cfg(feature = "node")]
pub use self::tools::{Call, ToolError};
use self::values::canonical;
pub use self::values::{
    bao, error, eval, id, identity, limits, membership, message, payload, proof, record, reply,
    request, slot, verified,
};

#[cfg(all(doctest, feature = "cli"))]
#[doc = include_str!("../README.md")]
#[doc = include_str!("../docs/agents.md")]
struct MarkdownDoctests;
