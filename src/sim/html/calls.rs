//! The page of a failed test of agents: the space-time diagram with their calls in it.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::time::Duration;

use super::space_time::{self, MAX_ROWS, x, y};
use super::{STYLE, add_faults, add_section, escape};
use crate::id::Digest;
use crate::sim::faults::Episode;
use crate::sim::history::History;
use crate::sim::network::Traffic;
use crate::sim::timeline::SentFrame;
use crate::sim::{NodeIndex, Report, Run, Scenario};

/// A call that an agent made, or a run of a tool or program.
pub(in crate::sim) struct CallBar {
    pub(in crate::sim) node: NodeIndex,
    pub(in crate::sim) from: Duration,
    pub(in crate::sim) to: Duration,
    pub(in crate::sim) is_evaluation: bool,
    pub(in crate::sim) text: String,
}

pub(in crate::sim) fn page(
    scenario: &Scenario,
    failure: &str,
    history: History,
    episodes: Vec<Episode>,
    sent_frames: Vec<SentFrame>,
    calls: &[CallBar],
) -> String {
    let no_events = (Digest::of(b""), 0);
    let report = Report::new(scenario, no_events, &history, &[], Traffic::default(), Vec::new());
    let (samples, lag) = (Vec::new(), BTreeMap::new());
    let run = Run { report, history, episodes, samples, lag, sent_frames };
    let (mut bars, mut list) = (String::new(), String::new());
    for call in calls {
        let text = escape(&call.text);
        let _ = writeln!(list, "{text}");
        if call.node < MAX_ROWS {
            let (offset, colour) =
                if call.is_evaluation { (7.0, "orange") } else { (-11.0, "blue") };
            let _ = write!(
                bars,
                "<rect x='{:.1}' y='{:.0}' width='{:.1}' height='4' fill='var(--{colour})' \
                 opacity='.6'><title>{text}</title></rect>",
                x(call.from),
                y(call.node) + offset,
                (x(call.to) - x(call.from)).max(2.0),
            );
        }
    }
    let mut page = format!(
        "<!doctype html><html lang=en><meta charset=utf-8><title>Seed {seed}</title>\
         <style>{STYLE}</style><body><h1>Seed {seed}</h1>\
         <pre style='white-space:pre-wrap'>{}</pre>",
        escape(failure),
        seed = scenario.seed,
    );
    add_section(&mut page, "Space and time", &space_time::figure(&run, &bars));
    page.push_str("<p class=dim>Above each row: calls. Below it: runs of tools and programs.</p>");
    add_faults(&mut page, &run);
    let _ = write!(page, "<h2>Calls</h2><pre>{list}</pre></body></html>");
    page
}
