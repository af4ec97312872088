//! A small agent that repairs a script: it runs the test, asks a model for fixes, and tries them.
//! Its tools are remembered, so in its second session neither the model nor the test runs.
//!
//! ```sh
//! cargo run --example agent_tool
//! ```

use evalmesh::{Call, Node, ToolError};

type Failure = Box<dyn std::error::Error>;

const BROKEN: &str = "echo $(($1 - $2))\n";
const TEST: &str = "test \"$(sh add.sh 2 3)\" = 5\n";

/// Stands in for a language model, of which only the large one finds the fix.
fn complete(model: &str, script: &str) -> String {
    script.replace('-', if model == "large" { "+" } else { "*" })
}

/// Runs the test command, and returns whether it passed.
fn run_test(call: &Call, dir: &std::path::Path) -> Result<bool, ToolError> {
    // What a child process reads is not noticed, so the tool reads the same files.
    for file in call.wait(call.glob("*.sh"))? {
        call.wait(call.read(file))?;
    }
    Ok(std::process::Command::new("sh").arg("test.sh").current_dir(dir).status()?.success())
}

/// Repairs the script in a new copy of the project. Returns how often a tool ran.
async fn session(node: &Node) -> Result<usize, Failure> {
    let project = tempfile::tempdir()?;
    let (dir, script) = (project.path().to_owned(), project.path().join("add.sh"));
    std::fs::write(dir.join("test.sh"), TEST)?;
    let test = node.blocking_tool("test", 1, move |call: &Call, (): ()| run_test(call, &dir));
    // Where the project is does not affect the result.
    let test = test.key(&()).in_dir(project.path());
    let mut origins = Vec::new();
    for model in ["small", "large"] {
        let ask = move |_: &Call, script: String| Ok::<_, ToolError>(complete(model, &script));
        let ask = node.blocking_tool("fix", 1, ask).observed().identity("example/fix").key(model);
        let fix = ask.call(&BROKEN.to_owned()).await?;
        std::fs::write(&script, &fix.value)?;
        let passed = test.call(&()).await?;
        println!("{model} model ({}): passes: {} ({})", fix.origin, passed.value, passed.origin);
        assert_eq!(passed.value, model == "large");
        origins.extend([fix.origin, passed.origin]);
    }
    Ok(origins.into_iter().filter(|origin| *origin == evalmesh::eval::Origin::Computed).count())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Failure> {
    let data = tempfile::tempdir()?;
    for expected_runs in [4, 0] {
        let node = Node::builder().data_dir(data.path()).start()?;
        let runs = session(&node).await?;
        println!("tools ran {runs} times");
        assert_eq!(runs, expected_runs);
        node.shutdown();
    }
    Ok(())
}
