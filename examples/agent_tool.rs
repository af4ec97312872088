//! A small agent that repairs a script: it asks a model for fixes, and tests each of them.
//! Its tools are cached, so that in the end a session runs neither the model nor the test.
//!
//! ```sh
//! cargo run --example agent_tool
//! ```

use evalmesh::{Call, Host, Node, Origin, ToolError};

type Failure = Box<dyn std::error::Error>;

const BROKEN: &str = "echo $(($1 - $2))\n";
const TEST: &str = "test \"$(sh add.sh 2 3)\" = 5\n";

/// Stands in for a language model, of which only the large one finds the fix.
fn complete(model: &str, script: &str) -> String {
    script.replace('-', if model == "large" { "+" } else { "*" })
}

/// Whether the test passes. The tool depends on every file that the command reads.
async fn run_test(call: Call, (): ()) -> Result<bool, ToolError> {
    Ok(call.command("sh").arg("test.sh").output().await?.status.success())
}

/// Repairs the script in a new copy of the project. Returns how often a tool ran.
pub(crate) async fn session(node: &Host) -> Result<usize, Failure> {
    let project = tempfile::tempdir()?;
    std::fs::write(project.path().join("test.sh"), TEST)?;
    let test = node.tool("test", 1, run_test).in_dir(project.path());
    let mut origins = Vec::new();
    for model in ["small", "large"] {
        let ask = move |_: &Call, script: String| Ok::<_, ToolError>(complete(model, &script));
        let ask = node.blocking_tool("fix", 1, ask).observed().identity("example/fix").key(model);
        let fix = ask.call(&BROKEN.to_owned()).await?;
        std::fs::write(project.path().join("add.sh"), &fix.value)?;
        let passed = test.call(&()).await?;
        println!("{model} model ({}): passes: {} ({})", fix.origin, passed.value, passed.origin);
        assert_eq!(passed.value, model == "large");
        origins.extend([fix.origin, passed.origin]);
    }
    Ok(origins.into_iter().filter(|origin| *origin == Origin::Computed).count())
}

#[tokio::main]
async fn main() -> Result<(), Failure> {
    let data = tempfile::tempdir()?;
    // A failed command is cached once it has failed twice. Only Linux can observe commands.
    for expected_runs in if cfg!(target_os = "linux") { [4, 1, 0] } else { [4, 2, 2] } {
        let node = Node::open(data.path()).await?;
        let runs = session(&node).await?;
        println!("tool runs in this session: {runs}");
        assert_eq!(runs, expected_runs);
        node.close().await;
    }
    Ok(())
}
