//! Labels for closures, which tell them apart and last while the program is edited.
//!
//! All closures of one function have the same Rust path. What differs is the place where each
//! becomes a tool, which any edit above it moves, and the `TypeId`, which changes with the
//! compiler, the dependencies and the number of closures before it. So the node keeps a list of the
//! closures that it has seen with a name, version and path. One that has kept its place or its
//! `TypeId` keeps its label. Function pointers and boxed closures share their types too, so only
//! the place tells them apart.
//!
//! Invariant: once two such closures, *siblings*, were seen in one build, no label is carried to
//! another build, since an edit may have put one in the place of the other.

use std::any::TypeId;
use std::panic::Location;
use std::path::PathBuf;
use std::sync::LazyLock;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::client::Host;
use crate::error::EvalError;
use crate::id::ContentId;
use crate::memo::contents::file_hash;
use crate::reply::{Payload, Reply};
use crate::request::{Class, Code, Engine, Program, Request};

/// How many sightings a list keeps.
const MAX_SIGHTINGS: usize = 64;

/// A function of this process.
pub(super) struct Closure {
    pub(super) type_id: TypeId,
    /// Where it was made a tool.
    pub(super) site: &'static Location<'static>,
    /// Whether other functions have the same type, as with `fn(..)` and `Box<dyn Fn(..)>`.
    pub(super) is_pointer: bool,
}

pub(super) struct Labelled {
    pub(super) label: String,
    pub(super) has_siblings: bool,
    /// Whether the node's list has the closure.
    pub(super) is_recorded: bool,
}

/// The label of a closure. `path` is the id of its name, version and path, and `has_siblings` says
/// whether this process has any.
pub(super) async fn label(
    host: &Host,
    path: ContentId,
    closure: &Closure,
    has_siblings: bool,
    may_record: bool,
) -> Result<Labelled, EvalError> {
    let key = Bytes::copy_from_slice(path.as_bytes());
    let code = Code::Opaque { key, kind: "closures".parse()?, version: 1 };
    let program = Program { engine: Engine::Tool, abi: 1, code, entry: "list of closures".into() };
    let request = Request::new(program).class(Class::Observed);
    let stored = match host.lookup(request.clone()).await {
        Ok(answer) => answer.reply.stdout,
        Err(EvalError::NotHeld { .. }) => None,
        Err(error) => return Err(error),
    };
    let stored = stored.as_ref().and_then(Payload::bytes);
    let before: Seen = stored.and_then(|it| serde_json::from_slice(it).ok()).unwrap_or_default();
    let mut seen = Seen { has_siblings: has_siblings || before.has_siblings, ..before.clone() };
    let sighting = Sighting::of(closure);
    let (label, seen) =
        host.blocking(move || (seen.add(sighting, || EXECUTABLE_HASH.clone()), seen)).await?;
    let mut is_recorded = seen == before;
    if may_record && !is_recorded {
        let list = serde_json::to_vec(&seen).expect("plain values encode into memory");
        // A tool works even if nothing can be recorded.
        is_recorded = host.record(request, Reply::ok(list)).await.is_ok();
    }
    Ok(Labelled { label, has_siblings: seen.has_siblings, is_recorded })
}

/// The closures with one name, version and path.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct Seen {
    has_siblings: bool,
    /// Each with its label, newest first.
    sightings: Vec<(Sighting, String)>,
}

/// A closure in one build of a program.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct Sighting {
    /// The size of the executable, which all its copies have.
    build: u64,
    /// The hash of the executable, once there are siblings. Swapping them may keep its size.
    #[serde(default)]
    hash: Option<String>,
    type_id: String,
    site: String,
}

impl Sighting {
    fn of(Closure { type_id, site, is_pointer }: &Closure) -> Self {
        static BUILD: LazyLock<u64> =
            LazyLock::new(|| executable().metadata().map_or(0, |metadata| metadata.len()));
        let (type_id, site) = if *is_pointer {
            // The path of its type names no module, so the file counts too.
            (format!("{type_id:?} {site}"), site.to_string())
        } else {
            (format!("{type_id:?}"), format!("{}:{}", site.line(), site.column()))
        };
        Self { build: *BUILD, hash: None, type_id, site }
    }
}

static EXECUTABLE_HASH: LazyLock<String> = LazyLock::new(|| file_hash(executable()).to_string());

fn executable() -> PathBuf {
    // On Linux this works even if the file has been replaced.
    let link = Some(PathBuf::from("/proc/self/exe")).filter(|link| link.exists());
    link.or_else(|| std::env::current_exe().ok()).unwrap_or_default()
}

impl Seen {
    /// Adds a sighting unless it is known, and returns its label. `hash` reads the executable.
    fn add(&mut self, mut new: Sighting, hash: impl FnOnce() -> String) -> String {
        let mut others = self.sightings.iter();
        self.has_siblings |=
            others.any(|(old, _)| old.build == new.build && old.type_id != new.type_id);
        if self.has_siblings {
            let hash = new.hash.insert(hash());
            for (old, _) in self.sightings.iter_mut().filter(|(old, _)| old.build == new.build) {
                old.hash.get_or_insert_with(|| hash.clone());
            }
        }
        if let Some((_, label)) = self.sightings.iter().find(|(old, _)| *old == new) {
            return label.clone();
        }
        let label = if let Some(hash) = &new.hash {
            format!("{} {hash} {}", new.site, new.type_id)
        } else {
            let mut all = self.sightings.iter();
            let same = all.find(|(old, _)| old.type_id == new.type_id || old.site == new.site);
            same.map_or(&new.site, |(_, label)| label).clone()
        };
        self.sightings.truncate(MAX_SIGHTINGS - 1);
        self.sightings.insert(0, (new, label.clone()));
        label
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds whose numbers have the same last digit have the same size.
    fn labels<const N: usize>(sightings: [(u64, &str, &str); N]) -> [String; N] {
        let mut seen = Seen::default();
        sightings.map(|(build, type_id, site)| {
            let (type_id, site) = (type_id.to_owned(), site.to_owned());
            seen.add(Sighting { build: build % 10, hash: None, type_id, site }, || {
                build.to_string()
            })
        })
    }

    #[test]
    fn a_lone_closure_keeps_its_label_while_its_place_or_type_stays() {
        let all = labels([(1, "a", "5:1"), (2, "a", "6:1"), (3, "b", "6:1"), (4, "c", "9:1")]);
        assert_eq!(all, ["5:1", "5:1", "5:1", "9:1"]);
    }

    #[test]
    fn a_sibling_in_the_place_of_another_does_not_get_its_label() {
        let [a, b, a_again, moved] =
            labels([(1, "a", "5:1"), (1, "b", "6:1"), (1, "a", "5:1"), (2, "b", "6:1")]);
        assert!(a == a_again && a != b && moved != a && moved != b);
        let [a, b, swapped] = labels([(1, "a", "5:1"), (1, "b", "6:1"), (11, "a", "5:1")]);
        assert!(swapped != a && swapped != b, "the executable has kept its size");
    }
}
