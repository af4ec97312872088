//! Draws the space-time diagram of a simulated run as SVG. Time goes to the right, and each node
//! has a row. Frames (network messages) are lines from sender to receiver, and faults are bars. A
//! dot is a *question*: a simulated caller asks a node for the result of a program.
//!
//! The parent module embeds the diagram in its HTML report. Colours are CSS variables from
//! `style.css`. The `.0` of a simulated time is the `Duration` since the start of the run.

use std::fmt::Write;
use std::time::Duration;

use super::escape;

use crate::sim::faults::FaultKind;
use crate::sim::history::{Outcome, Source};
use crate::sim::simulation::Run;
use crate::sim::timeline::SentFrame;

/// The scale of the time axis, in simulated time.
const PIXELS_PER_SECOND: f64 = 110.0;
/// Pixels between two rows.
const ROW_HEIGHT: f64 = 34.0;
const LEFT_MARGIN: f64 = 46.0;
/// The last label of the time axis needs this space.
const RIGHT_MARGIN: f64 = 36.0;
const TOP_MARGIN: f64 = 20.0;
/// Nodes beyond this many are not drawn.
pub(super) const MAX_ROWS: usize = 60;

/// Groups of messages: name, colour, and the values of [`SentFrame::kind`] in the group. All other
/// messages are orange.
const MESSAGE_GROUPS: [(&str, &str, &[&str]); 4] = [
    ("asks", "var(--blue)", &["ask", "get-chunk", "cancel"]),
    ("answers", "var(--good)", &["held", "not-held", "chunk", "leaves", "leaf"]),
    ("announcements", "var(--purple)", &["announce", "pull"]),
    ("handshakes", "var(--dim)", &["hello"]),
];

/// The horizontal position of a time.
pub(super) fn x(time: Duration) -> f64 {
    LEFT_MARGIN + time.as_secs_f64() * PIXELS_PER_SECOND
}

/// The vertical position of the row of a node.
pub(super) fn y(node: usize) -> f64 {
    TOP_MARGIN + ROW_HEIGHT * (f64::from(u32::try_from(node).unwrap_or(u32::MAX)) + 0.5)
}

/// Returns the `<svg>` element, followed by a `<figcaption>` with its legend. `overlay` is SVG
/// that is drawn on top.
pub(super) fn figure(run: &Run, overlay: &str) -> String {
    let rows = run.history.nodes.len().min(MAX_ROWS);
    let end = run.history.end.0;
    let (width, bottom) = (x(end) + RIGHT_MARGIN, y(rows));
    let mut svg = String::new();
    let _ = write!(
        svg,
        "<svg width='{width:.0}' height='{:.0}' role=img aria-label='space-time diagram'>",
        bottom + 10.0
    );
    for second in 0..=end.as_secs() {
        let at = x(Duration::from_secs(second));
        let _ = write!(
            svg,
            "<line x1='{at:.0}' y1='{TOP_MARGIN}' x2='{at:.0}' y2='{bottom:.0}' \
             stroke='var(--line)' stroke-width='.5'/>"
        );
        let _ = write!(svg, "<text x='{at:.0}' y='12'>{second} s</text>");
    }
    for (node, history) in run.history.nodes.iter().enumerate().take(rows) {
        let row = y(node);
        let liar = if history.honest { "" } else { " liar" };
        let _ = write!(svg, "<text x='2' y='{:.0}'>{node}{liar}</text>", row + 4.0);
        let _ = write!(
            svg,
            "<line x1='{LEFT_MARGIN}' y1='{row:.0}' x2='{width:.0}' y2='{row:.0}' \
             stroke='var(--line)'/>"
        );
    }
    draw_faults(&mut svg, run, rows);
    run.sent_frames
        .iter()
        .filter(|frame| frame.between.0 < rows && frame.between.1 < rows)
        .for_each(|frame| draw_frame(&mut svg, frame));
    draw_questions(&mut svg, run, rows);
    svg.push_str(overlay);
    if let Some(healed_at) = run.history.healed_at {
        let at = x(healed_at.0);
        let _ = write!(
            svg,
            "<line x1='{at:.0}' y1='{TOP_MARGIN}' x2='{at:.0}' y2='{bottom:.0}' \
             stroke='var(--good)' stroke-dasharray='6 3'/>"
        );
        let _ = write!(
            svg,
            "<text x='{:.0}' y='{:.0}'>nothing fails from here on</text>",
            at + 4.0,
            bottom + 6.0
        );
    }
    svg.push_str("</svg><figcaption class=key>");
    for (name, colour, _) in MESSAGE_GROUPS {
        let _ = write!(svg, "<i style='background:{colour}'></i>{name}");
    }
    svg.push_str(
        "<i style='background:var(--bad)'></i>lost &nbsp; bars: faults &nbsp; dots: callers \
         (filled: answered, hollow: not). Heartbeats are left out.",
    );
    if run.history.nodes.len() > rows {
        let _ = write!(svg, " The first {rows} of {} nodes.", run.history.nodes.len());
    }
    svg.push_str("</figcaption>");
    svg
}

/// Draws a frame as a line from the sender's row to the receiver's.
fn draw_frame(svg: &mut String, frame: &SentFrame) {
    let (from, to) = frame.between;
    let sent = x(frame.sent.0);
    let label = frame.kind;
    let Some(arrives) = frame.arrives else {
        // A lost frame is drawn as a short line towards its receiver.
        let end = y(from) + (y(to) - y(from)).clamp(-ROW_HEIGHT, ROW_HEIGHT) * 0.4;
        let _ = write!(
            svg,
            "<line x1='{sent:.1}' y1='{:.0}' x2='{sent:.1}' y2='{end:.0}' stroke='var(--bad)' \
             stroke-dasharray='2 2'>\
             <title>{label} {from} to {to}, lost</title></line>",
            y(from),
        );
        return;
    };
    let colour = MESSAGE_GROUPS
        .iter()
        .find(|(.., kinds)| kinds.contains(&label))
        .map_or("var(--orange)", |(_, colour, _)| colour);
    let _ = write!(
        svg,
        "<line x1='{sent:.1}' y1='{:.0}' x2='{:.1}' y2='{:.0}' stroke='{colour}' \
         stroke-width='.7'><title>{label} {from} to {to}</title></line>",
        y(from),
        x(arrives.0),
        y(to),
    );
}

/// Draws each episode (one fault, from its start to its end) as a bar on the rows of its nodes.
/// Episodes that were planned but skipped in this run are left out.
fn draw_faults(svg: &mut String, run: &Run, rows: usize) {
    for episode in run.episodes.iter().filter(|episode| episode.was_injected()) {
        let colour = match episode.kind {
            FaultKind::Crash | FaultKind::Rollback => "var(--bad)",
            // `Jump` moves a wall clock, and `Edit` changes files.
            FaultKind::Pause | FaultKind::Jump | FaultKind::Edit => "var(--orange)",
            // Disk faults.
            FaultKind::Full | FaultKind::Error | FaultKind::Slow | FaultKind::Rot => "var(--teal)",
            // Network faults.
            _ => "var(--purple)",
        };
        let (from, to) = (x(episode.from), x(episode.to));
        for node in episode.nodes.iter().filter(|node| **node < rows) {
            let _ = write!(
                svg,
                "<rect x='{from:.1}' y='{:.0}' width='{:.1}' height='12' rx='2' fill='{colour}' \
                 opacity='.35'><title>{}</title></rect>",
                y(*node) - 6.0,
                (to - from).max(3.0),
                escape(&episode.describe()),
            );
        }
    }
}

/// Draws a dot where and when each question was asked, coloured by its outcome.
fn draw_questions(svg: &mut String, run: &Run, rows: usize) {
    for ask in run.history.asks.iter().filter(|ask| ask.node < rows) {
        // There is more than one outcome only if the node has a bug.
        let outcome = ask.outcomes.first().map(|(_, outcome)| outcome);
        let (fill, label) = match outcome {
            Some(Outcome::Answered { source: Source::Memory, .. }) => {
                ("var(--teal)", "answered from memory")
            }
            Some(Outcome::Answered { source: Source::Peer(_), .. }) => {
                ("var(--good)", "answered by a peer")
            }
            Some(Outcome::Answered { source: Source::Computed, .. }) => {
                ("var(--orange)", "computed")
            }
            Some(Outcome::Error(_)) => ("none", "ended in an error"),
            Some(Outcome::Abandoned | Outcome::Crashed) => {
                ("none", "abandoned, or its node crashed")
            }
            None => ("var(--bad)", "never ended"),
        };

        let _ = write!(
            svg,
            "<circle cx='{:.1}' cy='{:.0}' r='3' fill='{fill}' stroke='var(--ink)' \
             stroke-width='.6'><title>{} {label}</title></circle>",
            x(ask.at.0),
            y(ask.node),
            ask.id.short(),
        );
    }
}
