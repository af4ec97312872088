//! An example for commit c804c23 that writes what its command line cannot: an observation, the
//! answer of a tool, and notes. See `../make_data.py`.

use evalmesh::evaluator::host::HostEvaluator;
use evalmesh::reply::Reply;
use evalmesh::request::{Class, Program, Request};
use evalmesh::thread_pool::ThreadPool;
use evalmesh::tools::Sources;
use evalmesh::{Call, Node, ToolError};

async fn shout(call: Call, file: String) -> Result<String, ToolError> {
    Ok(call.read_to_string(&file).await?.to_uppercase())
}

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
        Ok::<_, Box<dyn std::error::Error>>(())
    })?;
    node.shutdown();
    Ok(())
}
