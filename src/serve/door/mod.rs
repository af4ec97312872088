//! What a node's HTTP services have in common: the listener, tokens and responses.
//!
//! The build cache has a port of its own, because it may be opened to containers. Everything else
//! shares one port on the loopback interface, and is told apart by paths and tokens.
//!
//! This layer knows no routes and no node.

#[cfg(feature = "cli")]
pub(crate) mod http;
mod listener;
#[cfg(feature = "cli")]
mod purpose;

use bytes::Bytes;
use http_body_util::combinators::UnsyncBoxBody;

pub(crate) use self::listener::{Handshake, serve};
#[cfg(feature = "cli")]
pub(crate) use self::listener::{Requests, Transport};
#[cfg(feature = "cli")]
pub(crate) use self::purpose::Purpose;

/// The body of any response, over HTTP or gRPC.
pub(crate) type Body = UnsyncBoxBody<Bytes, Box<dyn std::error::Error + Send + Sync>>;
