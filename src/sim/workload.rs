//! The workload of a simulated run, planned before it starts: which node is asked what, and when.
//!
//! A *question* is a request to evaluate a program. An *ask* is one caller putting a question to a
//! node, so a question can have many asks. Each aspect of the plan draws from its own random
//! stream, so that changing one setting leaves the rest of the plan as it was.
//!
//! A `Scenario` has the settings. Its `faulty` is the length of the period in which faults happen
//! and callers ask. Its chances, which go to `Rng::happens`, are per thousand.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::NodeIndex;
use super::compute::{MAX_STEPS, device_class};
use super::rng::{Purpose, Rng};
use super::scenario::{Pattern, Scenario};
use super::span::Span;
use crate::compact::SortCompact;
use crate::error::RequestError;
use crate::id::ContentId;
use crate::record::Resolved;
use crate::request::{AnswerFrom, Class, Program, Request};

/// How long after the end of all faults each node is asked whether it answers again.
const PROBE_DELAY: Duration = Duration::from_secs(1);
/// The maximum number of files that a question is about.
const MAX_FILES: usize = 3;
/// A caller with a timeout, or one that gives up early, waits for less than this, in milliseconds.
const MAX_SHORT_WAIT_MS: u64 = 40;

/// A question with its id. Several callers may ask it.
#[derive(Debug, Clone)]
pub(super) struct Question {
    pub(super) id: ContentId,
    /// The request, in the form in which a node evaluates it.
    pub(super) resolved: Arc<Resolved>,
}

/// An ask in a hand-written workload. Its timeout and the allowed sources of the answer are options
/// of the request.
#[derive(Debug, Clone)]
pub struct Ask {
    /// When, from the start of the run.
    pub at: Duration,
    /// The node that is asked.
    pub node: NodeIndex,
    /// The question.
    pub request: Request,
}

/// One caller of the plan: when it asks which node which question, and with which options.
#[derive(Debug, Clone)]
pub(super) struct PlannedAsk {
    pub(super) at: Duration,
    pub(super) node: NodeIndex,
    /// An index in [`Workload::questions`]. Unused if there are `reads`.
    pub(super) question: usize,
    /// The indices of the node's files that the question is about. Files can be edited, so such a
    /// question is built only when it is asked.
    pub(super) reads: Vec<usize>,
    /// Whether the caller accepts a recorded answer, a newly computed one, or both.
    pub(super) answer_from: AnswerFrom,
    pub(super) timeout: Option<Duration>,
    /// The number of evaluation steps (fuel) that the caller allows.
    pub(super) steps: Option<u64>,
    /// The caller stops waiting after this time.
    pub(super) abandon_after: Option<Duration>,
    /// Whether this only checks that the node answers again after all faults.
    pub(super) probe: bool,
}

/// At the time `at`, `node` retracts (declares invalid) its answer to the question with this index,
/// if it has one.
#[derive(Debug, Clone, Copy)]
pub(super) struct PlannedRetraction {
    pub(super) at: Duration,
    pub(super) node: NodeIndex,
    pub(super) question: usize,
}

/// All questions of a run, and who asks them when.
#[derive(Debug, Clone, Default)]
pub(super) struct Workload {
    /// Each question once.
    pub(super) questions: Vec<Question>,
    pub(super) asks: Vec<PlannedAsk>,
}

/// For the pattern `turns`: how long each node has for its questions.
pub(super) const TURN_DURATION: Duration = Duration::from_secs(12);

impl Workload {
    /// The plan of a scenario.
    pub(super) fn from_scenario(scenario: &Scenario) -> Self {
        let mut plan = Self::default();
        let mut rng = Rng::stream(scenario.seed, Purpose::Workload, 0);
        let questions: Vec<_> = (0..scenario.questions.count)
            .map(|number| plan.add_random(scenario, number as u64))
            .collect();
        let any_time = Span { from: Duration::ZERO, to: scenario.faulty };
        let (workload, askers) = (&scenario.workload, scenario.askers());
        match workload.pattern {
            // One node after the other asks all questions.
            Pattern::Turns => {
                for (turn, node) in askers.into_iter().enumerate() {
                    let at = TURN_DURATION * u32::try_from(turn + 1).unwrap_or(u32::MAX);
                    plan.asks.extend(
                        questions.iter().map(|question| PlannedAsk::new(at, node, *question)),
                    );
                }
            }
            Pattern::Random => {
                for _ in 0..workload.asks {
                    let (at, node) = (rng.within(&any_time), askers[rng.index(askers.len())]);
                    plan.asks.push(PlannedAsk::new(
                        at,
                        node,
                        questions[rng.index(questions.len())],
                    ));
                }
            }
            // In each wave, all nodes ask the same questions at once.
            Pattern::Herd => {
                for _ in 0..workload.asks {
                    let at = rng.within(&any_time);
                    for _ in 0..workload.together {
                        let question = questions[rng.index(questions.len())];
                        let asks = askers.iter().map(|node| PlannedAsk::new(at, *node, question));
                        plan.asks.extend(asks);
                    }
                }
            }
            Pattern::Steady => plan.add_steady_asks(scenario, &mut rng),
        }
        let mut options_rng = Rng::stream(scenario.seed, Purpose::Callers, 0);
        plan.asks
            .iter_mut()
            .for_each(|ask| ask.randomize_options(&mut options_rng, workload.special));
        let mut limits_rng = Rng::stream(scenario.seed, Purpose::Limits, 0);
        for ask in &mut plan.asks {
            ask.steps = limits_rng.happens(workload.frugal).then(|| limits_rng.below(MAX_STEPS));
        }
        let mut files_rng = Rng::stream(scenario.seed, Purpose::Workspaces, 0);
        for ask in &mut plan.asks {
            if !files_rng.happens(scenario.workspaces.asks) {
                continue;
            }
            let mut files: Vec<_> = (0..scenario.workspaces.files).collect();
            files_rng.shuffle(&mut files);
            files.truncate(1 + files_rng.index(MAX_FILES));
            files.sort_compact();
            ask.reads = files;
        }
        plan
    }

    /// Each node asks at a fixed rate: something new, or an earlier question of any node.
    fn add_steady_asks(&mut self, scenario: &Scenario, rng: &mut Rng) {
        let every = scenario.workload.every;
        // The questions that are already in the plan are used only by the other patterns.
        let first = self.questions.len();
        let mut round_start = Duration::ZERO;
        while round_start < scenario.faulty {
            for node in scenario.askers() {
                let at = round_start
                    + rng.within(&Span {
                        from: Duration::ZERO,
                        to: every.min(scenario.faulty.saturating_sub(round_start)),
                    });
                let asked_before = self.questions.len() - first;
                let question = if asked_before > 0 && rng.happens(scenario.workload.repeats) {
                    first + rng.index(asked_before)
                } else {
                    self.add_random(scenario, self.questions.len() as u64)
                };
                self.asks.push(PlannedAsk::new(at, node, question));
            }
            round_start += every;
        }
    }

    /// Adds a question and returns its index. The seed and `number` determine its kind.
    fn add_random(&mut self, scenario: &Scenario, number: u64) -> usize {
        // Stream 0 is taken by `from_scenario`.
        let mut rng = Rng::stream(scenario.seed, Purpose::Workload, number + 1);
        let [observed, volatile] = [scenario.questions.observed, scenario.questions.volatile]
            .map(|per_mille| rng.happens(per_mille));
        // Volatile answers are never recorded, observed ones differ with each evaluation, and
        // portable ones are the same everywhere.
        let class = match (observed, volatile) {
            (_, true) => Class::Volatile,
            (true, false) => Class::Observed,
            (false, false) => Class::Portable,
        };
        let request = if rng.happens(scenario.devices.questions) {
            let program = Program::gpu(format!("simulated {number}"));
            Request::new(program).class(Class::Device(device_class()))
        } else {
            Request::new(Program::wasm(&b"simulated"[..])).arg(number.to_string()).class(class)
        };
        self.add(request).expect("a short argument is well-formed")
    }

    fn add(&mut self, request: Request) -> Result<usize, RequestError> {
        let id = request.id()?;
        self.questions
            .push(Question { id, resolved: Arc::new(Resolved { request, upstream: Vec::new() }) });
        Ok(self.questions.len() - 1)
    }

    /// The plan that asks only these questions, instead of those of a scenario.
    pub(super) fn from_asks(asks: Vec<Ask>) -> Result<Self, RequestError> {
        let mut plan = Self::default();
        let mut index_by_id = BTreeMap::new();
        for Ask { at, node, request } in asks {
            let options = request.options.clone();
            let id = request.id()?;
            let question = match index_by_id.get(&id) {
                Some(question) => *question,
                None => plan.add(request)?,
            };
            index_by_id.insert(id, question);
            let (answer_from, timeout, steps) =
                (options.answer_from, options.timeout, options.steps);
            let default = PlannedAsk::new(at, node, question);
            plan.asks.push(PlannedAsk { answer_from, timeout, steps, ..default });
        }
        Ok(plan)
    }

    /// Plans retractions. Each follows a random ask, by up to a quarter of the period of faults.
    pub(super) fn plan_retractions(&self, scenario: &Scenario) -> Vec<PlannedRetraction> {
        let mut rng = Rng::stream(scenario.seed, Purpose::Callers, 1);
        let fault_period = Span { from: Duration::ZERO, to: scenario.faulty };
        let asks: Vec<_> = self.asks.iter().filter(|ask| !ask.probe).collect();
        let retraction = |_| {
            let delay = rng.within(&fault_period) / 4;
            let ask = rng.pick(&asks)?;
            let at = (ask.at + delay).min(scenario.faulty);
            Some(PlannedRetraction { at, node: ask.node, question: ask.question })
        };
        (0..scenario.workload.retractions).filter_map(retraction).collect()
    }

    /// Adds questions that check that the nodes answer after all faults have ended at `heal_at`:
    /// each of `nodes` is asked a new question and one from the workload.
    pub(super) fn add_probes(&mut self, heal_at: Duration, nodes: &[NodeIndex]) {
        let old = self
            .questions
            .iter()
            .position(|question| question.resolved.request.class == Class::Portable);
        for &node in nodes {
            let request = Request::new(Program::wasm(&b"probe"[..])).arg(node.to_string());
            let fresh = self.add(request).expect("a short argument is well-formed");
            for question in [Some(fresh), old].into_iter().flatten() {
                let probe = PlannedAsk {
                    probe: true,
                    ..PlannedAsk::new(heal_at + PROBE_DELAY, node, question)
                };
                self.asks.push(probe);
            }
        }
    }
}

impl PlannedAsk {
    fn new(at: Duration, node: NodeIndex, question: usize) -> Self {
        Self {
            at,
            node,
            question,
            reads: Vec::new(),
            answer_from: AnswerFrom::Anywhere,
            timeout: None,
            steps: None,
            abandon_after: None,
            probe: false,
        }
    }

    /// Sets each of four options with a chance of `per_mille`: accept only a recorded answer,
    /// demand a fresh evaluation, time out, and give up early.
    fn randomize_options(&mut self, rng: &mut Rng, per_mille: u32) {
        let [held_only, computed_only, has_timeout, abandons] =
            [(); 4].map(|()| rng.happens(per_mille));
        let wait = |rng: &mut Rng| Duration::from_millis(rng.below(MAX_SHORT_WAIT_MS));
        let (timeout, abandon_after) = (wait(rng), wait(rng));
        self.answer_from = match (held_only, computed_only) {
            (true, _) => AnswerFrom::HeldOnly,
            (_, true) => AnswerFrom::ComputedOnly,
            _ => AnswerFrom::Anywhere,
        };
        self.timeout = has_timeout.then_some(timeout);
        self.abandon_after = abandons.then_some(abandon_after);
    }
}
