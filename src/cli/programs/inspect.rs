//! `evalmesh inspect`: shows what a wasm program needs and whether it can run. It is not compiled.

use std::fmt::Write;
use std::path::PathBuf;

use crate::cli::{Failure, Format, exit, print_text};
use crate::error::EvalError;
use crate::evaluator::wasm::{Inspection, Item, WasmLimits, inspect};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The program.
    program: PathBuf,
    /// Output format.
    #[arg(long, value_enum, default_value_t = Format::Text)]
    format: Format,
}

/// The exit code says whether the program can run.
pub(crate) fn run(args: &Args) -> Result<u8, Failure> {
    let bytes =
        std::fs::read(&args.program).map_err(|error| Failure::unreadable(&args.program, &error))?;
    let inspection = inspect(&bytes, &WasmLimits::default());
    let text = match args.format {
        Format::Text => format_text(&inspection),
        Format::Json => {
            serde_json::to_string_pretty(&inspection).map(|text| text + "\n").map_err(|error| {
                Failure::new(exit::FAILED, format!("cannot print it: {error}"), None)
            })?
        }
    };
    print_text(&text)?;
    Ok(if inspection.refused.is_none() { exit::OK } else { exit::REFUSED })
}

fn format_text(inspection: &Inspection) -> String {
    let mut text = String::new();
    let mut line = |name: &str, value: &dyn std::fmt::Display| {
        // Writing to a string cannot fail.
        let _ = writeln!(text, "{name:<10}{value}");
    };
    line("kind", &inspection.kind);
    line("digest", &inspection.digest);
    line("size", &format_args!("{} bytes", inspection.bytes));
    let needs = &inspection.needs;
    let maximum = needs
        .memory_maximum
        .map_or_else(|| "unbounded".to_owned(), |bytes| format!("at most {bytes}"));
    line("memory", &format_args!("{} bytes, {maximum}", needs.memory));
    line("tables", &format_args!("{} elements", needs.table_elements));
    line(
        "code",
        &format_args!(
            "{} bytes in {} functions, {} bytes of data",
            needs.code, needs.functions, needs.data
        ),
    );
    let mut items = |name: &str, items: &[Item]| {
        for Item { name: item, what } in items {
            // A name may contain control characters of the terminal.
            line(name, &format_args!("{} {}", item.escape_debug(), what.escape_debug()));
        }
    };
    items("import", &inspection.imports);
    items("export", &inspection.exports);
    items("made with", &inspection.metadata);
    // "Admitted" means that a node with the default limits would run the program.
    match &inspection.refused {
        None => line("admitted", &"yes"),
        Some(refusal) => {
            line("admitted", &format_args!("no: {}", refusal.to_string().escape_debug()));
            if let Some(hint) = EvalError::from(refusal.clone()).hint() {
                line("hint", &hint);
            }
        }
    }
    text
}
