//! `evalmesh sim list`: prints the built-in scenarios, the checks that judge each simulated run,
//! and the bugs that `--plant` can add to test those checks.

use comfy_table::Table;

use super::{Format, load_scenario, to_json};
use crate::cli::{Failure, exit, print_text};
use crate::sim::{Mutation, Scenario, check, library};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Output format.
    #[arg(long, value_enum, default_value_t = Format::Text)]
    format: Format,
}

pub(super) fn run(args: &Args) -> Result<u8, Failure> {
    let all = library::SCENARIOS
        .iter()
        .map(|(name, _)| load_scenario(name))
        .collect::<Result<Vec<_>, _>>()?;
    let text = match args.format {
        Format::Json => to_json(&all)?,
        Format::Text => text(&all)?,
    };
    print_text(&text)?;
    Ok(exit::OK)
}

fn text(all: &[Scenario]) -> Result<String, Failure> {
    let mut scenarios = Table::new();
    scenarios.set_header(["scenario", "nodes", "seeds", "about"]);
    for scenario in all {
        let (nodes, seeds) = (scenario.nodes.to_string(), scenario.seeds.to_string());
        scenarios.add_row([&scenario.name, &nodes, &seeds, &scenario.about]);
    }
    let mut checks = Table::new();
    checks.set_header(["check", "phase", "what must hold"]);
    for check in check::ALL {
        let phase = format!("{:?}", check.phase).to_lowercase();
        checks.add_row([check.name, &phase, check.about]);
    }
    let regressions = library::regressions(library::REGRESSIONS)?.len();
    let bugs = Mutation::ALL.map(|mutation| mutation.to_string()).join(", ");
    Ok(format!(
        "{scenarios}\n\n{checks}\n\n{regressions} seeds that once failed run with every \
         test.\nPlanted bugs: {bugs}.\n"
    ))
}
