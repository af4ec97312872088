//! Labels: names for groups of members, such as the CI runners of a main branch.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::id::NodeId;

/// What the id that stands for a label begins with. Nobody has the key of such an id.
const ID_PREFIX: [u8; 8] = *b"\0\0label:";
const MAX_LEN: usize = 24;

/// A label. Its bytes are padded with zeros.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(crate) struct Label([u8; MAX_LEN]);

#[derive(Debug, thiserror::Error)]
#[error("a label has 1 to {MAX_LEN} lower-case letters, digits, `-`, `_` or `.`")]
pub(crate) struct InvalidLabel;

/// A label as one node holds it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Tenure {
    pub(crate) label: Label,
    /// Names an unbroken time with the label in one fleet. A renewal keeps it.
    pub(crate) term: u32,
}

impl Label {
    /// What precedes a label in `accept`, and in a record.
    pub(crate) const PREFIX: &str = "label:";

    pub(crate) fn as_bytes(&self) -> &[u8; MAX_LEN] {
        &self.0
    }

    /// The id that stands for this label in `Accept::Only`. That type is part of released requests
    /// and cannot grow. To code that knows no labels, the id is that of no member.
    pub(crate) fn id(self) -> NodeId {
        let mut id = [0; 32];
        id[..ID_PREFIX.len()].copy_from_slice(&ID_PREFIX);
        id[ID_PREFIX.len()..].copy_from_slice(&self.0);
        NodeId::from_bytes(id)
    }

    /// The inverse of [`Self::id`].
    pub(crate) fn of_id(id: NodeId) -> Option<Self> {
        let padded = id.as_bytes().strip_prefix(&ID_PREFIX)?;
        str::from_utf8(padded).ok()?.trim_end_matches('\0').parse().ok()
    }
}

impl FromStr for Label {
    type Err = InvalidLabel;

    fn from_str(text: &str) -> Result<Self, InvalidLabel> {
        let is_allowed = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_' | b'.');
        if !(1..=MAX_LEN).contains(&text.len()) || !text.bytes().all(is_allowed) {
            return Err(InvalidLabel);
        }
        let mut padded = [0; MAX_LEN];
        padded[..text.len()].copy_from_slice(text.as_bytes());
        Ok(Self(padded))
    }
}

impl TryFrom<String> for Label {
    type Error = InvalidLabel;

    fn try_from(text: String) -> Result<Self, InvalidLabel> {
        text.parse()
    }
}

impl From<Label> for String {
    fn from(label: Label) -> Self {
        label.to_string()
    }
}

impl fmt::Display for Label {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(String::from_utf8_lossy(&self.0).trim_end_matches('\0'))
    }
}

impl fmt::Debug for Label {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{self}", Self::PREFIX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::Accept;

    #[test]
    fn a_label_survives_as_an_id() {
        for text in ["ci", "release-1.2_x", &"a".repeat(MAX_LEN)] {
            let id = text.parse::<Label>().unwrap().id();
            assert_eq!(Label::of_id(id).unwrap().to_string(), text);
        }
        assert_eq!(Label::of_id(NodeId::from_bytes([b'a'; 32])), None);
    }

    #[test]
    fn a_mistake_in_accept_is_an_error_and_never_means_all_members() {
        let ci = Accept::Only(["ci".parse::<Label>().unwrap().id()].into());
        for text in ["label:ci", "own,label:ci", "label:ci, own"] {
            assert_eq!(text.parse().as_ref(), Ok(&ci));
        }
        let long = format!("label:{}", "a".repeat(MAX_LEN + 1));
        for text in ["", "label:", "label:CI", "label:a b", "members,label:ci", "own,", &long] {
            assert!(text.parse::<Accept>().is_err(), "{text}");
        }
    }
}
