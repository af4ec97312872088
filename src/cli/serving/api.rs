//! `evalmesh api`: prints the address and the token of the JSON API.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use super::door;
use crate::cli::node_args::{NodeArgs, running_node};
use crate::cli::{Failure, Format, background, exit, note, print_text, runtime};
use crate::client::Host;
use crate::node::Node;
use crate::serve::door::{Purpose, Requests};
use crate::serve::routes::{self, Address, Routes};

/// How often `--serve` looks at its settings and its node.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// How to print the address and the token.
    #[arg(long, value_name = "FORMAT", default_value = "text")]
    format: Format,
    /// Serve a node in memory, without a data directory or peers, until standard input ends.
    #[arg(long)]
    memory: bool,
    /// Close the port. All of its tokens become invalid.
    #[arg(long, conflicts_with = "memory")]
    off: bool,
    /// Serve a node that runs inside another program.
    #[arg(long, hide = true)]
    serve: bool,
    #[command(flatten)]
    node: NodeArgs,
}

pub(crate) fn run(args: &Args) -> Result<u8, Failure> {
    let runtime = runtime()?;
    let result = runtime.block_on(async {
        if args.memory {
            return serve_in_memory(args.format).await;
        }
        let directory = args.node.data.resolve()?;
        if args.serve {
            return serve_for_owner(&directory).await;
        }
        if !args.off {
            let address = door::open(&args.node).await?;
            if let Ok(node) = args.node.connect().await {
                crate::cli::stale_node::check_accept(&node, &directory).await?;
            }
            return print(&address, args.format);
        }
        door::close(&directory).await.map_err(|error| {
            let message = format!("cannot close the API of {}: {error}", directory.display());
            Failure::new(exit::DATA_DIR, message, "check the directory's owner")
        })?;
        note!("the API is off");
        Ok(())
    });
    runtime.shutdown_background();
    result.map(|()| exit::OK)
}

fn print(address: &Address, format: Format) -> Result<(), Failure> {
    let (url, token) = (address.url(), address.token(Purpose::Api));
    print_text(&match format {
        Format::Json => format!("{}\n", serde_json::json!({ "url": url, "token": token })),
        Format::Text => {
            format!("export EVALMESH_API_URL={url}\nexport EVALMESH_API_TOKEN={token}\n")
        }
    })
}

async fn serve_in_memory(format: Format) -> Result<(), Failure> {
    // Ctrl-C is for the program that uses this node, which then closes standard input.
    background::detach();
    let host = Host::from(Node::builder().start()?);
    let (address, listener) = door::temporary().await?;
    print(&address, format)?;
    let input = tokio::task::spawn_blocking(|| io::copy(&mut io::stdin(), &mut io::sink()));
    tokio::select! {
        () = Routes::new(host.clone(), address.secret).serve(listener, Arc::default()) => {}
        _ = input => {}
    }
    host.close().await;
    Ok(())
}

/// Serves the door until the node ends or nobody uses it.
async fn serve_for_owner(directory: &Path) -> Result<(), Failure> {
    background::detach();
    let host = running_node(directory).await?;
    let usage = Arc::<Requests>::default();
    let had_request = usage.watch();
    let pause = async || tokio::time::sleep(POLL_INTERVAL).await;
    let unused = async {
        let mut idle = Duration::ZERO;
        while idle < background::IDLE_TIMEOUT && host.status().await.is_ok() {
            let is_used = had_request() || door::is_kept_open(directory);
            idle = if is_used { Duration::ZERO } else { idle + POLL_INTERVAL };
            pause().await;
        }
    };
    tokio::select! {
        () = routes::serve_while_open(host.clone(), directory, None, &usage, pause) => {}
        () = unused => {}
    }
    Ok(())
}
