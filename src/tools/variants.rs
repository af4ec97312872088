//! Which tools exist at the moment, by name.
//!
//! An outer tool has captured its inner tools, and a lookup cannot see into a closure. But what is
//! captured exists. So each node has a registry of this process's tools, and the lookup takes those
//! with the inner tool's name. A *variant* is a tool with all its settings. It is registered for as
//! long as a copy of the tool exists.
//!
//! What a running tool makes did not exist at its lookup:
//!
//! - A tool that it *derives*, as in `model.sample(n)`, keeps the variant that it came from. The
//!   rest is the outer tool's own code, which its version covers. For the tools that may have
//!   captured it, it is a variant of its own. Any other tool that asks it is not cached.
//! - A *sample* that another task or thread takes during the run counts as derived, once the run
//!   asks it. Other settings do not: they may be those of a variable that was bound anew.
//! - A tool that it *defines* is hidden until the run has ended, except from the tools that may
//!   have captured it: its siblings, and all that are defined later.
//!
//! The run of a volatile or effectful tool is never reused, and may bind variables anew. So what it
//! makes counts as made outside any run.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};

use super::identity::Identity;
use super::nested::{Definition, Definitions, Outer};
use super::workspace::Workspace;
use crate::client::Host;
use crate::error::EvalError;
use crate::id::Digest;
use crate::request::Class;

tokio::task_local! {
    /// The run of a tool to which the present code belongs.
    static RUNNING: Running;
}

/// Stands for a run of a tool, which may have ended.
#[derive(Clone, Default)]
pub(super) struct Running(Weak<Began>);

/// Makes a run last until it is dropped.
pub(super) struct Began {
    /// The number of the last variant that was registered before the run.
    last_number: u64,
}

impl Began {
    pub(super) fn now(host: &Host) -> Arc<Self> {
        Arc::new(Self { last_number: Registry::of(host).lock().last_number })
    }

    pub(super) fn running(self: &Arc<Self>) -> Running {
        Running(Arc::downgrade(self))
    }
}

impl Running {
    pub(super) fn current() -> Self {
        RUNNING.try_with(Clone::clone).unwrap_or_default()
    }

    /// Polls a future as this run.
    pub(super) async fn scope<T>(self, function: impl Future<Output = T>) -> T {
        RUNNING.scope(self, function).await
    }

    /// Calls a function as part of this run, on another thread.
    pub(super) fn enter<T>(self, function: impl FnOnce() -> T) -> T {
        RUNNING.sync_scope(self, function)
    }

    pub(super) fn is(&self, other: &Self) -> bool {
        self.0.ptr_eq(&other.0)
    }

    pub(super) fn is_under_way(&self) -> bool {
        self.0.strong_count() > 0
    }

    /// The variant that existed before this run, if the given one is a later sample of it.
    pub(super) fn original_of(&self, sample: &Variant) -> Option<Arc<Variant>> {
        let last = Some(self.0.upgrade()?.last_number);
        sample
            .sample_of
            .upgrade()
            .filter(|original| original.number <= last && sample.number > last)
    }

    /// The variant that stands for one that this run asks.
    pub(super) fn variant_for(&self, asked: &Arc<Variant>) -> Arc<Variant> {
        let Some(original) = self.original_of(asked) else { return Arc::clone(asked) };
        asked.sampled_in.get_or_init(|| self.clone());
        original
    }
}

/// A tool without its function.
pub(crate) struct Variant {
    pub(super) host: Host,
    pub(super) identity: Identity,
    pub(super) class: Class,
    pub(super) records_without_dependencies: bool,
    pub(super) workspace: Arc<Workspace>,
    pub(super) defined_in: Running,
    /// If it is a sample, the variant that it was taken from.
    pub(super) sample_of: Weak<Variant>,
    /// The run that has turned out to have taken that sample.
    pub(super) sampled_in: OnceLock<Running>,
    /// Its place in the registry, if it has one.
    pub(super) number: Option<u64>,
}

impl Variant {
    /// `may_record` allows writing to the node.
    pub(super) async fn definition(&self, may_record: bool) -> Result<Definition, EvalError> {
        let mut request = self.identity.request(&self.host, may_record).await?;
        (request.class, request.scope) = (self.class.clone(), self.host.scope_of_questions());
        Ok(Definition {
            id: request.id()?,
            own_dir: self.workspace.own_dir().map(ToOwned::to_owned),
            is_strict: self.workspace.is_strict(),
            records_without_dependencies: self.records_without_dependencies,
            max_age: self.host.age_limit(),
            accept: self.host.accepted(),
            reads_cache: self.host.reads_cache(),
            has_tape: self.host.tape_path().is_some(),
        })
    }

    /// Adds the variant to the registry of its node.
    pub(super) fn register(mut self) -> Arc<Self> {
        let registry = Registry::of(&self.host);
        let mut registered = registry.lock();
        registered.last_number += 1;
        let number = registered.last_number;
        self.number = Some(number);
        let variant = Arc::new(self);
        let name = variant.identity.name().to_owned();
        registered.by_name.entry(name).or_default().insert(number, Arc::downgrade(&variant));
        variant
    }
}

impl Drop for Variant {
    fn drop(&mut self) {
        let Some(number) = self.number else { return };
        let (registry, name) = (Registry::of(&self.host), self.identity.name());
        let by_name = &mut registry.lock().by_name;
        if let Some(variants) = by_name.get_mut(name) {
            variants.remove(&number);
            if variants.is_empty() {
                by_name.remove(name);
            }
        }
    }
}

#[derive(Default)]
struct Registry(Mutex<Registered>);

#[derive(Default)]
struct Registered {
    by_name: BTreeMap<String, BTreeMap<u64, Weak<Variant>>>,
    last_number: u64,
}

impl Registry {
    fn of(host: &Host) -> Arc<Self> {
        host.tool_definitions().get()
    }

    fn lock(&self) -> MutexGuard<'_, Registered> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// What another program has said of its tools. It keeps a registry of its own.
pub(crate) struct Sent {
    pub(crate) by_name: BTreeMap<String, Vec<Arc<Variant>>>,
    /// See `Outer::copy`.
    pub(crate) copy: Digest,
    pub(crate) process: Digest,
}

/// Where a tool finds the variants of the tools that it may ask.
#[derive(Clone)]
pub(super) enum Catalog {
    /// In the registry, as seen by a tool that was defined in a run, after a numbered variant.
    Registry { defined_in: Running, after: u64 },
    #[cfg_attr(not(feature = "cli"), expect(dead_code, reason = "other programs need the API"))]
    Sent(Arc<Sent>),
}

impl Catalog {
    /// That of a tool that is being defined.
    pub(super) fn now(host: &Host) -> Self {
        Self::Registry {
            defined_in: Running::current(),
            after: Registry::of(host).lock().last_number,
        }
    }

    /// See `Outer::copy`.
    pub(super) fn copy_of(&self, outer: &Identity) -> Result<Digest, EvalError> {
        match self {
            Self::Registry { .. } => outer.copy(),
            Self::Sent(sent) => Ok(sent.copy),
        }
    }

    /// Whether a variant exists only because of a later run, which a replay would skip.
    pub(super) fn is_made_on_demand(&self, variant: &Variant) -> bool {
        let Self::Registry { defined_in: siblings, after } = self else { return false };
        let run = &variant.defined_in;
        !run.is(&Running::default()) && !run.is(siblings) && variant.number > Some(*after)
    }

    /// The variants with a name. `None` if the other program has not sent them.
    pub(super) fn variants(&self, host: &Host, name: &str) -> Option<Vec<Arc<Variant>>> {
        let (siblings, after) = match self {
            Self::Registry { defined_in, after } => (defined_in, Some(*after)),
            Self::Sent(sent) => return sent.by_name.get(name).cloned(),
        };
        // Cloned under the lock and upgraded after it, since dropping a variant takes the lock.
        let all = Registry::of(host).lock().by_name.get(name).cloned().unwrap_or_default();
        let is_visible = |variant: &Arc<Variant>| {
            let run = variant.sampled_in.get().unwrap_or(&variant.defined_in);
            !run.is_under_way() || run.is(siblings) || variant.number <= after
        };
        Some(all.values().filter_map(Weak::upgrade).filter(is_visible).collect())
    }
}

/// A tool in its role as the outer one.
pub(super) fn outer<'a>(
    host: &Host,
    workspace: &'a Workspace,
    catalog: &Catalog,
    identity: &Identity,
) -> Result<Outer<'a>, EvalError> {
    let copy = catalog.copy_of(identity)?;
    let (reads_cache, has_tape) = (host.reads_cache(), host.tape_path().is_some());
    let process = if let Catalog::Sent(sent) = catalog { Some(sent.process) } else { None };
    Ok(Outer { workspace, reads_cache, has_tape, copy, process })
}

/// The definitions of some variants.
pub(super) async fn definitions(
    variants: &[Arc<Variant>],
    may_record: bool,
) -> Result<Definitions, EvalError> {
    let mut all = std::collections::BTreeSet::new();
    for variant in variants {
        all.insert(variant.definition(may_record).await?);
    }
    Ok(Definitions(Arc::new(all)))
}
