//! Validated strings of a request: [`Name`] and [`RelPath`].
//!
//! Parsing and deserializing both validate, so a value from a peer is as safe to use as a local
//! one.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use super::RequestError;
use crate::limits::MAX_PATH;

/// Declares a string newtype. Text that fails `$is_valid` is rejected with `RequestError::$error`.
macro_rules! checked_text {
    ($(#[$meta:meta])* $name:ident, $error:ident, $is_valid:expr) => {
        $(#[$meta])*
        #[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(try_from = "String", into = "String")]
        pub struct $name(pub(super) SmolStr);

        impl $name {
            /// The text.
            #[must_use]
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl TryFrom<String> for $name {
            type Error = RequestError;

            fn try_from(text: String) -> Result<Self, RequestError> {
                text.parse()
            }
        }

        impl FromStr for $name {
            type Err = RequestError;

            fn from_str(text: &str) -> Result<Self, RequestError> {
                let is_valid: fn(&str) -> bool = $is_valid;
                let valid = is_valid(text).then(|| Self(text.into()));
                valid.ok_or_else(|| RequestError::$error(text.to_owned()))
            }
        }

        impl From<$name> for String {
            fn from(value: $name) -> String {
                value.0.into()
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(&self.0)
            }
        }
    };
}

checked_text! {
    /// A short identifier, for example of a capability or a namespace: 1 to 255 lower-case letters,
    /// digits and `-_./:`.
    Name, Name, |text| {
        let is_allowed = |b| matches!(b, b'a'..=b'z' | b'0'..=b'9') || b"-_./:".contains(&b);
        (1..=255).contains(&text.len()) && text.bytes().all(is_allowed)
    }
}
checked_text! {
    /// A relative path with `/` as separator on all systems. It contains no `.`, `..`, empty part,
    /// backslash or NUL.
    RelPath, Path, |text| {
        text.len() <= MAX_PATH
            && !text.contains(['\0', '\\'])
            && text.split('/').all(|part| !part.is_empty() && part != "." && part != "..")
    }
}
