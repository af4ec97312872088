//! A peer-to-peer, content-addressed cache that also computes: for commands, agents' tools, wasm
//! and GPU programs. It runs as a fleet on a LAN without a server, embedded in your process, or
//! simulated.
//!
//! A [`Node`] answers a request from its own cache, or else from a peer that has the answer. If
//! nobody has it, the node computes the answer, records it, and tells its peers.
//!
//! To cache commands such as `cargo test`, use the `evalmesh` binary; `README.md` leads to its
//! manual. This page covers the library. The names at the root of the crate are enough for the
//! three uses below.
//!
//! # A node inside an agent
//!
//! A [`Tool`] is a cached function. It runs again only if its arguments differ, or an input that it
//! read through its [`Call`]. All processes that open one directory share one node, and reach it
//! through a [`Host`]. A [`Policy`] says whether calls reuse and record answers.
//!
//! ```
//! # #[cfg(feature = "node")]
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use evalmesh::{Call, Node, Origin, ToolError};
//!
//! # let directory = tempfile::tempdir()?;
//! let node = Node::open(directory.path()).await?;
//! let lines = node.tool("lines", 1, async |call: Call, file: String| {
//!     Ok::<_, ToolError>(call.read_to_string(&file).await?.lines().count())
//! });
//! let file = "README.md".to_owned();
//! assert_eq!(lines.call(&file).await?.origin, Origin::Computed);
//! assert_ne!(lines.call(&file).await?.origin, Origin::Computed);
//! node.close().await;
//! # Ok(()) }
//! # #[cfg(not(feature = "node"))] fn main() {}
//! ```
//!
//! # A fleet
//!
//! Nodes join with an [`Invitation`], and then share their answers. A [`Request`] asks for the
//! result of a [`Program`]: a wasm module, a GPU shader or a function of the process. Its hash is
//! its [`ContentId`]. The [`Answer`] has the program's [`Reply`], and its [`Origin`].
//!
//! ```
//! # #[cfg(all(feature = "net", feature = "wasm"))]
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use std::time::Duration;
//!
//! use evalmesh::{Eval, Network, Node, Program, Request, Role};
//!
//! // On a LAN, use `Network::default()`.
//! let listen = vec!["127.0.0.1:0".parse()?];
//! let network = Network { listen, mdns: false, ..Network::default() };
//! let a = Node::builder().network(network.clone()).start()?;
//! let b = Node::builder().network(network).start()?;
//! b.join(&a.invite(Role::Member, 1, Duration::from_secs(60)).await?).await?;
//!
//! let rot13 = std::fs::read("examples/guests/rot13.wasm")?;
//! let question = Request::new(Program::wasm(rot13)).stdin("Uryyb!");
//! let (first, second) = (a.eval(question.clone()).await?, b.eval(question).await?);
//! assert_eq!(first.reply.stdout, second.reply.stdout);
//! println!("the second answer is from: {}", second.origin);
//! # Ok(()) }
//! # #[cfg(not(all(feature = "net", feature = "wasm")))] fn main() {}
//! ```
//!
//! # A simulated fleet
//!
//! A [`Simulation`] runs the code of real nodes on a virtual clock, network and disk, with the
//! faults of a [`Scenario`]. The same seed gives the same run. To test your own async code on such
//! nodes, use [`sim::fleet()`].
//!
//! ```
//! # #[cfg(feature = "sim")] {
//! use evalmesh::{Scenario, Simulation};
//!
//! let run = Simulation::new(Scenario::stormy(7)).run().expect("a valid scenario");
//! assert_eq!(run.report.violations, []);
//! # }
//! ```
//!
//! # Features
//!
//! Without features the crate has only its data types, storage and the fabric: no tokio, libp2p,
//! wasmtime or wgpu. `node` adds a running node, `net` its connections with other nodes, `wasm` and
//! `gpu` the evaluators, `build-cache` and `remote-api` a cache for build tools, `cli` the
//! `evalmesh` binary, and `sim` the simulator. `component` adds wasm components, `bucket` an S3
//! bucket, and `artifacts-http` compiled programs over HTTPS. `default` turns all of these on, but
//! not `quic`.
//!
//! The layers below a node, such as `ledger`, `fabric` and `net`, are public and stable, but left
//! out of this documentation. `ARCHITECTURE.md` in the repository describes them.

// With a plain `doc(hidden)`, the lint for missing documentation would skip a module.
#[cfg(feature = "build-cache")]
pub mod build_cache;
#[cfg_attr(doc, doc(hidden))]
pub mod cassette;
#[cfg(any(feature = "artifacts-http", feature = "bucket"))]
mod certificates;
#[cfg(feature = "cli")]
#[cfg_attr(doc, doc(hidden))]
pub mod cli;
#[cfg(feature = "node")]
mod client;
#[cfg(all(unix, feature = "cli"))]
mod commands;
pub mod evaluator;
#[cfg_attr(doc, doc(hidden))]
pub mod fabric;
mod former_methods;
#[cfg(test)]
mod interleavings;
#[cfg_attr(doc, doc(hidden))]
pub mod ledger;
#[cfg(feature = "node")]
pub mod live;
#[cfg(feature = "node")]
mod memo;
#[cfg(feature = "net")]
#[cfg_attr(doc, doc(hidden))]
pub mod net;
#[cfg(feature = "node")]
pub mod node;
#[cfg(all(unix, feature = "cli"))]
mod observe;
mod private_files;
#[cfg(feature = "cli")]
mod program_inputs;
#[cfg(feature = "build-cache")]
mod serve;
#[cfg(feature = "sim")]
pub mod sim;
mod simulated;
mod sys;
#[cfg_attr(doc, doc(hidden))]
pub mod thread_pool;
#[cfg(feature = "node")]
pub mod tools;
mod values;
#[cfg(feature = "cli")]
mod windows_text;
#[cfg_attr(doc, doc(hidden))]
pub mod wire;

#[cfg(feature = "node")]
#[doc(inline)]
pub use self::node::{FleetError, Node, NodeBuilder, StartError};
#[cfg(feature = "net")]
#[doc(inline)]
pub use self::node::{Invitation, Network};
#[cfg(feature = "sim")]
#[doc(inline)]
pub use self::sim::{Scenario, Simulation};
#[cfg(feature = "node")]
#[doc(inline)]
pub use self::tools::{Call, Called, Forget, Host, Policy, Sources, Tool, ToolError, ToolFailure};
#[cfg_attr(doc, doc(hidden))]
pub use self::values::{bao, identity, limits, membership, message, proof, verified};
use self::values::{canonical, compact};
pub use self::values::{error, eval, id, payload, placement, record, reply, request, slot, stream};
#[doc(inline)]
pub use self::{
    error::EvalError,
    eval::{Answer, Eval, Origin},
    id::ContentId,
    membership::Role,
    reply::Reply,
    request::{Accept, Program, Request},
};

#[cfg(all(doctest, feature = "cli"))]
#[cfg_attr(feature = "sim", doc = include_str!("../README.md"))]
#[doc = include_str!("../docs/guides/agents.md")]
#[doc = include_str!("../docs/guides/streams.md")]
#[doc = include_str!("../docs/guides/wasm.md")]
#[doc = include_str!("../docs/reference/agent-tools.md")]
#[doc = include_str!("../docs/reference/tapes.md")]
#[cfg_attr(feature = "remote-api", doc = include_str!("../docs/guides/build-caches.md"))]
#[doc = include_str!("../docs/guides/map.md")]
#[cfg_attr(feature = "sim", doc = include_str!("../docs/guides/simulating-agents.md"))]
struct MarkdownDoctests;
