//! `evalmesh dashboard` and `evalmesh metrics`: the ways to what `crate::serve::dashboard` serves.

use std::io::{self, IsTerminal};
use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::json;

use super::door;
use crate::cli::node_args::{NodeArgs, running_node};
use crate::cli::{Failure, Format, exit, note, print_text, runtime};
use crate::node::activity::ActivityCall;
use crate::node::control::calls;
use crate::private_files;
use crate::serve::dashboard;
use crate::serve::door::Purpose;

/// A private page that leads to the dashboard. Other users could read an address with a token in
/// the browser's command line.
const REDIRECT_FILE: &str = "dashboard.html";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Only print the address. This is the default if standard output is not a terminal.
    #[arg(long)]
    no_open: bool,
    /// Output format.
    #[arg(long, value_enum, default_value_t = Format::Text)]
    format: Format,
    #[command(flatten)]
    node: NodeArgs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct MetricsArgs {
    /// Serve them over HTTP, and print the settings with which Prometheus scrapes them.
    #[arg(long)]
    scrape_config: bool,
    #[command(flatten)]
    node: NodeArgs,
}

pub(crate) fn run(args: &Args) -> Result<u8, Failure> {
    let address = runtime()?.block_on(door::open(&args.node))?;
    let url = format!("{}{}#{}", address.url(), dashboard::PAGE, address.token(Purpose::Dashboard));
    if args.format == Format::Json {
        return print_text(&format!("{}\n", json!({ "url": url }))).map(|()| exit::OK);
    }
    print_text(&format!("{url}\n"))?;
    if !args.no_open
        && io::stdout().is_terminal()
        && open_in_browser(&args.node.data.resolve()?, &url).is_err()
    {
        let port = address.port;
        note!("open this address; from another machine, first `ssh -L {port}:127.0.0.1:{port}`");
    }
    Ok(exit::OK)
}

fn open_in_browser(directory: &Path, url: &str) -> io::Result<()> {
    let has_display =
        ["DISPLAY", "WAYLAND_DISPLAY"].iter().any(|it| std::env::var_os(it).is_some());
    let opener = match std::env::consts::OS {
        "macos" => "open",
        "windows" => "explorer",
        _ if has_display => "xdg-open",
        _ => return Err(io::ErrorKind::NotFound.into()),
    };
    let path = std::path::absolute(directory.join(REDIRECT_FILE))?;
    let page = format!("<!doctype html><meta http-equiv=\"refresh\" content=\"0;url={url}\">\n");
    private_files::replace(&path, page.as_bytes())?;
    let mut command = Command::new(opener);
    command.env_remove(crate::node::bucket_calls::BUCKET_KEY_VAR);
    command.arg(path).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    command.spawn().map(drop)
}

pub(crate) fn metrics(args: &MetricsArgs) -> Result<u8, Failure> {
    let text = runtime()?.block_on(async {
        if !args.scrape_config {
            let node = running_node(&args.node.data.resolve()?).await?;
            return Ok::<String, Failure>(
                node.call(calls::activity(&ActivityCall::Metrics)).await?,
            );
        }
        let address = door::open(&args.node).await?;
        Ok(format!(
            "scrape_configs:
  - job_name: evalmesh
    static_configs:
      - targets: ['127.0.0.1:{}']
    authorization:
      credentials: '{}'
",
            address.port,
            address.token(Purpose::Metrics)
        ))
    })?;
    print_text(&text).map(|()| exit::OK)
}
