//! A small agent that reads the documents of this repository. Its tools are remembered, so when it
//! does its work again on another node, no tool runs.
//!
//! ```sh
//! cargo run --example agent_tool
//! ```

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use evalmesh::membership::Role;
use evalmesh::node::Network;
use evalmesh::{Call, Node, ToolError};

type Failure = Box<dyn std::error::Error>;

/// The headings of a Markdown file.
async fn outline(call: Call, file: String) -> Result<Vec<String>, ToolError> {
    let text = call.read_to_string(&file).await?;
    let headings = text.lines().filter_map(|line| line.strip_prefix("## "));
    Ok(headings.map(str::to_owned).collect())
}

/// Looks for the documents that have most to say, and counts how often a tool ran.
async fn work(node: &Node) -> Result<(Vec<String>, u64), Failure> {
    let runs = Arc::<AtomicU64>::default();
    let counted = |runs: &Arc<AtomicU64>| {
        let runs = Arc::clone(runs);
        move || {
            runs.fetch_add(1, Ordering::Relaxed);
        }
    };
    let (on_list, on_outline) = (counted(&runs), counted(&runs));
    let documents = node.tool("documents", 1, move |call: Call, folder: String| {
        on_list();
        async move { Ok::<_, ToolError>(call.list(folder).await?) }
    });
    let outline = node.tool("outline", 1, move |call: Call, file: String| {
        on_outline();
        outline(call, file)
    });
    let mut found = Vec::new();
    for name in documents.call(&"docs".to_owned()).await?.value {
        let headings = outline.call(&format!("docs/{name}")).await?;
        println!("{:<9} {:<20} {} headings", headings.origin, name, headings.value.len());
        found.push((headings.value.len(), name));
    }
    found.sort();
    let longest = found.into_iter().rev().take(3).map(|(_, name)| name).collect();
    Ok((longest, runs.load(Ordering::Relaxed)))
}

fn node() -> Result<Node, Failure> {
    let listen = vec!["127.0.0.1:0".parse()?];
    let network = Network { listen, mdns: false, ..Network::default() };
    Ok(Node::builder().network(network).patience(Duration::from_secs(5)).start()?)
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Failure> {
    std::env::set_current_dir(env!("CARGO_MANIFEST_DIR"))?;
    let (first, second) = (node()?, node()?);
    second.join(&first.invite(Role::Member, 1, Duration::from_mins(1)).await?).await?;
    let (found, runs) = work(&first).await?;
    println!("read first: {}; tools ran {runs} times", found.join(", "));
    // The second one hears what the first one holds.
    let held = async || second.status().await.index_facts;
    while held().await < 2 * runs {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let again = work(&second).await?;
    println!("the other node: tools ran {} times", again.1);
    assert_eq!(again, (found, 0));
    second.shutdown();
    first.shutdown();
    Ok(())
}
