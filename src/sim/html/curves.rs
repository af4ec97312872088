//! Draws two SVG line charts for the report of a simulated run: how many entries of each other's
//! logs the nodes do not know yet, and the cache hit ratio.
//!
//! Each node keeps a log of its results, which its neighbours follow. The charts plot `Sample`s:
//! statistics over all nodes, taken periodically. Their `answered` and `hits` are running totals.
//! Colours are CSS variables from `style.css`.

use std::fmt::Write;

use crate::sim::simulation::Run;
use crate::sim::timeline::{Sample, millis};

// All lengths are in units of the SVG `viewBox`. The curves are between the margins.
const WIDTH: f64 = 1100.0;
const HEIGHT: f64 = 180.0;
const LEFT_MARGIN: f64 = 46.0;
/// The last label of the time axis needs this space.
const RIGHT_MARGIN: f64 = 36.0;
const TOP_MARGIN: f64 = 10.0;
const BOTTOM_MARGIN: f64 = 20.0;

struct Curve {
    colour: &'static str,
    name: &'static str,
    /// Times in milliseconds, with the value at each.
    points: Vec<(u64, f64)>,
}

/// A count as floating point. The counts of a run are small enough for that.
#[expect(clippy::cast_precision_loss, reason = "a picture needs no more than 52 bits")]
fn float(count: u64) -> f64 {
    count as f64
}

/// The chart of how far nodes lag behind their neighbours' logs.
pub(super) fn convergence(run: &Run) -> String {
    let points = |value: fn(&Sample) -> u64| {
        run.samples.iter().map(|sample| (sample.at, float(value(sample)))).collect()
    };
    let curves = [
        Curve {
            colour: "var(--blue)",
            name: "log positions not known",
            points: points(|sample| sample.behind),
        },
        Curve {
            colour: "var(--orange)",
            name: "pairs of nodes in which one is behind",
            points: points(|sample| sample.pairs_behind),
        },
    ];
    draw(run, &curves, "")
}

/// The chart of the share of answers that came from memory or from a peer: between two samples, and
/// since the start.
pub(super) fn hit_ratio(run: &Run) -> String {
    let between = |pair: &[Sample]| {
        let answered = pair[1].answered - pair[0].answered;
        (answered > 0)
            .then(|| (pair[1].at, float(pair[1].hits - pair[0].hits) * 100.0 / float(answered)))
    };
    let so_far = |sample: &Sample| {
        (sample.answered > 0)
            .then(|| (sample.at, float(sample.hits) * 100.0 / float(sample.answered)))
    };
    let curves = [
        Curve {
            colour: "var(--good)",
            name: "in each half second",
            points: run.samples.windows(2).filter_map(between).collect(),
        },
        Curve {
            colour: "var(--blue)",
            name: "so far",
            points: run.samples.iter().filter_map(so_far).collect(),
        },
    ];
    draw(run, &curves, " %")
}

/// Draws curves in one picture. `unit` follows the labels of the vertical axis.
fn draw(run: &Run, curves: &[Curve], unit: &str) -> String {
    let end_ms = float(millis(run.history.end).max(1));
    let max_value = curves
        .iter()
        .flat_map(|curve| &curve.points)
        .map(|(_, value)| *value)
        .fold(1.0_f64, f64::max);
    let x = |ms: u64| LEFT_MARGIN + float(ms) / end_ms * (WIDTH - LEFT_MARGIN - RIGHT_MARGIN);
    let y =
        |value: f64| TOP_MARGIN + (1.0 - value / max_value) * (HEIGHT - BOTTOM_MARGIN - TOP_MARGIN);
    let mut svg = String::new();
    // Writing to a string cannot fail.
    let _ = write!(
        svg,
        "<svg width='100%' viewBox='0 0 {WIDTH} {HEIGHT}' role=img aria-label='curves over time'>"
    );
    // Three horizontal grid lines with their labels.
    for share in [0.0, 0.5, 1.0] {
        let at = y(max_value * share);
        let _ = write!(
            svg,
            "<line x1='{LEFT_MARGIN}' y1='{at:.1}' x2='{WIDTH}' y2='{at:.1}' stroke='var(--line)'/>"
        );
        let _ =
            write!(svg, "<text x='0' y='{:.1}'>{:.0}{unit}</text>", at + 4.0, max_value * share);
    }
    // The labels of the time axis.
    let seconds = millis(run.history.end) / 1000;
    for second in (0..=seconds).step_by(usize::try_from((seconds / 10).max(1)).unwrap_or(1)) {
        let _ = write!(svg, "<text x='{:.1}' y='{HEIGHT}'>{second} s</text>", x(second * 1000));
    }
    // A dashed line marks the end of all faults.
    if let Some(healed_at) = run.history.healed_at {
        let at = x(millis(healed_at));
        let _ = write!(
            svg,
            "<line x1='{at:.1}' y1='0' x2='{at:.1}' y2='{:.0}' stroke='var(--good)' \
             stroke-dasharray='6 3'/>",
            HEIGHT - BOTTOM_MARGIN
        );
    }
    for curve in curves {
        let points: Vec<_> = curve
            .points
            .iter()
            .map(|(ms, value)| format!("{:.1},{:.1}", x(*ms), y(*value)))
            .collect();
        let _ = write!(
            svg,
            "<polyline fill='none' stroke='{}' stroke-width='1.6' points='{}'/>",
            curve.colour,
            points.join(" ")
        );
    }
    svg.push_str("</svg><figcaption class=key>");
    for curve in curves {
        let _ = write!(svg, "<i style='background:{}'></i>{}", curve.colour, curve.name);
    }
    svg.push_str("</figcaption>");
    svg
}
