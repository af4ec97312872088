//! Shows a simulated run as one HTML page: the result of its checks, statistics, injected faults, a
//! diagram of messages between nodes, curves, and a heat map.
//!
//! A *run* is one simulation of a cluster of nodes, as set up by a `Scenario`. A *safety* check
//! must hold at all times, a *liveness* check at the end, after the faults are over. The commands
//! `evalmesh sim run` and `evalmesh sim replay` can write the page to a file.
//!
//! Invariant: the page loads no other files, and all text from the run is escaped.

#[cfg(feature = "node")]
pub(super) mod calls;
mod curves;
mod heat;
mod space_time;

use std::fmt::Write;

use super::check::{self, Phase};
use super::report::Report;
use super::scenario::Scenario;
use super::simulation::Run;
use super::timeline::format_time;
use crate::compact::SortCompact;

const STYLE: &str = include_str!("style.css");

/// The page for one run. Messages between nodes are drawn only if they were recorded: see
/// [`Simulation::draw`](super::Simulation::draw).
#[must_use]
pub fn page(scenario: &Scenario, run: &Run) -> String {
    let mut page = String::new();
    let report = &run.report;
    // Writing to a string cannot fail.
    let _ = write!(
        page,
        "<!doctype html><html lang=en><meta charset=utf-8>\
         <meta name=viewport content='width=device-width'>\
         <title>{name}, seed {seed}</title><style>{STYLE}</style><body>\
         <h1>{name}, seed {seed}</h1><p class=dim>{about}</p>{verdict}",
        name = escape(&report.scenario),
        seed = report.seed,
        about = escape(&scenario.about),
        verdict = verdict(report),
    );
    add_cards(&mut page, report);
    add_violations(&mut page, report);
    add_section(&mut page, "Space and time", &space_time::figure(run, ""));
    add_section(&mut page, "How far honest nodes are behind each other", &curves::convergence(run));
    add_section(&mut page, "Answers that needed no evaluation", &curves::hit_ratio(run));
    add_section(&mut page, "Lag between pairs of nodes", &heat::figure(run));
    add_faults(&mut page, run);
    let _ = write!(
        page,
        "<h2>Replay</h2><p><code>evalmesh sim replay {} --scenario {}</code></p>\
         <p class=dim>Trace digest <code>{}</code></p></body></html>",
        report.seed,
        escape(&report.scenario),
        report.trace_digest
    );
    page
}

/// The result of the run in one line.
fn verdict(report: &Report) -> String {
    let (class, text) = match (report.violations.is_empty(), report.is_unsafe()) {
        (true, _) => ("good", format!("All {} checks hold", check::ALL.len())),
        (false, true) => ("bad", "A safety check failed".to_owned()),
        (false, false) => ("bad", "A liveness check failed".to_owned()),
    };
    format!("<div class='verdict {class}'>{text}</div>")
}

/// Adds the statistics of the run, each in a box of its own. `Report` explains the figures.
fn add_cards(page: &mut String, report: &Report) {
    let outcomes = report.outcomes;
    let answered = outcomes.hits + outcomes.fetched + outcomes.computed;
    let format_as_ms = |micros: u64| format!("{}.{} ms", micros / 1000, micros % 1000 / 100);
    let cards = [
        ("nodes", report.nodes.to_string()),
        ("answers", answered.to_string()),
        ("from memory", outcomes.hits.to_string()),
        ("from a peer", outcomes.fetched.to_string()),
        ("evaluations", report.evaluations.to_string()),
        ("duplicate evaluations", report.duplicates.to_string()),
        ("errors", outcomes.errors.to_string()),
        ("abandoned or crashed", (outcomes.abandoned + outcomes.crashed).to_string()),
        ("median wait", format_as_ms(report.latency.p50)),
        ("99th percentile", format_as_ms(report.latency.p99)),
        ("frames (lost)", format!("{} ({})", report.frames, report.lost)),
        (
            "settled after faults",
            report.settled.map_or("never".to_owned(), |after| format!("{after} ms")),
        ),
    ];
    page.push_str("<div class=cards>");
    for (name, value) in cards {
        let _ = write!(page, "<div class=card><b>{value}</b><span>{name}</span></div>");
    }
    page.push_str("</div>");
}

/// Adds a table of the checks that failed.
fn add_violations(page: &mut String, report: &Report) {
    if report.violations.is_empty() {
        return;
    }
    page.push_str("<h2>Failed checks</h2><table><tr><th>check<th>phase<th>what</tr>");
    for violation in &report.violations {
        let phase = if violation.phase == Phase::Safety { "safety" } else { "liveness" };
        let _ = write!(
            page,
            "<tr><td>{}<td>{phase}<td>{}</tr>",
            escape(violation.check),
            escape(&violation.what)
        );
    }
    page.push_str("</table>");
}

/// Adds a figure under a heading. Both are HTML, and are not escaped here.
fn add_section(page: &mut String, title: &str, figure: &str) {
    let _ = write!(page, "<h2>{title}</h2><figure>{figure}</figure>");
}

/// Adds a table of the faults, except those skipped with `--skip`. An *episode* is one fault, which
/// lasts from the time `from` to the time `to`.
fn add_faults(page: &mut String, run: &Run) {
    page.push_str("<h2>Faults</h2><table><tr><th>#<th>kind<th>nodes<th>from<th>to</tr>");
    let mut episodes: Vec<_> =
        run.episodes.iter().filter(|episode| episode.was_injected()).collect();
    episodes.sort_compact_by_key(|episode| (episode.from, episode.number));
    for episode in episodes {
        let nodes: Vec<_> = episode.nodes.iter().map(ToString::to_string).collect();
        let (from, to) = (format_time(episode.from), format_time(episode.to));
        let _ = write!(
            page,
            "<tr><td>{}<td>{:?}<td>{}<td>{from}<td>{to}</tr>",
            episode.number,
            episode.kind,
            nodes.join(", ")
        );
    }
    page.push_str("</table>");
}

/// Escapes text for HTML.
fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '&' => escaped.push_str("&amp;"),
            '<' => escaped.push_str("&lt;"),
            '>' => escaped.push_str("&gt;"),
            '"' => escaped.push_str("&quot;"),
            '\'' => escaped.push_str("&#39;"),
            c => escaped.push(c),
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::check::Violation;
    use crate::sim::simulation::Simulation;

    #[test]
    fn a_page_shows_every_part_and_escapes_what_it_is_given() {
        let scenario =
            Scenario { name: "<b>".to_owned(), about: "a & b".to_owned(), ..Scenario::stormy(3) };
        let mut run = Simulation::new(scenario.clone()).draw().run().expect("valid");
        let what = "<script>alert('x')</script>".to_owned();
        run.report.violations.push(Violation { check: "c", phase: Phase::Safety, what });
        let page = page(&scenario, &run);
        for part in [
            "Space and time",
            "behind each other",
            "needed no evaluation",
            "Lag between",
            "Faults",
            "safety check failed",
        ] {
            assert!(page.contains(part), "{part}");
        }
        assert!(
            page.contains("&lt;b&gt;, seed 3")
                && page.contains("a &amp; b")
                && !page.contains("<script")
        );
        assert!(page.matches("<line").count() > 100, "frames are drawn");
        let announcement = "stroke='var(--purple)' stroke-width='.7'><title>announce ";
        assert!(page.contains(announcement), "announcements have the colour of the legend");
        assert_eq!(page.matches("<svg").count(), 4);
        assert_eq!(page.matches("<svg").count(), page.matches("</svg>").count());
        assert!(
            !page.contains("http://") && !page.contains("https://") && !page.contains("src="),
            "self-contained"
        );
        assert!(!page.contains("NaN") && !page.contains("inf"));
    }
}
