//! `evalmesh publish`: compiles a wasm program to native code, signs it, and writes it to a
//! directory. Nodes that trust the signer load it from there (`evalmesh up --artifacts`) and skip
//! the compilation.

use std::path::PathBuf;

use crate::cli::{DataDir, Failure, exit, note, print_text};
use crate::evaluator::wasm::{WasmEvaluator, WasmSetup};
use crate::identity::Signer;
use crate::node::identity;
use crate::thread_pool::ThreadPool;

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// The program.
    program: PathBuf,
    /// The directory that other nodes read, for example on a shared disk.
    #[arg(long, value_name = "DIR")]
    to: PathBuf,
    /// A label for the program's origin, such as a repository. Nodes can require it with
    /// `up --artifact-source`.
    #[arg(long, value_name = "TEXT")]
    source: String,
    #[command(flatten)]
    data: DataDir,
}

/// Signs with the node's key. Prints the path of the file.
pub(super) fn run(args: &Args) -> Result<u8, Failure> {
    let program = super::files::read(&args.program)?;
    let signer = identity(&args.data.resolve()?)?;
    let failed = |what: &str, error: &std::io::Error| {
        Failure::new(exit::FAILED, format!("{what}: {error}"), None)
    };
    let pool = ThreadPool::start("evalmesh-wasm", 1)
        .map_err(|error| failed("cannot start a thread", &error))?;
    let evaluator = WasmEvaluator::with(pool, WasmSetup::default())?;
    let publication = evaluator.publish(&program.into(), &args.source, &signer)?;
    let path = publication
        .write(&args.to)
        .map_err(|error| failed("cannot write the compiled code", &error))?;
    print_text(&format!("{}\n", path.display()))?;
    note!(
        "signed by {}; start other nodes with --artifacts PLACE --artifact-signer {0}",
        signer.node()
    );
    Ok(exit::OK)
}
