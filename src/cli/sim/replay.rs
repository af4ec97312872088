//! `evalmesh sim replay`: runs one seed again and shows what happens.

use std::fmt;
use std::io::{self, Write};
use std::path::PathBuf;
use std::time::Duration;

use super::{
    Format, exit_code, load_scenario, new_simulation, parse_mutation, text, to_json, write_file,
};
use crate::cli::{Failure, print_text};
use crate::fabric::Time;
use crate::sim::{Mutation, NodeIndex, format_time, html};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The seed.
    seed: u64,
    /// The scenario: a name (see `sim list`) or a `.toml` file.
    #[arg(long, default_value = "storm")]
    scenario: String,
    /// Stop at this simulated time, for example `4.5s`.
    #[arg(long, value_name = "TIME", value_parser = crate::sim::span::parse)]
    until: Option<Duration>,
    /// Print events: `all`, or `node=7` for those of one node.
    #[arg(long, value_name = "all|node=N", value_parser = parse_trace)]
    trace: Option<Trace>,
    /// Leave out the faults with these numbers, for example `2,5`.
    #[arg(long, value_delimiter = ',', value_name = "N,..")]
    skip: Vec<usize>,
    /// Plant a deliberate bug (see `sim list`).
    #[arg(long, value_name = "BUG", value_parser = parse_mutation)]
    plant: Option<Mutation>,
    /// Write an HTML report with charts to this file.
    #[arg(long, value_name = "FILE.html")]
    html: Option<PathBuf>,
    /// Output format.
    #[arg(long, value_enum, default_value_t = Format::Text)]
    format: Format,
}

/// Which events are printed.
#[derive(Debug, Clone, Copy)]
enum Trace {
    All,
    Node(NodeIndex),
}

fn parse_trace(text: &str) -> Result<Trace, String> {
    let node = text.strip_prefix("node=").and_then(|node| node.parse().ok()).map(Trace::Node);
    let all = (text == "all").then_some(Trace::All);
    node.or(all).ok_or_else(|| "expected `all` or `node=7`".to_owned())
}

pub(super) fn run(args: &Args) -> Result<u8, Failure> {
    let scenario = load_scenario(&args.scenario)?.with_seed(args.seed);
    let mut out = io::BufWriter::new(io::stdout().lock());
    // `node` is `None` if an event belongs to no single node, as when two nodes connect.
    let mut print = |time: Time, node: Option<NodeIndex>, event: &dyn fmt::Display| {
        let wanted = match args.trace {
            None => false,
            Some(Trace::All) => true,
            Some(Trace::Node(traced)) => node == Some(traced),
        };
        if wanted {
            let node = node.map_or("-".to_owned(), |node| node.to_string());
            // A closed pipe is not an error.
            let _ = writeln!(out, "{} {node:>3}  {event}", format_time(time.0));
        }
    };
    let mut simulation =
        new_simulation(scenario.clone(), args.plant).skip(args.skip.iter().copied());
    if let Some(until) = args.until {
        simulation = simulation.until(until);
    }
    if args.html.is_some() {
        simulation = simulation.draw();
    }
    let run = simulation.watch(&mut print).run()?;
    drop(out);
    let printed = match args.format {
        Format::Json => to_json(&run.report)?,
        Format::Text => text::details(&run),
    };
    print_text(&printed)?;
    if let Some(path) = &args.html {
        write_file(path, &html::page(&scenario, &run))?;
    }
    Ok(exit_code(&[run.report]))
}
