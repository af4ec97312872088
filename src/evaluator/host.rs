//! The host evaluator: runs Rust functions of this process, which requests call by name and
//! version.
//!
//! A function gets a [`Job`] (the request with its input bytes) and returns a reply. It is
//! registered with a [`Class`], which says how reproducible its replies are, and so how far nodes
//! may share them. The class is trusted, not verified: the author of a `Portable` function must
//! ensure that it returns the same bytes on every machine.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::error::{EvalError, Refusal};
use crate::evaluator::{Done, Evaluated, Evaluator, Job, run_on};
use crate::reply::Reply;
use crate::request::{Class, Code, Engine, Name, Request};
use crate::thread_pool::ThreadPool;

type Function = Arc<dyn Fn(&Job) -> Result<Reply, EvalError> + Send + Sync>;

/// Calls registered functions on the threads of a pool.
pub struct HostEvaluator {
    /// Functions with their classes, by name and version.
    functions: BTreeMap<(Name, u32), (Class, Function)>,
    pool: ThreadPool,
}

impl HostEvaluator {
    /// An evaluator without functions.
    #[must_use]
    pub fn new(pool: ThreadPool) -> Self {
        Self { functions: BTreeMap::new(), pool }
    }

    /// Registers a function, or replaces the one with this name and version. A request for it must
    /// have the same class.
    #[must_use]
    pub fn function<F>(mut self, name: Name, version: u32, class: Class, function: F) -> Self
    where
        F: Fn(&Job) -> Result<Reply, EvalError> + Send + Sync + 'static,
    {
        self.functions.insert((name, version), (class, Arc::new(function)));
        self
    }

    /// Looks up the function that a request calls. Such a request has no program bytes, only a
    /// [`Code::Opaque`] whose `kind` is the function's name.
    fn find(&self, request: &Request) -> Result<&(Class, Function), EvalError> {
        match &request.program.code {
            Code::Opaque { kind, version, .. } => {
                self.functions.get(&(kind.clone(), *version)).ok_or_else(|| {
                    Refusal::NoFunction { name: kind.to_string(), version: *version }.into()
                })
            }
            Code::Bytes(_) => Err(Refusal::Malformed(
                "a request for a host function must name it, not contain code".to_owned(),
            )
            .into()),
        }
    }
}

impl Evaluator for HostEvaluator {
    fn engine(&self) -> Engine {
        Engine::Host
    }

    fn version(&self) -> String {
        concat!("host ", env!("CARGO_PKG_VERSION")).to_owned()
    }

    fn admit(&self, request: &Request) -> Result<(), EvalError> {
        let (class, _) = self.find(request)?;
        if *class != request.class {
            let why = format!(
                "the function is registered as {class}, the request says {}",
                request.class
            );
            return Err(Refusal::ClassNotProven(why).into());
        }
        Ok(())
    }

    fn start(&self, job: Job, done: Done) {
        let function = match self.find(&job.request) {
            Ok((_, function)) => Arc::clone(function),
            Err(error) => return done(Err(error)),
        };
        run_on(&self.pool, job.depth(), move || function(&job).map(Evaluated::from), done);
    }
}
