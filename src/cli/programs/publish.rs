//! `evalmesh publish`: compiles a wasm or GPU program, signs the code, and writes it to a
//! directory. Nodes that trust the signer load it from there (`evalmesh up --artifacts`) and skip
//! the compilation.

use std::path::PathBuf;

use crate::cli::{DataDir, Failure, exit, note, print_text};
use crate::evaluator::wasm::{Publication, WasmEvaluator, WasmSetup};
use crate::identity::Signer;
use crate::node::identity;
use crate::thread_pool::ThreadPool;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// A wasm program, or the manifest of a GPU program, which is compiled for each device here.
    program: PathBuf,
    /// The directory that other nodes read, for example on a shared disk or a web server.
    #[arg(long, value_name = "DIR")]
    to: PathBuf,
    /// A label for the program's origin, such as a repository. Nodes can require it with
    /// `up --artifact-source`.
    #[arg(long, value_name = "TEXT")]
    source: String,
    #[command(flatten)]
    data: DataDir,
}

/// Signs with the node's key. Prints the path of each file.
pub(crate) fn run(args: &Args) -> Result<u8, Failure> {
    let signer = identity(&args.data.resolve()?)?;
    let publications = match &args.program {
        #[cfg(feature = "gpu")]
        program if super::gpu::is_gpu(program) => compile_gpu(args, &signer)?,
        _ => vec![compile_wasm(args, &signer)?],
    };
    for publication in publications {
        let path = publication
            .write(&args.to)
            .map_err(|error| failed("cannot write the compiled code", &error))?;
        print_text(&format!("{}\n", path.display()))?;
    }
    note!(
        "signed by {}; start other nodes with --artifacts PLACE --artifact-signer {0}",
        signer.node()
    );
    Ok(exit::OK)
}

fn compile_wasm(args: &Args, signer: &dyn Signer) -> Result<Publication, Failure> {
    let program = super::files::read(&args.program)?;
    let pool = ThreadPool::start("evalmesh-wasm", 1)
        .map_err(|error| failed("cannot start a thread", &error))?;
    let evaluator = WasmEvaluator::with(pool, WasmSetup::default())?;
    Ok(evaluator.publish(&program.into(), &args.source, signer)?)
}

#[cfg(feature = "gpu")]
fn compile_gpu(args: &Args, signer: &dyn Signer) -> Result<Vec<Publication>, Failure> {
    use crate::error::{EvalError, Refusal};
    use crate::evaluator::gpu::{GpuConfig, GpuEvaluator};

    /// The headers of wgpu and Vulkan, which is all that a driver without a cache returns.
    const HEADER_BYTES: usize = 64 + 32;

    if args.source.trim().is_empty() {
        let refusal = Refusal::Arguments("a published program needs a source".to_owned());
        return Err(EvalError::from(refusal).into());
    }
    let (code, portable) = super::gpu::read_program(&args.program)?;
    let evaluator = GpuEvaluator::new(GpuConfig { spare: false, ..GpuConfig::default() });
    let compiled = evaluator
        .compile(&code, portable)
        .map_err(|error| super::gpu::locate(&args.program, error.into()))?;
    let mut publications = Vec::new();
    for (key, data) in compiled {
        let Some(data) = data else { continue };
        if data.len() <= HEADER_BYTES {
            note!("{}: the driver returns no code, so its file saves no time", key.class);
        }
        publications.push(crate::evaluator::pipelines::sign(&key, &data, &args.source, signer));
    }
    if publications.is_empty() {
        let message = "no device here returns compiled programs";
        return Err(Failure::new(exit::REFUSED, message, "only Vulkan drivers do"));
    }
    Ok(publications)
}

fn failed(what: &str, error: &std::io::Error) -> Failure {
    Failure::new(exit::FAILED, format!("{what}: {error}"), None)
}
