//! Which of the tools with one name an entry has asked.
//!
//! Its inputs have one hash for all of them, since a lookup cannot see which one a tool has
//! captured. The choice tells an earlier run of a tool from the run of a copy with another model.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::compact::CollectMap;
use crate::id::Digest;
use crate::tools::nested::{Chosen, Definition, DefinitionsByName, Outer};

/// The hashes of the definitions that were asked, by name.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(in crate::tools) struct Choice(BTreeMap<String, BTreeSet<String>>);

impl Choice {
    pub(in crate::tools) fn new(chosen: &Chosen, outer: &Outer<'_>) -> Self {
        let mut choice = Self::default();
        for (name, definition) in chosen {
            choice.0.entry(name.clone()).or_default().insert(hash(definition, outer));
        }
        choice
    }

    /// The definitions themselves. `None` if one of them is not among `tools`.
    pub(in crate::tools) fn among(
        &self,
        tools: &DefinitionsByName,
        outer: &Outer<'_>,
    ) -> Option<Chosen> {
        let mut chosen = Chosen::new();
        for (name, hashes) in &self.0 {
            let all = tools.get(name)?.0.iter();
            let all = all.map(|it| (hash(it, outer), it)).collect_map();
            for hash in hashes {
                chosen.insert((name.clone(), (*all.get(hash)?).clone()));
            }
        }
        Some(chosen)
    }

    /// Whether they have asked different tools under some name.
    pub(in crate::tools) fn differs_from(&self, other: &Self) -> bool {
        self.0.iter().any(|(name, own)| other.0.get(name).is_some_and(|it| it != own))
    }

    /// Whether it has asked the same tools under all names of `part`.
    pub(super) fn includes(&self, part: &Self) -> bool {
        part.0.iter().all(|(name, hashes)| self.0.get(name) == Some(hashes))
    }

    /// Whether it has several tools of one name. A copy may have given them other roles.
    pub(in crate::tools) fn has_namesakes(&self) -> bool {
        self.0.values().any(|hashes| hashes.len() > 1)
    }
}

fn hash(definition: &Definition, outer: &Outer<'_>) -> String {
    Digest::of(&definition.seen_by(outer)).to_string()
}
