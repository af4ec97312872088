//! The options that limit the resources of a program. A run that exceeds a limit fails, and the
//! failure is not cached.

use std::time::Duration;

use crate::cli::{note, parse_size};

/// The heading of these options in the help. clap needs it at each of them, or it would also apply
/// to the options that follow.
pub(crate) const LIMITS: &str = "Limits of wasm and GPU programs";

#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct Limits {
    /// CPU time, for example `500ms` [default: unlimited].
    #[arg(long, help_heading = LIMITS, value_name = "TIME")]
    #[arg(value_parser = humantime::parse_duration)]
    pub(crate) cpu: Option<Duration>,
    /// Memory, for example `64MiB` or `4GiB` [default: 1GiB].
    #[arg(long, help_heading = LIMITS, value_name = "SIZE", value_parser = parse_size)]
    pub(crate) memory: Option<u64>,
    /// Total size of stdout, stderr, files and the requests that the program itself makes, for
    /// example `1MiB` [default: 256MiB].
    #[arg(long, help_heading = LIMITS, value_name = "SIZE", value_parser = parse_size)]
    pub(crate) output: Option<u64>,
}

/// Says that the hidden option `--fuel`, if it was given, limits nothing.
pub(crate) fn warn_of_fuel(fuel: Option<u64>) {
    if fuel.is_some() {
        note!("evalmesh: --fuel is ignored; limit a wasm program with --cpu or --timeout");
    }
}
