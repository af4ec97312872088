//! Measures how long a remembered answer of a tool takes that read some files, beside the time to
//! ask the system about each of these files. Also how long `forget` takes to find one answer among
//! many by a path that it read.
//!
//! ```sh
//! cargo bench --no-default-features --features node --bench tools
//! ```

#![expect(clippy::disallowed_methods, reason = "it measures time")]

use std::fs;
use std::time::{Duration, Instant};

use evalmesh::{Call, Forget, Node, Sources, ToolError};

const ROUNDS: u32 = 2000;

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let folder = tempfile::tempdir().expect("a folder");
    let node = Node::builder().start().expect("a node in memory");
    let tool = node.tool("read", 1, async |call: Call, files: usize| {
        let mut bytes = 0;
        for file in 0..files {
            bytes += call.read(file.to_string()).await?.len();
        }
        Ok::<_, ToolError>(bytes)
    });
    let tool = tool.in_dir(folder.path());
    println!("{:>7} {:>12} {:>12} {:>12}", "files", "hit", "stat of all", "difference");
    for files in [0, 1, 64, 1000, 100_000] {
        for file in 0..files {
            fs::write(folder.path().join(file.to_string()), file.to_string()).expect("written");
        }
        // Times of files are believed after two seconds.
        tokio::time::sleep(Duration::from_millis(3100)).await;
        for _ in 0..2 {
            tool.call(&files).await.expect("an answer");
        }
        let rounds = (ROUNDS / u32::try_from(files.max(1)).expect("few")).clamp(3, ROUNDS);
        let hit = {
            let start = Instant::now();
            for _ in 0..rounds {
                tool.call(&files).await.expect("an answer");
            }
            start.elapsed() / rounds
        };
        let stat = {
            let start = Instant::now();
            for _ in 0..rounds {
                for file in 0..files {
                    fs::metadata(folder.path().join(file.to_string())).expect("there");
                }
            }
            start.elapsed() / rounds
        };
        println!("{files:>7} {hit:>12.1?} {stat:>12.1?} {:>12.1?}", hit.saturating_sub(stat));
    }
    forget_one_path(&node).await;
    node.shutdown();
}

async fn forget_one_path(node: &Node) {
    const ANSWERS: usize = 2000;
    let notes = node.notes("many");
    let hash = evalmesh::tools::file_hash("absent");
    for n in 0..ANSWERS {
        let sources = Sources::none().file_as(format!("note-{n}"), hash);
        notes.record(n.to_string(), "x", sources).await.expect("recorded");
    }
    let start = Instant::now();
    let forgotten = node.forget(Forget::path("note-777").expect("a path")).await;
    let took = start.elapsed();
    assert_eq!(forgotten.expect("it is retracted").len(), 1);
    println!("\nforget by a path, among {ANSWERS} answers: {took:.1?}");
}
