//! An embedding program for `mixed_fleet.py`, which is built against the released crate and against
//! this one. So it may use only the released API.
//!
//! `release_tool DATA FILE` counts the words of a file with a tool, through the running node of the
//! data directory. It prints `ran` if the tool ran, and then the count.

use evalmesh::node::control::Client;
use evalmesh::{Call, Node, ToolError};

async fn count_words(call: Call, file: String) -> Result<usize, ToolError> {
    println!("ran");
    Ok(call.read_to_string(&file).await?.split_whitespace().count())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let args: Vec<String> = std::env::args().collect();
    let [_, data, file] = &args[..] else { return Err("usage: release_tool DATA FILE".into()) };
    // Without a running node, `open` would start one on all interfaces.
    Client::connect(data.as_ref()).await?;
    let host = Node::open(data).await?;
    println!("{}", host.tool("count-words", 1, count_words).call(file).await?.value);
    host.close().await;
    Ok(())
}
