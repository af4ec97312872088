//! `evalmesh sim shrink`: finds the fewest faults that make a seed fail.

use super::{exit_code, load_scenario, new_simulation, parse_mutation, progress_bar, text};
use crate::cli::{Failure, exit, print_text};
use crate::sim::{Mutation, shrink};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The seed.
    seed: u64,
    /// The scenario: a name (see `sim list`) or a `.toml` file.
    #[arg(long, default_value = "storm")]
    scenario: String,
    /// Plant a deliberate bug (see `sim list`).
    #[arg(long, value_name = "BUG", value_parser = parse_mutation)]
    plant: Option<Mutation>,
}

pub(super) fn run(args: &Args) -> Result<u8, Failure> {
    let scenario = load_scenario(&args.scenario)?.with_seed(args.seed);
    let bar = progress_bar(0);
    let plant = args.plant;
    let shrunk = shrink(
        &scenario,
        &|simulation| match plant {
            Some(mutation) => simulation.mutate(mutation),
            None => simulation,
        },
        &mut |run, left| {
            // The total is unknown. Estimate one more run for each fault that is left.
            bar.set_length(run as u64 + left as u64);
            bar.set_position(run as u64);
            bar.set_message(format!("{left} faults left"));
        },
    )?;
    bar.finish_and_clear();
    let Some(shrunk) = shrunk else {
        print_text(&format!(
            "{}, seed {}: all checks passed, there is nothing to shrink\n",
            args.scenario, args.seed
        ))?;
        return Ok(exit::OK);
    };
    // Run the result once more, to list the faults that remain.
    let minimal =
        new_simulation(shrunk.scenario.clone(), plant).skip(shrunk.skip.iter().copied()).run()?;
    let toml = shrunk.scenario.to_toml().map_err(|error| {
        Failure::new(exit::FAILED, format!("cannot print the scenario: {error}"), None)
    })?;
    let skip: Vec<_> = shrunk.skip.iter().map(ToString::to_string).collect();
    let output = format!(
        "{}after {} runs {} faults are left. Save this scenario as small.toml:\n\n{toml}\n\
         evalmesh sim replay {} --scenario small.toml{}{}\n",
        text::details(&minimal),
        shrunk.runs,
        shrunk.remaining_faults,
        args.seed,
        if skip.is_empty() { String::new() } else { format!(" --skip {}", skip.join(",")) },
        plant.map_or_else(String::new, |mutation| format!(" --plant {mutation}")),
    );
    print_text(&output)?;
    Ok(exit_code(&[minimal.report]))
}
