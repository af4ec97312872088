//! Which environment variables an answer depends on.
//!
//! A command gets all variables, and its reads of them cannot be observed. So all of them are in
//! the key, except the *ambient* ones of the profiles, which `mentions` makes inputs where needed.
//!
//! Invariant: the hash of a single variable never leaves the machine, because a weak password could
//! be guessed from it.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};

use serde::{Deserialize, Serialize};

use super::locations::portable_text;
use super::patterns::any_matches;
use super::profile::Profiles;
use crate::id::Digest;
use crate::memo::Redaction;
use crate::memo::entry::Key;
use crate::memo::state::BaseDirs;

/// The variables of a key, each with the hash of its value. Other settings of the process, such as
/// the umask, are among them under a name in parentheses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Variables(BTreeMap<String, Digest>);

impl Variables {
    pub(super) fn new(
        env: &[(OsString, OsString)],
        profiles: Profiles<'_>,
        dirs: &BaseDirs,
    ) -> Self {
        let keyed = |(name, value): &(OsString, OsString)| {
            let name = name.as_encoded_bytes().escape_ascii().to_string();
            if !profiles.is_ambient(&name) {
                return Some((name, fingerprint(Some(value), dirs)));
            }
            let counts = profiles.iter().any(|profile| any_matches(&profile.ambient_if_set, &name));
            (counts && !value.is_empty()).then(|| (name, Digest::of(b"set")))
        };
        Self(env.iter().filter_map(keyed).collect())
    }

    pub(super) fn add_setting(&mut self, name: &str, value: &[u8]) {
        self.0.insert(format!("({name})"), Digest::of(value));
    }

    pub(super) fn digest(&self) -> Digest {
        let add = |key: Key, (name, value): (&String, &Digest)| key.with(name).and(*value);
        self.0.iter().fold(Key::new("variables"), add).finish()
    }

    pub(super) fn names(&self) -> BTreeSet<String> {
        self.0.keys().cloned().collect()
    }

    /// The names of the variables that only one of the two has, or that have other values.
    pub(super) fn differences(&self, other: &Self) -> BTreeSet<String> {
        let names = self.0.keys().chain(other.0.keys());
        names.filter(|name| self.0.get(*name) != other.0.get(*name)).cloned().collect()
    }
}

/// The hash of a variable's value, in which the checkout's own path does not count.
pub(super) fn fingerprint(value: Option<&OsString>, dirs: &BaseDirs) -> Digest {
    let value = value.map(|value| portable_text(value.as_encoded_bytes(), dirs));
    value.into_iter().fold(Key::new("value"), Key::with).finish()
}

/// Whether a variable's name says that its value is secret.
pub(super) fn is_secret(name: &OsStr) -> bool {
    Redaction::default().is_secret_name(&name.to_string_lossy())
}

/// The words of a text that could be names of variables.
pub(super) fn words(text: &[u8]) -> impl Iterator<Item = &str> {
    let words = text.split(|byte| !byte.is_ascii_alphanumeric() && *byte != b'_');
    words.filter(|word| word.len() > 1).filter_map(|word| str::from_utf8(word).ok())
}
