//! `evalmesh config`: the settings with which a node would start now, and where each comes from.

use std::fmt::Write;

use serde_json::json;

use crate::cli::{DataDir, Failure, Format, exit, print_text};
use crate::node::config::{Config, DEFAULT, Setting};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Print the default file instead, which explains every key.
    #[arg(long, conflicts_with = "format")]
    default: bool,
    #[command(flatten)]
    data: DataDir,
    /// Output format.
    #[arg(long, value_enum, default_value_t = Format::Text)]
    format: Format,
}

pub(crate) fn run(args: &Args) -> Result<u8, Failure> {
    if args.default {
        return print_text(DEFAULT).map(|()| exit::OK);
    }
    let config = Config::load(&args.data.resolve()?)?;
    let mut text = match args.format {
        Format::Text => format!("# {}\n", config.path().display()),
        Format::Json => String::new(),
    };
    for Setting { key, value, source } in &config.settings {
        // The empty name stands for the host name.
        let value = if *key == "name" { &config.name().into() } else { value };
        // Writing to a string cannot fail.
        let _ = match args.format {
            Format::Text => writeln!(text, "{:<32} # {source}", format!("{key} = {value}")),
            Format::Json => {
                let row = json!({ "key": key, "value": value, "origin": source.to_string() });
                writeln!(text, "{row}")
            }
        };
    }
    print_text(&text).map(|()| exit::OK)
}
