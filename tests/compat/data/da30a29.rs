//! An example for commit da30a29 that writes what its command line cannot: an observation, and a
//! retraction of another one. See `../make_data.py`.

use std::sync::Arc;

use evalmesh::cassette::{CassetteOptions, CassetteWriter};
use evalmesh::evaluator::host::HostEvaluator;
use evalmesh::evaluator::pool::Pool;
use evalmesh::id::EpochId;
use evalmesh::ledger::{FileStorage, Opening};
use evalmesh::node::Node;
use evalmesh::reply::Reply;
use evalmesh::request::{Class, Program, Request};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let data = std::path::PathBuf::from(std::env::args().nth(1).ok_or("name a data directory")?);
    let functions = HostEvaluator::new(Pool::start("functions", 1)?);
    let functions =
        functions.function("weather".parse()?, 1, Class::Observed, |_| Ok(Reply::ok("rain")));
    let node = Node::builder().data_dir(&data).without_gpu().evaluator(functions).start()?;
    let weather = Request::new(Program::host("weather", 1)?).class(Class::Observed);
    node.eval_blocking(weather.clone().stdin("today"))?;
    let wrong = node.eval_blocking(weather.stdin("tomorrow"))?;
    let now = u64::try_from(std::time::UNIX_EPOCH.elapsed()?.as_micros())?;
    let opening = Opening::new(node.id(), EpochId::from_bytes([7; 16]), now);
    node.shutdown();

    let storage = Arc::new(FileStorage::open(&data)?);
    let (mut writer, _) = CassetteWriter::open(storage, &opening, CassetteOptions::default())?;
    writer.retract(wrong.id, wrong.reply.answer(), now)?;
    writer.commit()?;
    writer.close()?;
    Ok(())
}
