//! Builds the request that `evalmesh run` sends to the node for a GPU program: from a WGSL shader
//! with `--bind` options, or from a TOML manifest.
//!
//! GPUs differ in their results, for example for floats, so a request has a class. It says which
//! devices may share a cached answer: all of them (portable), or those of one device class, a
//! group of like GPUs with a name that begins with `gpu:`.

mod bind;
pub(crate) mod devices;
mod manifest;

use std::path::Path;
use std::str::FromStr;

use crate::cli::{Failure, exit};
use crate::error::{EvalError, Refusal};
use crate::evaluator::gpu::{Binding, Devices, Dispatch, GpuProgram, Groups, Kind, Size, Stage};
use crate::request::{Class, Name, RelPath, Request};

/// The heading of these options in the help. clap needs it at each of them.
const HEADING: &str = "Options for GPU programs";

/// By default a shader is invoked once for each element of this many bytes: a `u32` or `f32`.
const DEFAULT_STRIDE: u32 = 4;

/// The options for GPU programs.
#[derive(Debug, clap::Args)]
pub(crate) struct GpuArgs {
    /// A buffer of a shader: `[GROUP.]BINDING[:NAME]=KIND:VALUE`. KIND is `in` or `inout` with a
    /// file, `out` or `scratch` with a size or the name of a buffer of the same size, or `u32`,
    /// `i32` or `f32` with numbers. May be repeated.
    #[arg(help_heading = HEADING, long = "bind", value_name = "BINDING")]
    binds: Vec<String>,
    /// Workgroups in x, y and z, for example `16,16` [default: one invocation for every four bytes
    /// of the first output].
    #[arg(help_heading = HEADING, long, value_name = "X[,Y[,Z]]")]
    groups: Option<String>,
    /// Which devices must give the same answer: `portable` for all, `device` for those like the
    /// best one here, or a class that `evalmesh devices` lists [default: that of the manifest, else
    /// portable].
    #[arg(help_heading = HEADING, long, value_name = "CLASS")]
    class: Option<ClassArg>,
    /// Loop iterations that each invocation may take.
    #[arg(help_heading = HEADING, long, value_name = "N")]
    steps: Option<u64>,
    /// Also accept an answer of another device class.
    #[arg(help_heading = HEADING, long)]
    approximate: bool,
}

/// The value of `--class`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ClassArg {
    Portable,
    /// The class of the best device of the node that answers.
    BestDevice,
    Device(Name),
}

impl FromStr for ClassArg {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "portable" => Ok(Self::Portable),
            "device" => Ok(Self::BestDevice),
            name if name.starts_with("gpu:") => {
                name.parse().map(Self::Device).map_err(|error| format!("{error}"))
            }
            _ => Err("use `portable`, `device`, or the name of a class, which begins with `gpu:`"
                .to_owned()),
        }
    }
}

/// Whether the extension is that of a GPU program: a shader or a manifest.
pub(crate) fn is_gpu(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "wgsl" || extension == "toml")
}

fn is_manifest(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "toml")
}

/// Adds the line of the mistake if a node has refused the program of the manifest at `path`.
pub(crate) fn locate(path: &Path, failure: Failure) -> Failure {
    if is_manifest(path) { manifest::locate(path, failure) } else { failure }
}

/// A buffer as `--bind` or a manifest describes it.
struct BufferSpec {
    binding: Binding,
    /// The content of an input.
    bytes: Option<Vec<u8>>,
    /// The name of the buffer that determines this one's size. If set, the index in the binding's
    /// `Size::Of` is a placeholder until `resolve_buffers` has run.
    size_from: Option<String>,
}

/// Builds the request. If the returned class is `BestDevice`, the caller must still pass the
/// request to [`with_best_device_class`]. `entry` names the shader's entry point; empty means
/// `main`.
pub(crate) fn build_request(
    path: &Path,
    entry: &str,
    args: &GpuArgs,
) -> Result<(Request, ClassArg), Failure> {
    let (program, inputs, class) = if is_manifest(path) {
        if !args.binds.is_empty() || args.groups.is_some() || !entry.is_empty() {
            return Err(usage_error("a manifest replaces --bind, --groups and --entry"));
        }
        manifest::read(path)?
    } else {
        let specs =
            args.binds.iter().map(|text| bind::parse(text)).collect::<Result<Vec<_>, Failure>>()?;
        let (bindings, inputs) = resolve_buffers(specs).map_err(|(_, failure)| failure)?;
        let groups = match &args.groups {
            Some(text) => Groups::Fixed(bind::parse_groups(text)?),
            None => default_groups(&bindings)?,
        };
        let entry = if entry.is_empty() { "main" } else { entry }.to_owned();
        let stages = vec![Stage { repeat: 1, dispatches: vec![Dispatch { entry, groups }] }];
        (GpuProgram { shader: read_text(path)?, bindings, stages }, inputs, ClassArg::Portable)
    };
    let mut request = program.request()?;
    for (name, bytes) in inputs {
        request = add_input(request, name.as_str(), bytes)?;
    }
    let class = args.class.clone().unwrap_or(class);
    match &class {
        // A new request is portable, and only the node knows which device is its best.
        ClassArg::Portable | ClassArg::BestDevice => {}
        ClassArg::Device(name) => request.class = Class::Device(name.clone()),
    }
    (request.options.approximate, request.options.steps) = (args.approximate, args.steps);
    Ok((request, class))
}

/// The encoded program of a manifest, and whether it is portable.
#[cfg(feature = "wasm")]
pub(crate) fn read_program(path: &Path) -> Result<(bytes::Bytes, bool), Failure> {
    if !is_manifest(path) {
        return Err(usage_error("a shader is compiled with its bindings; name its manifest"));
    }
    let (program, _, class) = manifest::read(path)?;
    Ok((program.encode()?.into(), class == ClassArg::Portable))
}

/// Sets the class of a request to that of the node's best device.
pub(crate) fn with_best_device_class(
    request: Request,
    devices: &Devices,
) -> Result<Request, Failure> {
    let no_device = || {
        EvalError::from(Refusal::NoDevice {
            wanted: "any device".to_owned(),
            why: devices.summary(),
        })
    };
    let class = devices.best_class().cloned().ok_or_else(no_device)?;
    Ok(request.class(Class::Device(class)))
}

/// Adds the content of an input buffer. Requests carry it as a file with the buffer's name, or as
/// standard input if that name is `stdin`.
fn add_input(request: Request, name: &str, bytes: Vec<u8>) -> Result<Request, Failure> {
    if name == "stdin" {
        return Ok(request.stdin(bytes));
    }
    request.file(name, bytes).map_err(|error| EvalError::from(error).into())
}

/// The names and bytes of input buffers.
type Inputs = Vec<(RelPath, Vec<u8>)>;

/// Splits buffers into bindings and input contents, and resolves each `size_from` to an index.
/// An error comes with the index of its buffer.
fn resolve_buffers(specs: Vec<BufferSpec>) -> Result<(Vec<Binding>, Inputs), (usize, Failure)> {
    let names: Vec<_> = specs.iter().map(|spec| spec.binding.name.clone()).collect();
    let (mut bindings, mut inputs) = (Vec::new(), Vec::new());
    for BufferSpec { mut binding, bytes, size_from } in specs {
        if let Some(size_from) = size_from {
            let other = names.iter().position(|name| name.as_str() == size_from);
            let index = other.and_then(|index| u32::try_from(index).ok());
            let index = index.ok_or_else(|| {
                let message = format!(
                    "there is no buffer `{size_from}`, which gives the size of `{}`",
                    binding.name.as_str()
                );
                (bindings.len(), usage_error(&message))
            })?;
            match &mut binding.kind {
                Kind::Output(Size::Of { binding, .. })
                | Kind::Scratch(Size::Of { binding, .. }) => *binding = index,
                Kind::Output(_) | Kind::Scratch(_) | Kind::Input | Kind::InOut => {}
            }
        }
        inputs.extend(bytes.map(|bytes| (binding.name.clone(), bytes)));
        bindings.push(binding);
    }
    Ok((bindings, inputs))
}

/// As many workgroups as the first output needs, with one invocation for every four bytes.
fn default_groups(bindings: &[Binding]) -> Result<Groups, Failure> {
    let output =
        bindings.iter().position(Binding::is_output).and_then(|index| u32::try_from(index).ok());
    let binding = output.ok_or_else(|| {
        usage_error("there is no output buffer; add one, for example with --bind 1=out:4096")
    })?;
    Ok(Groups::Cover { binding, stride: DEFAULT_STRIDE })
}

fn read_text(path: &Path) -> Result<String, Failure> {
    std::fs::read_to_string(path).map_err(|error| Failure::unreadable(path, &error))
}

fn usage_error(message: &str) -> Failure {
    Failure::new(exit::USAGE, message, "docs/reference/gpu.md has examples")
}
