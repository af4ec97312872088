//! `evalmesh cache --stats`: what each build tool has got from this node's cache.

use std::path::Path;
use std::time::Duration;

use bytesize::ByteSize;

use crate::cli::{Failure, overview, print_text};
use crate::node::activity::BuildTool;

pub(super) fn print(data_dir: &Path, as_json: bool) -> Result<(), Failure> {
    let tools = overview::savings(data_dir)?.build_tools;
    if as_json {
        return print_text(&format!("{}\n", serde_json::json!({ "tools": tools })));
    }
    let line = |[tool, hits, misses, read, written, saved]: [&str; 6]| {
        format!("{tool:<8} {hits:>8} {misses:>8} {read:>10} {written:>10}  {saved}\n")
    };
    let row = |(tool, counts): (&String, &BuildTool)| {
        // Milliseconds matter only in a short time.
        let millis = counts.saved_ms;
        let saved =
            Duration::from_millis(if millis < 1000 { millis } else { millis / 1000 * 1000 });
        line([
            tool,
            &counts.hits.to_string(),
            &counts.misses.to_string(),
            &ByteSize(counts.read_bytes).to_string(),
            &ByteSize(counts.written_bytes).to_string(),
            &humantime::format_duration(saved).to_string(),
        ])
    };
    let head = line(["tool", "hits", "misses", "read", "written", "time saved"]);
    print_text(&(head + &tools.iter().map(row).collect::<String>()))
}
