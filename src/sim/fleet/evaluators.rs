//! Real evaluators on a simulated node. They run in lockstep, and take a simulated time.

use std::sync::Arc;

use tokio::runtime::Handle;

use crate::error::EvalError;
use crate::evaluator::{Done, Evaluator, Job};
use crate::node::stepped::Evaluate;
use crate::request::{Engine, Request};
use crate::sim::rng::Rng;
use crate::sim::span::Span;
use crate::simulated::{self, lockstep::Lockstep};

pub(super) struct InLockstep {
    pub(super) evaluator: Arc<dyn Evaluator>,
    pub(super) evaluate: Evaluate,
    pub(super) takes: Span,
}

impl Evaluator for InLockstep {
    fn engine(&self) -> Engine {
        self.evaluator.engine()
    }

    fn version(&self) -> String {
        self.evaluator.version()
    }

    fn admit(&self, request: &Request) -> Result<(), EvalError> {
        self.evaluator.admit(request)
    }

    fn start(&self, job: Job, done: Done) {
        let Some(process) = simulated::current() else { return done(Err(EvalError::Closed)) };
        let mut seed = [0; 8];
        process.fill_random(&mut seed);
        let takes = Rng::new(u64::from_le_bytes(seed)).within(&self.takes);
        let (runtime, evaluate) = (Handle::current(), Arc::clone(&self.evaluate));
        Handle::current().spawn(async move {
            let began = process.now();
            let run = move || {
                let _runtime = runtime.enter();
                evaluate(job)
            };
            let mut result = Lockstep::new(Arc::clone(&process), run).await;
            tokio::time::sleep(takes).await;
            if let Ok(evaluated) = &mut result {
                evaluated.reply.facts.duration = process.now().saturating_duration_since(began);
            }
            done(result);
        });
    }
}
