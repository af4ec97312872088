//! Decides which inputs of a failure can tell it from a pass.
//!
//! Two runs act alike until they find one input in different states. So only what both have read
//! counts. What a failure reads besides, such as its own crash log, follows from its failing.

use std::collections::HashMap;

use crate::commands::key::input::{self, Input, Kind};
use crate::id::Digest;
use crate::memo::state;

/// How an input of a failure relates to a pass.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Overlap {
    Unrelated,
    /// The pass has found this fingerprint.
    Exact(u64),
    /// The pass knows only whether the path existed.
    Existence(bool),
    /// The same from this listing, so the workspace has to tell.
    Listed((Input, u64)),
    /// The pass depends on it in another form, so the workspace has to give the fingerprint.
    Present(Option<(Input, u64)>),
}

/// The inputs of a pass with their shortened fingerprints, by [`Input::subject`].
pub(super) struct PassInputs<'a>(HashMap<&'a [u8], Vec<&'a (Input, u64)>>);

impl<'a> PassInputs<'a> {
    pub(super) fn new(list: &'a [(Input, u64)]) -> Self {
        let mut by_subject = HashMap::<_, Vec<_>>::new();
        for entry in list {
            by_subject.entry(entry.0.subject()).or_default().push(entry);
        }
        Self(by_subject)
    }

    pub(super) fn has_variable(&self, name: &[u8]) -> bool {
        let names = [name, input::ALL_VARIABLES.as_bytes()];
        names.iter().any(|name| self.find(name, &[Kind::Variable]).is_some())
    }

    /// Not for variables, which can only be compared all at once.
    pub(super) fn overlap(&self, input: &Input) -> Overlap {
        let subject = input.subject();
        if let Some((_, found)) = self.named(subject).find(|(own, _)| own == input) {
            return Overlap::Exact(*found);
        }
        match input.kind {
            Kind::State
            | Kind::Existence
            | Kind::Type
            | Kind::Relocatable
            | Kind::LockFile
            | Kind::PackageScope => self.overlap_of_path(input),
            // The failure may have found an entry that the pass has made, and so leaves out.
            Kind::Listing => match self.find(subject, &[Kind::Listing]) {
                Some(own) if own.0.details().all(|name| input.details().any(|it| it == name)) => {
                    Overlap::Present(Some(own.clone()))
                }
                _ => Overlap::Unrelated,
            },
            // A failure signs these only if its files are of unknown origin.
            Kind::Stamp => Overlap::Present(None),
            _ => Overlap::Unrelated,
        }
    }

    fn overlap_of_path(&self, input: &Input) -> Overlap {
        let path = input.subject();
        // The pass holds both without the lock file and with the one that it would generate.
        if input.kind != Kind::LockFile
            && let Some((own, _)) = self.find(path, &[Kind::LockFile])
        {
            let state =
                own.details().find_map(|it| str::from_utf8(it).ok()?.parse::<Digest>().ok());
            return match state {
                Some(state) if input.kind == Kind::State => Overlap::Exact(state.fingerprint()),
                _ => Overlap::Unrelated,
            };
        }
        let has_content =
            self.find(path, &[Kind::State, Kind::Relocatable, Kind::LockFile, Kind::PackageScope]);
        let plain = self.find(path, &[Kind::State, Kind::Existence, Kind::Type]);
        if let Some((_, found)) = plain
            && (has_content.is_none() || input.kind == Kind::Existence)
        {
            return Overlap::Existence(exists(*found));
        }
        if has_content.is_some() {
            return Overlap::Present(has_content.cloned());
        }
        let (dir, name) = match memchr::memrchr(b'/', path) {
            Some(slash) => (&path[..slash.max(1)], &path[slash + 1..]),
            None => (&path[..0], path),
        };
        match self.find(dir, &[Kind::Listing]) {
            // The fingerprint of a lock file does not say whether it exists.
            Some(own) if input.kind != Kind::LockFile && own.0.details().all(|it| it != name) => {
                Overlap::Listed(own.clone())
            }
            _ => Overlap::Unrelated,
        }
    }

    fn find(&self, subject: &[u8], kinds: &[Kind]) -> Option<&'a (Input, u64)> {
        self.named(subject).find(|(input, _)| kinds.contains(&input.kind))
    }

    fn named(&self, subject: &[u8]) -> impl Iterator<Item = &'a (Input, u64)> {
        self.0.get(subject).into_iter().flatten().copied()
    }
}

/// Whether there was something at a path with this shortened fingerprint.
pub(super) fn exists(found: u64) -> bool {
    found != state::absent().fingerprint() && found != state::blocked().fingerprint()
}
