//! A drawn `refresh` or `forget` between two rounds, and which runs it makes unusable.

use std::ops::Range;
use std::time::Duration;

use evalmesh::Host;
use evalmesh::sim::{Fleet, Rng};

use super::graph::{self, FILE, Log, Made, Spec, now};
use super::judge::Outage;
use super::{NODES, wait_for_runs};

const ADMINISTRATOR: usize = 0;
const PROMPT: u64 = 0;

#[derive(Debug)]
pub(super) struct Retraction {
    tool: usize,
    version: u32,
    reach: Reach,
    /// The numbers of the runs that it has made itself.
    runs: Range<usize>,
    /// Whether each tool had a variant, so that outer tools had answers of their own.
    is_ambiguous: bool,
}

#[derive(Debug)]
enum Reach {
    /// The refresh has failed.
    Nothing,
    /// The answers for this content of the file, if the tools read it.
    Inputs(Option<String>),
    /// Those for the file as this node has it, as far as it has a say. If another node was away,
    /// it may not have known what they read.
    Current { node: usize, file: String, is_certain: bool },
}

impl Retraction {
    /// Makes one, perhaps while another node is away, and waits until all know of it.
    pub(super) async fn draw(
        fleet: &Fleet,
        graph: &[Spec],
        log: &Log,
        outages: &mut Vec<Outage>,
        rng: &mut Rng,
    ) -> Self {
        let paid: Vec<_> = (0..graph.len()).filter(|tool| graph[*tool].is_paid).collect();
        let (tool, node) = (paid[rng.index(paid.len())], rng.index(NODES));
        let (forgets, is_ambiguous) = (rng.happens(400), rng.happens(300));
        let away = rng.happens(300).then_some((node + 1) % NODES);
        if let Some(away) = away {
            fleet.partition(&[away], &[node, (node + 2) % NODES]);
        }
        let (from, first_run) = (now(), log.runs().len());
        let (specs, shared_log) = (graph.to_vec(), log.clone());
        let file = std::fs::read_to_string(fleet.workspace(node).join(FILE)).expect("a file");
        let agent = fleet.spawn(node, move |host: Host| {
            let current = Reach::Current { node, file: file.clone(), is_certain: away.is_none() };
            let tools = graph::define(&host, node, &specs, &shared_log);
            async move {
                let _variants: Option<Vec<_>> =
                    is_ambiguous.then(|| tools.iter().map(|tool| tool.sample(1)).collect());
                if forgets {
                    tools[tool].forget(&PROMPT).await.expect("a node");
                    return current;
                }
                match tools[tool].refresh(&PROMPT).await {
                    Ok(new) if new.id.is_some() => Reach::Inputs(new.value.any_file().cloned()),
                    Ok(_) => current,
                    Err(_) => Reach::Nothing,
                }
            }
        });
        let reach = agent.join().await;
        wait_for_runs(fleet, log, outages).await;
        if let Some(node) = away {
            fleet.heal();
            outages.push(Outage { node, from, to: now(), is_crash: false });
            fleet.sleep(Duration::from_secs(10)).await;
        }
        let runs = first_run..log.runs().len();
        Self { tool, version: graph[tool].version, reach, runs, is_ambiguous }
    }

    /// Whether `caller` must not get this result of `producer` any more.
    pub(super) fn forbids(&self, made: &Made, producer: usize, caller: usize) -> bool {
        let has_say = match self.reach {
            Reach::Current { node, is_certain, .. } => {
                is_certain && [ADMINISTRATOR, producer, caller].contains(&node)
            }
            Reach::Nothing | Reach::Inputs(_) => true,
        };
        has_say && self.covers(made)
    }

    /// Whether it explains why `second` has repeated `first`.
    pub(super) fn excuses(&self, first: &Made, second: &Made) -> bool {
        let is_own = |made: &Made| made.run.is_some_and(|run| self.runs.contains(&run));
        let is_forced = is_own(second) && second.tool == self.tool;
        let has_own_key =
            self.is_ambiguous && !first.inner.is_empty() && (is_own(first) || is_own(second));
        let is_retracted = match self.reach {
            // Not knowing the call's inputs, it may have retracted the answers for all.
            Reach::Current { is_certain: false, .. } => self.is_of_earlier_run(first),
            _ => self.covers(first),
        };
        is_forced || has_own_key || (is_retracted && second.run >= Some(self.runs.start))
    }

    fn covers(&self, made: &Made) -> bool {
        let is_reached = match &self.reach {
            Reach::Nothing => false,
            Reach::Inputs(file) => made.any_file() == file.as_ref(),
            Reach::Current { file, .. } => made.any_file().is_none_or(|it| it == file),
        };
        is_reached && self.is_of_earlier_run(made)
    }

    fn is_of_earlier_run(&self, made: &Made) -> bool {
        (made.tool, made.version, made.prompt) == (self.tool, self.version, PROMPT)
            && made.run.is_some_and(|run| run < self.runs.start)
    }
}
