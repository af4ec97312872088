//! An example for commit 490660e6 that writes what its command line cannot: an observation, the
//! answers of tools, notes, and a tape. See `../make_data.py`.

use std::collections::BTreeMap;

use evalmesh::evaluator::host::HostEvaluator;
use evalmesh::reply::Reply;
use evalmesh::request::{Class, Program, Request};
use evalmesh::thread_pool::ThreadPool;
use evalmesh::tools::Sources;
use evalmesh::{Call, Node, Policy, ToolError};

async fn shout(call: Call, file: String) -> Result<String, ToolError> {
    Ok(call.read_to_string(&file).await?.to_uppercase())
}

async fn words(call: Call, text: String) -> Result<usize, ToolError> {
    for word in text.split(' ') {
        call.emit(&word)?;
    }
    Ok(text.len())
}

/// JSON cannot express this, so it is stored as CBOR.
type Unusual = (f64, Option<Option<u8>>, BTreeMap<(u8, u8), u128>);

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let data = std::env::args().nth(1).ok_or("name a data directory")?;
    let functions = HostEvaluator::new(ThreadPool::start("functions", 1)?);
    let functions =
        functions.function("weather".parse()?, 1, Class::Observed, |_| Ok(Reply::ok("rain")));
    let node = Node::builder().data_dir(data).without_gpu().evaluator(functions).start()?;
    let weather = Request::new(Program::host("weather", 1)?).class(Class::Observed);
    node.eval_blocking(weather.stdin("today"))?;
    tokio::runtime::Runtime::new()?.block_on(async {
        node.tool("shout", 1, shout).call(&"input".to_owned()).await?;
        let notes = node.notes("summary");
        notes.record("plain", "from nothing", Sources::none()).await?;
        notes.record("derived", "from a file", Sources::none().file("input")).await?;

        let unusual = (f64::INFINITY, Some(None), BTreeMap::from([((1, 2), u128::MAX)]));
        let echo = node.tool("echo", 1, async |_: Call, it: Unusual| Ok::<_, ToolError>(it));
        echo.pure().identity("example.com/echo").key("small").sample(1).call(&unusual).await?;
        let text = "one two".to_owned();
        node.tool("words", 1, words).observed().call(&text).await?;
        let taped = node.with(Policy::Normal).tape("rust.jsonl");
        taped.tool("words", 1, words).observed().call(&text).await?;
        Ok::<_, Box<dyn std::error::Error>>(())
    })?;
    node.shutdown();
    Ok(())
}
