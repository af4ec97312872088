//! The messages that were added after protocol 9.
//!
//! [`Message`] is public and a node of protocol 9 disconnects a peer that sends an unknown one, so
//! it cannot grow. Later messages are private, and go only to peers whose hello names a protocol
//! that has them. `docs/internals/protocol.md` says how to add one.

use serde::{Deserialize, Serialize};

use super::{
    KeepingMessage, LabelMessage, ListingMessage, Message, RetractionMessage, SharingMessage,
};
use crate::stream::protocol::StreamMessage;

/// The first protocol version that has [`Extension`]s.
pub(crate) const EXTENDED_PROTOCOL: u16 = 10;
/// The first protocol version that has [`Extension::Sharing`].
pub(crate) const SHARING_PROTOCOL: u16 = 11;
/// The newest protocol version of a node.
pub(crate) const NEWEST_PROTOCOL: u16 = SHARING_PROTOCOL;
/// Bytes of the longest [`Extension::Build`].
pub(crate) const MAX_BUILD: usize = 128;
/// Bytes of the longest [`Extension::Name`].
pub(crate) const MAX_MACHINE_NAME: usize = 64;

/// A message in an extension frame. New ones must be added at the end, and released ones never
/// change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Extension {
    /// The version of the sender's program, for the receiver's log. Sent once per connection.
    Build(String),
    /// The name of the sender's machine, for people. Sent once per connection.
    Name(String),
    /// An operation on a stream, or its outcome.
    Stream(StreamMessage),
    /// The exchange of signed retractions.
    Retractions(RetractionMessage),
    /// A keeper asks which answers a member has, or is told.
    Listing(ListingMessage),
    /// A node is about to pay for an answer, or waits for one.
    Sharing(SharingMessage),
    /// The exchange of labels, or a request for an answer with one.
    Labels(LabelMessage),
    /// A member hands its answers over to a keeper.
    Keeping(KeepingMessage),
}

impl Extension {
    /// The number of variants. A receiver skips a frame with a later one.
    pub(crate) const KINDS: u32 = 8;

    /// The first protocol version that has this message.
    pub(crate) fn since(&self) -> u16 {
        match self {
            Self::Stream(StreamMessage::ToolOp(..))
            | Self::Sharing(_)
            | Self::Labels(_)
            | Self::Keeping(_) => SHARING_PROTOCOL,
            Self::Build(_)
            | Self::Name(_)
            | Self::Stream(_)
            | Self::Retractions(_)
            | Self::Listing(_) => EXTENDED_PROTOCOL,
        }
    }
}

/// What a frame from a peer contains.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Frame {
    /// A message of protocol 9.
    Message(Message),
    /// A later message.
    Extension(Extension),
    /// An extension that this program does not know.
    Unknown,
}
