//! What is counted, and the words that describe it in JSON and in the labels of metrics.

use std::fmt::{self, Write};
use std::str::FromStr;
use std::time::Duration;

use prometheus_client::encoding::{EncodeLabelValue, LabelValueEncoder};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use smol_str::SmolStr;

use crate::eval::Origin;
use crate::id::ContentId;

/// A call that has ended with an answer.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Lookup {
    pub(crate) kind: Kind,
    /// A redacted command line, or the name of a tool.
    pub(crate) name: SmolStr,
    /// The answer, if it is recorded.
    pub(crate) id: Option<ContentId>,
    pub(crate) took: Duration,
    pub(crate) outcome: Outcome,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Outcome {
    Hit {
        source: Source,
        saved: Duration,
    },
    Miss {
        reason: Reason,
        /// A redacted sentence for people. It may be empty.
        detail: String,
    },
}

/// What is counted besides calls.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Credit {
    /// Cached parts have shortened a run of the command with this redacted line.
    Parts { name: SmolStr, saved: Duration },
    /// A model was called, or a recorded response was used in its place.
    Model { name: SmolStr, is_avoided: bool, input_tokens: u64, output_tokens: u64 },
    /// A build tool has read from the build cache, or written to it.
    Transfer { tool: SmolStr, read_bytes: u64, written_bytes: u64 },
}

macro_rules! words {
    ($(#[$doc:meta])* $name:ident { $($(#[$about:meta])* $variant:ident = $word:literal,)* }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        pub(crate) enum $name {
            $($(#[$about])* #[serde(rename = $word)] $variant,)*
        }

        impl $name {
            pub(super) const ALL: &[Self] = &[$(Self::$variant),*];
        }

        impl EncodeLabelValue for $name {
            fn encode(&self, encoder: &mut LabelValueEncoder<'_>) -> fmt::Result {
                encoder.write_str(match self { $(Self::$variant => $word,)* })
            }
        }
    };
}

words! {
    /// What was called.
    Kind {
        Command = "command",
        Tool = "tool",
        Wasm = "wasm",
        Gpu = "gpu",
        /// A function that the embedding program has registered.
        Function = "function",
        BuildCache = "build-cache",
    }
}

words! {
    /// Where a hit came from.
    Source {
        Memory = "memory",
        Disk = "disk",
        Peer = "peer",
        /// The run of a concurrent caller.
        Shared = "shared",
    }
}

words! {
    /// Why a call missed.
    Reason {
        /// No answer was found for these arguments.
        New = "new",
        /// There are answers for other contents of its inputs.
        Changed = "changed",
        /// The inputs are those of an answer that is too old, retracted or for other variables.
        Unusable = "unusable",
        /// The caller did not want a cached answer.
        Forced = "forced",
        /// It ran, and its answer cannot be reused.
        Uncacheable = "uncacheable",
    }
}

impl From<Origin> for Source {
    fn from(origin: Origin) -> Self {
        match origin {
            Origin::Ram => Self::Memory,
            Origin::Disk => Self::Disk,
            Origin::Peer(_) => Self::Peer,
            Origin::Computed => Self::Shared,
        }
    }
}

/// An id that is serialized as its hexadecimal digits.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Hex<T>(pub(crate) T);

impl<T: fmt::Display> Serialize for Hex<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&self.0)
    }
}

impl<'de, T: FromStr<Err: fmt::Display>> Deserialize<'de> for Hex<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map(Self).map_err(serde::de::Error::custom)
    }
}
