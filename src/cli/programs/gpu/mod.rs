//! Builds the request that `evalmesh run` sends to the node for a GPU program: from a WGSL shader
//! with `--bind` options, or from a TOML manifest.
//!
//! GPUs differ in their results, for example for floats, so a request has a class. It says which
//! devices may share a cached answer: all of them (portable), or those of one device class, a
//! group of like GPUs with a name that begins with `gpu:`.

mod arrays;
mod bind;
pub(crate) mod devices;
mod manifest;

use std::path::Path;

use bytes::Bytes;

pub(crate) use self::arrays::{GpuRun, OutputFiles};
use crate::cli::{Failure, exit, note, printable};
use crate::error::EvalError;
use crate::evaluator::gpu::arrays::{ClassArg, Grid, Scalar, Variable, describe, npy};
use crate::evaluator::gpu::{Binding, Dispatch, GpuProgram, Groups, Kind, Size, Stage};
use crate::request::{Class, Program, RelPath, Request, Slot, Source};

/// The heading of these options in the help. clap needs it at each of them.
const HEADING: &str = "Options for GPU programs";

/// By default a shader is invoked once for each element of this many bytes: a `u32` or `f32`.
const DEFAULT_STRIDE: u32 = 4;

/// The options for GPU programs.
#[derive(Debug, clap::Args)]
pub(crate) struct GpuArgs {
    /// A buffer of a shader: `VARIABLE=KIND:VALUE` or `[GROUP.]BINDING[:NAME]=KIND:VALUE`. KIND is
    /// `in` or `inout` with a `.npy` or raw file, `out` or `scratch` with a size or the name of a
    /// like buffer, `npy` with the shape of an output such as `480x640`, or `u32`, `i32` or `f32`
    /// with numbers. May be repeated.
    #[arg(help_heading = HEADING, long = "bind", value_name = "BINDING")]
    binds: Vec<String>,
    /// Workgroups in x, y and z, for example `16,16` [default: one invocation for every four bytes
    /// of the first output; with named variables or arrays, for each of its elements].
    #[arg(help_heading = HEADING, long, value_name = "X[,Y[,Z]]")]
    groups: Option<String>,
    /// Invocations in x, y and z, or the name of a variable that gets one for each element.
    #[arg(help_heading = HEADING, long, value_name = "X[,Y[,Z]]|NAME", conflicts_with = "groups")]
    grid: Option<String>,
    /// Which devices must give the same answer: `portable` for all, `device` for those like the
    /// best one here or else at a peer, or a class that `evalmesh devices` lists [default: that of
    /// the manifest, else portable].
    #[arg(help_heading = HEADING, long, value_name = "CLASS")]
    class: Option<ClassArg>,
    /// Loop iterations that each invocation may take.
    #[arg(help_heading = HEADING, long, value_name = "N")]
    steps: Option<u64>,
    /// Also accept an answer of another device class.
    #[arg(help_heading = HEADING, long)]
    approximate: bool,
}

/// Whether the extension is that of a GPU program: a shader or a manifest.
pub(crate) fn is_gpu(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("wgsl"))
        || is_manifest(path)
}

fn is_manifest(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("toml"))
}

/// Adds the line of the mistake if a node has refused the program of the manifest at `path`.
pub(crate) fn locate(path: &Path, failure: Failure) -> Failure {
    if is_manifest(path) { manifest::locate(path, failure) } else { failure }
}

/// A buffer as `--bind` or a manifest describes it.
#[derive(Debug)]
struct BufferSpec {
    binding: Binding,
    /// The content of an input.
    bytes: Option<Bytes>,
    /// The file that has the content.
    file: Option<String>,
    /// The type of the content, if that is a list of numbers.
    numbers: Option<Scalar>,
    /// The shape of an output of the kind `npy`. Empty if `size_from` gives it.
    npy: Option<Vec<usize>>,
    /// Whether the binding's name is that of a variable, from which its numbers are taken.
    is_by_name: bool,
    /// The name of the buffer that determines this one's size. If set, the index in the binding's
    /// `Size::Of` is a placeholder until `resolve_buffers` has run.
    size_from: Option<String>,
}

impl BufferSpec {
    /// Whether it is only one member of a structure.
    fn is_member(&self) -> bool {
        self.is_by_name && self.binding.name.as_str().contains('.')
    }
}

/// Begins the request. The caller adds its files, and then completes it with [`GpuRun::bind`].
/// `entry` names the shader's entry point; empty means the default.
pub(crate) fn build_request(
    path: &Path,
    entry: &str,
    args: &GpuArgs,
    files: &[String],
) -> Result<(Request, GpuRun), Failure> {
    let entry = (!entry.is_empty()).then(|| entry.to_owned());
    let mut run = if is_manifest(path) {
        if !args.binds.is_empty() || args.groups.is_some() || args.grid.is_some() || entry.is_some()
        {
            return Err(usage_error("a manifest replaces --bind, --grid, --groups and --entry"));
        }
        let (program, buffers, class) = manifest::read(path)?;
        GpuRun {
            path: path.to_owned(),
            shader: program.shader.clone(),
            class,
            buffers,
            program: Some(program),
            entry,
            grid: Grid::default(),
            files: Vec::new(),
        }
    } else {
        from_options(path, entry, args)?
    };
    run.files = files.to_vec();
    if let Some(program) = &run.program {
        warn_of_flat_dispatch(program);
    }
    let mut request = match &run.program {
        Some(program) => program.request()?,
        // The program depends on the shapes of the inputs.
        None => Request::new(Program::gpu(Bytes::new())),
    };
    for spec in &run.buffers {
        if let Some(bytes) = spec.bytes.clone() {
            request = request.input(slot(&spec.binding.name), Source::Payload(bytes.into()));
        }
    }
    run.class = args.class.clone().unwrap_or(run.class);
    // A new request is portable, and only the node knows which device is its best.
    if let ClassArg::Device(name) = &run.class {
        request.class = Class::Device(name.clone());
    }
    request.options.approximate = args.approximate;
    request.options.steps = args.steps;
    Ok((request, run))
}

/// Version 0.1 ran such programs, and some of them are right. So they are not refused.
fn warn_of_flat_dispatch(program: &GpuProgram) {
    let dispatches = program.stages.iter().flat_map(|stage| &stage.dispatches);
    let covering: Vec<_> =
        dispatches.filter(|it| matches!(it.groups, Groups::Cover { .. })).collect();
    // The node reports what is wrong with a shader that cannot be described.
    if !covering.is_empty()
        && let Ok(interface) = describe(&program.shader)
        && let Some(flat) = covering.iter().find(|it| interface.may_read_y(&it.entry))
    {
        note!(
            "evalmesh: `{}` may read y or z, but gets workgroups only along x; give `groups`",
            printable(&flat.entry)
        );
    }
}

fn from_options(path: &Path, entry: Option<String>, args: &GpuArgs) -> Result<GpuRun, Failure> {
    let mut buffers: Vec<BufferSpec> = Vec::new();
    let shader = read_text(path)?;
    for text in &args.binds {
        let mut spec = bind::parse(text)?;
        if spec.is_by_name {
            let name = spec.binding.name.as_str();
            let interface = describe(&shader)?;
            let variable = interface.named(name).map_err(EvalError::from)?;
            if buffers.iter().any(|other| other.binding.name == spec.binding.name) {
                return Err(EvalError::from(variable.refuse(name, "it is given twice")).into());
            }
            spec.binding.group = variable.group;
            spec.binding.binding = variable.binding;
        }
        buffers.push(spec);
    }
    let groups = args.groups.as_deref().map(bind::parse_groups).transpose()?;
    let grid = match (&args.grid, groups) {
        (Some(text), _) => {
            bind::parse_lengths(text).map_or_else(|| Grid::Like(text.clone()), Grid::Invocations)
        }
        (None, Some(groups)) => Grid::Workgroups(groups.map(|count| count as usize).to_vec()),
        (None, None) => Grid::OfOutputs,
    };
    let is_of_arrays = |spec: &BufferSpec| {
        spec.is_by_name || spec.npy.is_some() || spec.bytes.as_deref().is_some_and(npy::is_npy)
    };
    let mut program = None;
    if args.grid.is_none() && !buffers.is_empty() && !buffers.iter().any(is_of_arrays) {
        let bindings = resolve_buffers(&buffers).map_err(|(_, failure)| failure)?;
        let groups = match groups {
            Some(groups) => Groups::Fixed(groups),
            None => default_groups(&shader, &bindings)?,
        };
        let entry = entry.as_deref().unwrap_or("main").to_owned();
        let stages = vec![Stage { repeat: 1, dispatches: vec![Dispatch { entry, groups }] }];
        program = Some(GpuProgram { shader: shader.clone(), bindings, stages });
    } else {
        check_distinct(&buffers)?;
    }
    let class = ClassArg::Portable;
    Ok(GpuRun {
        path: path.to_owned(),
        shader,
        class,
        buffers,
        program,
        entry,
        grid,
        files: Vec::new(),
    })
}

/// Only the members of a structure may share a binding, and nothing a name.
fn check_distinct(specs: &[BufferSpec]) -> Result<(), Failure> {
    let place = |it: &BufferSpec| (it.binding.group, it.binding.binding);
    for (index, spec) in specs.iter().enumerate() {
        let name = &spec.binding.name;
        for other in &specs[..index] {
            let are_members = spec.is_member() && other.is_member();
            if other.binding.name == *name || (place(other) == place(spec) && !are_members) {
                return Err(usage_error(&format!("the buffer `{}` is given twice", name.as_str())));
            }
        }
    }
    Ok(())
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

/// Where a request carries the content of the buffer with this name.
fn slot(name: &RelPath) -> Slot {
    if name.as_str() == "stdin" { Slot::Stdin } else { Slot::File(name.clone()) }
}

/// The bindings of buffers, with each `size_from` resolved to an index. An error comes with the
/// index of its buffer.
fn resolve_buffers(specs: &[BufferSpec]) -> Result<Vec<Binding>, (usize, Failure)> {
    let names: Vec<_> = specs.iter().map(|spec| spec.binding.name.clone()).collect();
    let mut bindings = Vec::new();
    for BufferSpec { binding, size_from, .. } in specs {
        let mut binding = binding.clone();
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
        bindings.push(binding);
    }
    Ok(bindings)
}

/// As many workgroups as the first output needs, with one invocation for each number.
fn default_groups(shader: &str, bindings: &[Binding]) -> Result<Groups, Failure> {
    let output =
        bindings.iter().position(Binding::is_output).and_then(|index| u32::try_from(index).ok());
    let binding = output.ok_or_else(|| {
        usage_error("there is no output buffer; add one, for example with --bind 1=out:4096")
    })?;
    Ok(Groups::Cover { binding, stride: default_stride(shader, &bindings[binding as usize])? })
}

/// Four bytes, unless that would leave half of an array of `f16` without invocations.
fn default_stride(shader: &str, covered: &Binding) -> Result<u32, EvalError> {
    // Describing a shader starts a process.
    if !shader.contains("f16") {
        return Ok(DEFAULT_STRIDE);
    }
    let has_halves = describe(shader)?.at(covered).is_ok_and(Variable::has_elements_of_two_bytes);
    Ok(if has_halves { 2 } else { DEFAULT_STRIDE })
}

fn read_text(path: &Path) -> Result<String, Failure> {
    let text = crate::windows_text::decode(&super::files::read(path)?);
    text.map_err(|error| Failure::unreadable(path, &error))
}

fn usage_error(message: &str) -> Failure {
    Failure::new(exit::USAGE, message, "docs/reference/gpu.md has examples")
}
