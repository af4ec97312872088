//! The clock of a play, and what its processes did. Checks and reports read only this.

use std::fmt;
use std::panic;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Once, PoisonError};
use std::time::{Duration, Instant};

use smol_str::SmolStr;

use crate::eval::Origin;
use crate::fabric::Time;
use crate::id::ContentId;
use crate::request::{Accept, Class, Engine, Request};
use crate::sim::NodeIndex;
use crate::sim::clock::Clock;
use crate::sim::event::nanos;
use crate::sim::rng::Rng;
use crate::simulated::lockstep::STUCK;
use crate::simulated::{self, Ended, Operation, Statics};

pub(super) struct Trace {
    /// The real time that stands for the start of the play.
    start: Instant,
    nanos: AtomicU64,
    entries: Mutex<Vec<Entry>>,
    /// The first one counts.
    problem: Mutex<Option<Problem>>,
    has_problem: AtomicBool,
}

/// Why a play failed.
#[derive(Debug, Clone)]
pub(super) struct Problem {
    /// The same for the same bug: the name of a check, or the place of a panic.
    pub(super) cause: String,
    pub(super) message: String,
}

impl Problem {
    pub(super) fn new(cause: &str, message: String) -> Self {
        Self { cause: cause.to_owned(), message }
    }
}

/// One [`Operation`].
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Entry {
    /// `None` for the body of the test.
    pub(super) node: Option<NodeIndex>,
    pub(super) kind: Kind,
    /// The name of the tool, or the kind of the request.
    pub(super) name: SmolStr,
    pub(super) from: Duration,
    pub(super) end: Option<(Duration, Ended)>,
}

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Kind {
    /// With the start of the arguments.
    Call(String),
    Run,
    PureResult(ContentId),
    Ask {
        id: ContentId,
        class: Class,
        is_tool: bool,
    },
    Evaluation {
        id: ContentId,
        class: Class,
        is_tool: bool,
    },
    Record(ContentId),
}

impl Entry {
    /// Whether the user's code called it or wrote it. The others are steps of such operations.
    pub(super) fn is_users(&self) -> bool {
        match self.kind {
            Kind::Ask { is_tool, .. } => !is_tool,
            Kind::Call(_) => true,
            _ => self.is_evaluation(),
        }
    }

    /// Whether a tool's function or a program ran.
    pub(super) fn is_evaluation(&self) -> bool {
        matches!(self.kind, Kind::Run | Kind::Evaluation { is_tool: false, .. })
    }
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { node, name, from, .. } = self;
        write!(f, "at {from:.3?} {} ", Who(*node))?;
        match &self.kind {
            Kind::Call(arguments) => write!(f, "calls the tool `{name}` with {arguments}"),
            Kind::Run => write!(f, "runs the tool `{name}`"),
            Kind::PureResult(id) => write!(f, "has a result of `{name}` for {}", id.short()),
            Kind::Ask { id, .. } => write!(f, "asks for `{name}` {}", id.short()),
            Kind::Evaluation { id, .. } => write!(f, "evaluates `{name}` {}", id.short()),
            Kind::Record(id) => write!(f, "records {}", id.short()),
        }?;
        let Some((at, ended)) = &self.end else { return f.write_str(", which has not ended") };
        match ended {
            Ended::Answered { answer, origin, .. } => {
                let origin = match origin {
                    Origin::Computed => "computed",
                    Origin::Peer(_) => "from a peer",
                    Origin::Ram | Origin::Disk => "cached",
                };
                write!(f, ": {} ({origin})", answer.short())
            }
            Ended::Failed(error) => write!(f, ": {error}"),
            Ended::Panicked => f.write_str(": panicked"),
            Ended::Dropped => f.write_str(": cancelled or crashed"),
        }?;
        write!(f, " at {at:.3?}")
    }
}

/// Names a node, or the body of the test.
pub(super) struct Who(pub(super) Option<NodeIndex>);

impl fmt::Display for Who {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(node) => write!(f, "node {node}"),
            None => f.write_str("the test"),
        }
    }
}

impl Trace {
    pub(super) fn new() -> Arc<Self> {
        let (nanos, entries, problem, has_problem) = Default::default();
        Arc::new(Self { start: simulated::now(), nanos, entries, problem, has_problem })
    }

    pub(super) fn now(&self) -> Duration {
        Duration::from_nanos(self.nanos.load(Ordering::Relaxed))
    }

    pub(super) fn set_now(&self, now: Duration) {
        self.nanos.store(nanos(Time(now)), Ordering::Relaxed);
    }

    /// Converts a time of [`simulated::now`].
    pub(super) fn time_of(&self, instant: Instant) -> Duration {
        instant.saturating_duration_since(self.start)
    }

    pub(super) fn entries(&self) -> MutexGuard<'_, Vec<Entry>> {
        lock(&self.entries)
    }

    pub(super) fn fail(&self, problem: Problem) {
        lock(&self.problem).get_or_insert(problem);
        self.has_problem.store(true, Ordering::Relaxed);
    }

    pub(super) fn has_problem(&self) -> bool {
        self.has_problem.load(Ordering::Relaxed)
    }

    pub(super) fn problem(&self) -> Option<Problem> {
        lock(&self.problem).clone()
    }
}

/// What the code of one process sees of the simulation.
pub(super) struct Context {
    pub(super) trace: Arc<Trace>,
    pub(super) node: Option<NodeIndex>,
    /// The machine's.
    pub(super) clock: Arc<Mutex<Clock>>,
    pub(super) rng: Mutex<Rng>,
    pub(super) directory: PathBuf,
    pub(super) statics: Statics,
}

impl simulated::Process for Context {
    fn now(&self) -> Instant {
        self.trace.start + self.trace.now()
    }

    fn unix_micros(&self) -> u64 {
        lock(&self.clock).unix_micros(Time(self.trace.now()))
    }

    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Future<Output = ()>>> {
        Box::pin(tokio::time::sleep(duration))
    }

    fn fill_random(&self, bytes: &mut [u8]) {
        for part in bytes.chunks_mut(16) {
            part.copy_from_slice(&lock(&self.rng).bytes()[..part.len()]);
        }
    }

    fn working_directory(&self) -> PathBuf {
        self.directory.clone()
    }

    fn statics(&self) -> &Statics {
        &self.statics
    }

    fn begin(&self, operation: Operation<'_>) -> usize {
        let name = |request: &Request| SmolStr::new(request.kind().as_str());
        let is_tool = |request: &Request| request.program.engine == Engine::Tool;
        let (kind, name) = match operation {
            Operation::Call(name, arguments) => (Kind::Call(arguments()), name.into()),
            Operation::Run(name) => (Kind::Run, name.into()),
            Operation::PureResult(name, id) => (Kind::PureResult(id), name.into()),
            Operation::Ask(id, None) => {
                // Most of these are steps of a tool's call.
                (Kind::Ask { id, class: Class::Portable, is_tool: true }, "answer".into())
            }
            Operation::Ask(id, Some(it)) => {
                (Kind::Ask { id, class: it.class.clone(), is_tool: is_tool(it) }, name(it))
            }
            Operation::Evaluation(id, it) => {
                // Callers with different trust share only what costs money. Effects may overlap.
                let is_wary = is_tool(it) && matches!(it.options.accept, Some(Accept::Only(_)));
                let class = if is_wary { Class::Effectful } else { it.class.clone() };
                (Kind::Evaluation { id, class, is_tool: is_tool(it) }, name(it))
            }
            Operation::Record(id) => (Kind::Record(id), SmolStr::default()),
        };
        let mut entries = self.trace.entries();
        entries.push(Entry { node: self.node, kind, name, from: self.trace.now(), end: None });
        entries.len() - 1
    }

    fn end(&self, number: usize, ended: Ended) {
        let mut entries = self.trace.entries();
        // The entries are taken away when the play ends.
        let Some(entry) = entries.get_mut(number) else { return };
        if ended == Ended::Panicked {
            let what = format!("the tool `{}` panicked on {}", entry.name, Who(self.node));
            self.trace.fail(Problem::new(&what, String::new()));
            if let Some(problem) = &mut *lock(&self.trace.problem) {
                problem.message = format!("{what}\n{}", problem.message);
            }
        }
        entry.end = Some((self.trace.now(), ended));
    }

    fn fail(&self, cause: &str, mut message: String) {
        if cause == STUCK {
            let entries = self.trace.entries();
            let is_running = |it: &&Entry| it.is_evaluation() && it.end.is_none();
            let running = entries.iter().filter(is_running).filter(|it| it.node == self.node);
            message.extend(running.map(|entry| format!("\n{entry}")));
        }
        self.trace.fail(Problem::new(cause, format!("{}: {message}", Who(self.node))));
    }
}

/// Makes a panic in a simulated process fail its play, also one that tokio would swallow. Other
/// panics go to the hook that was set before.
pub(super) fn catch_panics() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let previous = panic::take_hook();
        panic::set_hook(Box::new(move |panic| {
            let Some(process) = simulated::current() else { return previous(panic) };
            let place = panic.location().map_or_default(ToString::to_string);
            let text = panic.payload_as_str().unwrap_or_default();
            process.fail(&place, format!("panicked at {place}:\n{text}"));
            if std::env::var_os(super::settings::SEED).is_some() {
                // For its backtrace.
                previous(panic);
            }
        }));
    });
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
