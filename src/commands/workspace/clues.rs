//! What this machine keeps of recent runs only to explain misses: the hashes of single variables,
//! which must not leave it, and the names behind the fingerprints of listings.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ffi::OsString;

use serde::{Deserialize, Serialize};

use crate::commands::key::input::{Input, Inputs, Kind};
use crate::commands::key::question::Question;
use crate::commands::key::variables::Variables;
use crate::compact::{CollectMap, SortCompact};
use crate::id::Digest;
use crate::memo::state::{self, BaseDirs, SEPARATOR};

/// Limit on the runs, of all workspaces together.
const MAX_RUNS: usize = 64;
/// Limit on the names in the listings of one run.
const MAX_NAMES: usize = 2000;

/// Newest first.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Clues(VecDeque<OfRun>);

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct OfRun {
    key: Digest,
    variables: Variables,
    /// The ambient variables that counted.
    mentioned: Inputs,
    /// The names in listings, by their fingerprints.
    listings: BTreeMap<Digest, BTreeSet<OsString>>,
}

impl Clues {
    /// Adds a run that has just ended.
    pub(crate) fn add(&mut self, question: &Question, inputs: &Inputs) {
        let of_kind = |kind| inputs.iter().filter(move |(input, _)| input.kind == kind);
        // The project's own folders are less deep than those of installed packages.
        let mut listed: Vec<_> = of_kind(Kind::Listing).collect();
        listed
            .sort_compact_by_key(|(input, _)| question.dirs.path(&input.name).components().count());
        listed.sort_compact_by_key(|(input, _)| input.is_outside());
        let mut count = 0;
        let listings = listed.into_iter().map(|(it, sum)| (*sum, names(it, &question.dirs)));
        let listings = listings.take_while(|(_, names)| {
            count += names.len() + 1;
            count <= MAX_NAMES
        });
        let run = OfRun {
            key: question.key(),
            variables: question.variables.clone(),
            mentioned: of_kind(Kind::Variable).map(|(it, sum)| (it.clone(), *sum)).collect_map(),
            listings: listings.collect_map(),
        };
        self.0.retain(|other| *other != run);
        self.0.push_front(run);
        self.0.truncate(MAX_RUNS);
    }

    /// The variables that have this hash together.
    pub(crate) fn variables(&self, digest: Digest) -> Option<&Variables> {
        self.0.iter().map(|run| &run.variables).find(|it| it.digest() == digest)
    }

    /// The fingerprint of an ambient variable in the last run with this key for which it counted.
    pub(crate) fn mentioned(&self, key: Digest, variable: &Input) -> Option<Digest> {
        self.0
            .iter()
            .filter(|run| run.key == key)
            .find_map(|run| run.mentioned.get(variable).copied())
    }

    /// The names that only one of two has: a listing with this fingerprint, and the present one.
    pub(crate) fn changed_names(
        &self,
        listing: &Input,
        fingerprint: Digest,
        dirs: &BaseDirs,
    ) -> BTreeSet<OsString> {
        let then = self.0.iter().find_map(|run| run.listings.get(&fingerprint));
        then.map_or_default(|then| then ^ &names(listing, dirs))
    }
}

/// The names that a listing has now.
fn names(listing: &Input, dirs: &BaseDirs) -> BTreeSet<OsString> {
    let excluded: BTreeSet<_> = listing.name.split(|byte| *byte == SEPARATOR).skip(1).collect();
    let names = state::list(&dirs.path(&listing.name)).into_iter().flatten().map(|(name, _)| name);
    names.filter(|name| !excluded.contains(name.as_encoded_bytes())).collect()
}
