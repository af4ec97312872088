//! What tells one tool from another in the keys of their answers.
//!
//! Besides its name and version, that is an *entry*: the identity that the user gave, or else the
//! Rust path of the function. A closure has no path of its own, so `closures` adds a label.
//!
//! Invariant: c804c23 used the path alone. Its answers are used only by a tool that is, as far as
//! is known, the only one with its name, version and path.

use std::any::{TypeId, type_name};
use std::collections::{BTreeMap, BTreeSet};
use std::panic::Location;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use bytes::Bytes;

use super::closures::{self, Closure, Labelled};
use crate::client::{Host, warn_user};
use crate::error::EvalError;
use crate::id::Digest;
use crate::request::{Code, Engine, Name, Program, Request};

/// The identity of a tool.
#[derive(Clone)]
pub(super) struct Identity {
    definition: Arc<Shared>,
    /// Stands for the function.
    pub(super) explicit: Option<String>,
    /// The hashes of the tool's keys.
    keys: Vec<Digest>,
    /// Whether the user has said which of the captured values matter.
    is_capture_declared: bool,
    /// The number of the sample; 0 for the tool itself.
    pub(super) sample: u32,
}

/// What all copies of a tool have in common.
struct Shared {
    name: String,
    /// The name as records show it.
    kind: Name,
    version: u32,
    path: &'static str,
    captures: bool,
    closure: Closure,
    uses: Arc<Mutex<Uses>>,
    /// Set once the node knows the closure.
    label: tokio::sync::Mutex<Option<Labelled>>,
    /// See [`Identity::copy`].
    copy: OnceLock<Digest>,
}

/// What this process has done with one name, version and path.
#[derive(Default)]
struct Uses {
    functions: BTreeSet<(TypeId, Option<&'static Location<'static>>)>,
    explicit: Option<String>,
    /// Whether there were keys, or several explicit identities.
    has_variants: bool,
    warnings: BTreeSet<&'static str>,
}

type UsesByName = BTreeMap<(String, u32, &'static str), Arc<Mutex<Uses>>>;
static USES: Mutex<UsesByName> = Mutex::new(BTreeMap::new());

impl Identity {
    /// The identity of a tool with the function `F`, which the caller defines.
    #[track_caller]
    pub(super) fn of<F: 'static>(name: &str, version: u32) -> Self {
        let (path, site, captures) = (type_name::<F>(), Location::caller(), size_of::<F>() > 0);
        // Only closures and `fn` items have a type of their own.
        let is_pointer = captures && !path.ends_with("}}");
        let closure = Closure { type_id: TypeId::of::<F>(), site, is_pointer };
        let simulated = crate::simulated::current().map(|process| process.statics().get());
        let all = simulated.as_deref().unwrap_or(&USES);
        let mut all = all.lock().unwrap_or_else(PoisonError::into_inner);
        let uses = Arc::clone(all.entry((name.to_owned(), version, path)).or_default());
        let identity = Self::new(name, version, path, captures, closure, uses);
        identity.uses().functions.insert((TypeId::of::<F>(), is_pointer.then_some(site)));
        identity
    }

    /// The identity of the notes of a kind. No function has an empty path.
    pub(super) fn of_notes(kind: &str) -> Self {
        let closure =
            Closure { type_id: TypeId::of::<()>(), site: Location::caller(), is_pointer: false };
        Self::new(kind, 0, "", false, closure, Arc::default())
    }

    /// The identity of a tool that another program runs.
    #[cfg(feature = "cli")]
    pub(super) fn of_foreign(name: &str, version: u32, explicit: &str) -> Self {
        let closure =
            Closure { type_id: TypeId::of::<()>(), site: Location::caller(), is_pointer: false };
        let identity = Self::new(name, version, FOREIGN, false, closure, Arc::default());
        Self { explicit: Some(explicit.to_owned()), ..identity }
    }

    fn new(
        name: &str,
        version: u32,
        path: &'static str,
        captures: bool,
        closure: Closure,
        uses: Arc<Mutex<Uses>>,
    ) -> Self {
        let (kind, name, label) = (kind_of(name), name.to_owned(), tokio::sync::Mutex::default());
        let copy = OnceLock::new();
        let definition = Shared { name, kind, version, path, captures, closure, uses, label, copy };
        Self {
            definition: Arc::new(definition),
            explicit: None,
            keys: Vec::new(),
            is_capture_declared: false,
            sample: 0,
        }
    }

    pub(super) fn name(&self) -> &str {
        &self.definition.name
    }

    pub(super) fn version(&self) -> u32 {
        self.definition.version
    }

    /// A random name of the function with the values that it has captured.
    pub(super) fn copy(&self) -> Result<Digest, EvalError> {
        if let Some(copy) = self.definition.copy.get() {
            return Ok(*copy);
        }
        let random = crate::node::random().map_err(|it| EvalError::Failed(it.to_string()))?;
        Ok(*self.definition.copy.get_or_init(|| Digest::from_bytes(random)))
    }

    /// Whether both tools were defined by the same line of code.
    pub(super) fn has_site_of(&self, other: &Self) -> bool {
        let (own, other) = (&self.definition.closure, &other.definition.closure);
        (own.type_id, own.site) == (other.type_id, other.site)
    }

    /// Whether c804c23 may have had this tool.
    pub(super) fn has_former(&self) -> bool {
        self.sample == 0 && !self.is_foreign()
    }

    pub(super) fn is_foreign(&self) -> bool {
        self.definition.path == FOREIGN
    }

    pub(super) fn set_explicit(&mut self, explicit: &str) {
        self.explicit = Some(explicit.to_owned());
        let mut uses = self.uses();
        let first = uses.explicit.get_or_insert_with(|| explicit.to_owned());
        uses.has_variants |= first != explicit;
    }

    /// `None` says that no captured value matters.
    pub(super) fn add_key(&mut self, key: Option<Digest>) {
        self.keys.extend(key);
        self.is_capture_declared = true;
        self.uses().has_variants |= key.is_some();
    }

    /// The request for this tool, without arguments. `may_record` allows writing to the node.
    pub(super) async fn request(
        &self,
        host: &Host,
        may_record: bool,
    ) -> Result<Request, EvalError> {
        let Shared { path, captures, .. } = *self.definition;
        if captures && !self.is_capture_declared {
            self.warn_once(CAPTURES);
        }
        let is_named = !captures && !path.ends_with("}}") && self.uses().functions.len() <= 1;
        let entry = match &self.explicit {
            // No path starts like this.
            Some(explicit) => format!("={explicit}"),
            None if is_named => path.to_owned(),
            None => self.label(host, may_record).await.map(|label| format!("{path} {label}"))?,
        };
        let mut request = self.with_entry(entry);
        request.args.extend(self.keys.iter().map(|key| format!("key={key}")));
        request.args.extend((self.sample > 0).then(|| format!("sample={}", self.sample)));
        Ok(request)
    }

    /// The request with the path alone, as c804c23 made it.
    pub(super) fn plain_request(&self) -> Request {
        self.with_entry(self.definition.path.to_owned())
    }

    /// Whether the answers to [`Self::plain_request`] may be those of another tool.
    pub(super) async fn is_path_shared(&self) -> bool {
        let label = self.definition.label.lock().await;
        let uses = self.uses();
        uses.functions.len() > 1
            || uses.has_variants
            || label.as_ref().is_some_and(|label| label.has_siblings)
    }

    /// Warns once per process.
    pub(super) fn warn_once(&self, warning: &'static str) {
        let is_new = self.uses().warnings.insert(warning);
        if is_new {
            let Shared { name, closure, .. } = &*self.definition;
            warn_user(&format!("the tool `{name}` {warning} ({})", closure.site));
        }
    }

    /// Warns once per process about a nested call of the tool `inner`. Other programs warn their
    /// users themselves.
    pub(super) fn warn_about(&self, inner: &str, warning: &'static str) {
        let Shared { name, closure, path, .. } = &*self.definition;
        if *path != FOREIGN && self.uses().warnings.insert(warning) {
            warn_user(&format!("the tool `{name}` asks `{inner}`, {warning} ({})", closure.site));
        }
    }

    async fn label(&self, host: &Host, may_record: bool) -> Result<String, EvalError> {
        let mut known = self.definition.label.lock().await;
        let labelled = if let Some(known) = known.take().filter(|known| known.is_recorded) {
            known
        } else {
            let has_siblings = self.uses().functions.len() > 1;
            let (path, closure) = (self.plain_request().id()?, &self.definition.closure);
            // Boxed, or the future of every call would grow by several kilobytes.
            Box::pin(closures::label(host, path, closure, has_siblings, may_record)).await?
        };
        if labelled.has_siblings {
            self.warn_once(SIBLINGS);
        }
        Ok(known.insert(labelled).label.clone())
    }

    fn with_entry(&self, entry: String) -> Request {
        let Shared { name, kind, version, .. } = &*self.definition;
        // The node treats the code as opaque. `key` will accumulate the fingerprints.
        let code = Code::Opaque { key: Bytes::new(), kind: kind.clone(), version: *version };
        let mut request = Request::new(Program { engine: Engine::Tool, abi: 1, code, entry });
        if name != kind.as_str() {
            request.args.push(format!("name={}", Digest::of(name.as_bytes())));
        }
        request
    }

    fn uses(&self) -> std::sync::MutexGuard<'_, Uses> {
        self.definition.uses.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The valid [`Name`] that is most like a text.
fn kind_of(name: &str) -> Name {
    let allowed = |c: char| if c.is_ascii_alphanumeric() || "_./:".contains(c) { c } else { '-' };
    let kind: String = name.to_ascii_lowercase().chars().map(allowed).take(255).collect();
    kind.parse().or_else(|_| "-".parse()).expect("a hyphen is a name")
}

/// The path of a tool that is not written in Rust.
const FOREIGN: &str = "=";

const CAPTURES: &str = "captures values and has no key, so it shares its answers with copies that \
    captured other values; add `.key(&value)`, or `.key(&())` if they do not affect its answers";
const SIBLINGS: &str = "has the name of another closure of the same function, so its answers count \
    only for this build; give each one `.identity(..)`";
pub(super) const ASKS_AGAIN: &str = "asks again: what was observed without its key or identity may \
    be the answer of another tool";
