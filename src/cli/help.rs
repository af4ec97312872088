//! The top-level `--help`, which lists the subcommands in groups. clap has no such groups.
//!
//! After changing any help text, run `tests/manual/run.py update` to regenerate the reference.

use std::fmt::Write;

use clap::Command;

/// The headings and their subcommands. A build may lack some of these.
const GROUPS: &[(&str, &[&str])] = &[
    ("Run and cache", &["run", "map", "ran", "wrap", "init", "saved", "flaky", "cache", "tape"]),
    ("Cached answers", &["get", "follow", "explain", "forget", "holders", "pin", "unpin", "pins"]),
    ("Fleet", &["invite", "join", "leave", "peers"]),
    ("Monitoring", &["status", "doctor", "dashboard", "metrics"]),
    ("This node", &["config", "up", "stop", "service", "completions", "api", "ledger"]),
    ("Wasm and GPU programs", &["inspect", "slot", "call", "publish", "devices"]),
    ("Demo and simulation", &["demo", "sim"]),
];

/// The column of names is wider only in a group that needs it.
const MIN_NAME_WIDTH: usize = 7;

/// The command line, with its subcommands grouped in the help. One that is missing from [`GROUPS`]
/// is listed under "Other", which fails a test.
pub(super) fn grouped(cli: Command) -> Command {
    let (header, literal) = (cli.get_styles().get_header(), cli.get_styles().get_literal());
    let visible = cli.get_subcommands().filter(|it| !it.is_hide_set()).map(Command::get_name);
    let mut other: Vec<_> = visible.collect();
    other.retain(|name| !GROUPS.iter().any(|(_, names)| names.contains(name)));

    // Writing to a string cannot fail.
    let mut template = String::from("{about-with-newline}\n{usage-heading} {usage}\n\n");
    for (title, names) in GROUPS.iter().copied().chain([("Other", &other[..])]) {
        let mut rows = String::new();
        let width = names.iter().map(|name| name.len()).fold(MIN_NAME_WIDTH, usize::max);
        for command in names.iter().filter_map(|name| cli.find_subcommand(name)) {
            let (name, about) =
                (command.get_name(), command.get_about().cloned().unwrap_or_default());
            let _ = writeln!(rows, "  {literal}{name:width$}{literal:#}  {about}");
        }
        if !rows.is_empty() {
            let _ = writeln!(template, "{header}{title}:{header:#}\n{rows}");
        }
    }
    let _ = write!(template, "{header}Options:{header:#}\n{{options}}{{after-help}}");
    cli.help_template(template)
}
