//! Draws an SVG heat map of replication lag in a simulated run.
//!
//! Every node announces its log to its peers. The cell in row `a` and column `b` shows how many
//! entries of `b`'s log `a` did not know yet, summed over the periodic samples of the run.

use std::fmt::Write;

use crate::sim::simulation::Run;

/// The maximum number of rows.
const MAX_ROWS: usize = 100;
/// Pixels for the labels, at the left and at the top.
const MARGIN: usize = 30;

pub(super) fn figure(run: &Run) -> String {
    let nodes = run.history.nodes.len();
    let rows = nodes.min(MAX_ROWS);
    let cell_pixels = (900 / rows.max(1)).clamp(8, 40);

    let max_lag = run.lag.values().max().copied().unwrap_or(0).max(1);
    let size = MARGIN + rows * cell_pixels + 2;
    let mut svg = String::new();
    // Writing to a string cannot fail.
    let _ = write!(svg, "<svg width='{size}' height='{size}' role=img aria-label='heat map'>");
    for row in 0..rows {
        let middle = MARGIN + row * cell_pixels + cell_pixels / 2;
        // Small cells leave room for only every tenth label.
        if rows <= 40 || row % 10 == 0 {
            let _ = write!(
                svg,
                "<text x='2' y='{}'>{row}</text><text x='{}' y='20'>{row}</text>",
                middle + 4,
                middle - 4
            );
        }
        for column in 0..rows {
            let (x, y) = (MARGIN + column * cell_pixels, MARGIN + row * cell_pixels);
            let lag = run.lag.get(&(row, column)).copied().unwrap_or(0);
            // In percent. Any lag gets at least 15, to be visible.
            let intensity = if lag == 0 { 0 } else { 15 + 85 * lag / max_lag };
            let fill = if row == column { "var(--line)" } else { "var(--bad)" };
            let opacity = if row == column { 100 } else { intensity };
            let _ = write!(
                svg,
                "<rect x='{x}' y='{y}' width='{0}' height='{0}' fill='{fill}' \
                 fill-opacity='{opacity}%' stroke='var(--line)' stroke-width='.5'>\
                 <title>node {row} missed {lag} of node {column}</title></rect>",
                cell_pixels - 1,
            );
        }
    }
    svg.push_str(
        "</svg><figcaption>Log entries of the column's node that the row's node did not know, \
         summed over all samples. Darkest: ",
    );
    let _ = write!(svg, "{}.", if run.lag.is_empty() { 0 } else { max_lag });
    if nodes > rows {
        let _ = write!(svg, " The first {rows} of {nodes} nodes.");
    }
    svg.push_str("</figcaption>");
    svg
}
