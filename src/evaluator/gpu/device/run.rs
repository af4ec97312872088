//! Runs programs on an open GPU, inside a worker process: compiles the shader, uploads the inputs,
//! submits the dispatches, and maps the outputs. Compiled programs and their buffers are cached.
//!
//! Shaders are instrumented to report two errors. Each invocation has a budget of *steps* (loop
//! iterations). A *portable* program, which must give identical results on every device, also
//! detects its own data races by recording accesses in extra GPU memory, the *shadow memory*.
//!
//! Invariant: a run that exceeds its step budget or detects a race returns an error and no outputs.

use std::collections::BTreeMap;
use std::io::Read;
use std::time::Duration;

use super::buffers::{BufferSet, Outputs};
use super::program::{CompiledProgram, ResolvedDispatch};
use super::tiles::{TILE_BYTES, Tile};
use super::{DeviceError, Gpu};
use crate::error::LimitHit;
use crate::evaluator::gpu::limits::{MAX_CACHED_PROGRAMS, MAX_PIPELINE_BYTES};
use crate::evaluator::gpu::program::GpuProgram;
use crate::evaluator::gpu::report::AdapterFacts;
use crate::evaluator::stopwatch::Stopwatch;
use crate::id::Digest;

/// A program with its inputs.
pub(in crate::evaluator::gpu) struct Task<'a> {
    /// An encoded [`GpuProgram`].
    pub(in crate::evaluator::gpu) program: &'a [u8],
    /// The byte lengths of the inputs, in the order of the program's bindings.
    pub(in crate::evaluator::gpu) lengths: &'a [u64],
    /// Yields the inputs back to back.
    pub(in crate::evaluator::gpu) inputs: &'a mut dyn Read,
    /// Whether the results must be equal on every device.
    pub(in crate::evaluator::gpu) portable: bool,
    /// The steps that each invocation may take in each dispatch.
    pub(in crate::evaluator::gpu) max_steps: u32,
}

/// The hash of an encoded program, and how it was compiled.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ProgramKey {
    digest: Digest,
    portable: bool,
    is_tiled: bool,
}

impl ProgramKey {
    fn untiled(program: &[u8], portable: bool) -> Self {
        Self { digest: Digest::of(program), portable, is_tiled: false }
    }
}

/// An open GPU with its caches.
pub(in crate::evaluator::gpu) struct Device {
    /// The driver's description of the GPU.
    pub(super) facts: AdapterFacts,
    /// Compiler versions, features and limits as text. The module `adapters` hashes it into the
    /// *device class*, the name shared by GPUs that give identical results.
    pub(super) class_input: String,
    /// The wgpu device and queue, and the limits that apply to them.
    pub(super) gpu: Gpu,
    /// The compiled programs. The cache is emptied when it is full.
    programs: BTreeMap<ProgramKey, CompiledProgram>,
    /// The buffers of each program's last successful run.
    cached_buffers: BTreeMap<ProgramKey, BufferSet>,
}

impl Device {
    pub(super) fn new(facts: AdapterFacts, class_input: String, gpu: Gpu) -> Self {
        Self { facts, class_input, gpu, programs: BTreeMap::new(), cached_buffers: BTreeMap::new() }
    }

    /// Runs a program. Returns the time on the device, and the outputs. The outputs keep a cached
    /// buffer mapped, so they must be dropped before the next run.
    pub(in crate::evaluator::gpu) fn run(
        &mut self,
        task: &mut Task<'_>,
    ) -> Result<(Duration, Outputs), DeviceError> {
        let mut key = ProgramKey::untiled(task.program, task.portable);
        if !self.programs.contains_key(&key) {
            self.insert(key, task.program, None)?;
        }
        // Whether tiles are needed depends on the inputs, and on the size of a workgroup.
        let untiled = &self.programs[&key];
        let dispatches = untiled.dispatches(&untiled.sizes(task.lengths)?)?;
        key.is_tiled = dispatches.iter().any(|dispatch| Tile::count(dispatch.workgroups) > 1);
        if !self.programs.contains_key(&key) {
            self.insert(key, task.program, None)?;
        }
        let buffers = self.take_buffers(key, task)?;
        let program = &self.programs[&key];
        let result = execute(&self.gpu, program, &buffers, task)?;
        self.cached_buffers.insert(key, buffers);
        Ok(result)
    }

    /// Compiles a program for later runs, with `cached` data of the driver. Returns the driver's
    /// data for it, if there is any.
    pub(in crate::evaluator::gpu) fn compile(
        &mut self,
        program: &[u8],
        portable: bool,
        cached: Option<&[u8]>,
    ) -> Result<Option<Vec<u8>>, DeviceError> {
        let cache = self.gpu.pipeline_cache(cached)?;
        self.insert(ProgramKey::untiled(program, portable), program, cache.as_ref())?;
        let data = cache.and_then(|cache| cache.get_data());
        Ok(data.filter(|data| data.len() as u64 <= MAX_PIPELINE_BYTES))
    }

    fn insert(
        &mut self,
        key: ProgramKey,
        program: &[u8],
        cache: Option<&wgpu::PipelineCache>,
    ) -> Result<(), DeviceError> {
        let program = GpuProgram::decode(program)?;
        let compiled = CompiledProgram::new(&self.gpu, program, key.portable, key.is_tiled, cache)?;
        if self.programs.len() >= MAX_CACHED_PROGRAMS {
            self.programs.clear();
            self.cached_buffers.clear();
        }
        // These are bound to the layouts of an earlier compilation.
        self.cached_buffers.remove(&key);
        self.programs.insert(key, compiled);
        Ok(())
    }

    /// Gets buffers for the compiled program `key`: its cached ones if the sizes match, else new
    /// ones. Evicts all cached buffers if the memory budget requires it.
    fn take_buffers(&mut self, key: ProgramKey, task: &Task<'_>) -> Result<BufferSet, DeviceError> {
        let program = &self.programs[&key];
        let sizes = program.sizes(task.lengths)?;
        if let Some(buffers) = self.cached_buffers.remove(&key)
            && buffers.sizes == sizes
        {
            return Ok(buffers);
        }
        let (needed_bytes, bound) = (
            sizes.iter().sum::<u64>() + program.shadow_layout(&sizes).bytes,
            self.gpu.limits.memory,
        );
        if needed_bytes > bound {
            return Err(LimitHit::DeviceMemory { bound }.into());
        }
        let cached_bytes: u64 = self.cached_buffers.values().map(BufferSet::bytes).sum();
        if cached_bytes + needed_bytes > bound {
            self.cached_buffers.clear();
        }
        BufferSet::new(&self.gpu, program, sizes)
    }
}

/// Runs a compiled program. Returns how long the device worked, and the outputs.
fn execute(
    gpu: &Gpu,
    program: &CompiledProgram,
    buffers: &BufferSet,
    task: &mut Task<'_>,
) -> Result<(Duration, Outputs), DeviceError> {
    let dispatches = program.dispatches(&buffers.sizes)?;
    let bindings = &program.program.bindings;
    gpu.with_error_scopes(|| {
        buffers.stage_inputs(gpu, task.max_steps, task.lengths, task.inputs)?;
        let watch = Stopwatch::start();
        let mut encoder =
            gpu.device.create_command_encoder(&wgpu::CommandEncoderDescriptor::default());
        buffers.encode_init(bindings, &mut encoder);
        match &buffers.tile {
            Some(tile) => encode_tiles(gpu, buffers, tile, &dispatches, &mut encoder),
            None => encode_whole(program, buffers, &dispatches, &mut encoder),
        }
        buffers.encode_download(bindings, &mut encoder);
        gpu.queue.submit([encoder.finish()]);
        let outputs = buffers.read_outputs(gpu, bindings)?;
        if outputs.ran_out_of_steps() {
            return Err(LimitHit::Steps { bound: u64::from(task.max_steps) }.into());
        }
        if let (Some(code), Some(detector)) = (outputs.race_code(), &program.race_detector) {
            return Err(detector.race_error(code).into());
        }
        Ok((watch.elapsed(), outputs))
    })
}

fn encode_whole(
    program: &CompiledProgram,
    buffers: &BufferSet,
    dispatches: &[ResolvedDispatch<'_>],
    encoder: &mut wgpu::CommandEncoder,
) {
    // Shadow memory must be cleared before each dispatch, which is possible only between passes.
    let dispatches_per_pass = if program.race_detector.is_some() { 1 } else { dispatches.len() };
    for pass_dispatches in dispatches.chunks(dispatches_per_pass.max(1)) {
        buffers.encode_clear_shadow(encoder);
        let mut pass = begin_pass(buffers, encoder);
        for ResolvedDispatch { pipeline, workgroups: [x, y, z], .. } in pass_dispatches {
            pass.set_pipeline(pipeline);
            pass.dispatch_workgroups(*x, *y, *z);
        }
    }
}

/// Encodes a pass for each tile, before which `tile_buffer` is filled from a table of all tiles.
fn encode_tiles(
    gpu: &Gpu,
    buffers: &BufferSet,
    tile_buffer: &wgpu::Buffer,
    dispatches: &[ResolvedDispatch<'_>],
    encoder: &mut wgpu::CommandEncoder,
) {
    let tiles = dispatches.iter().flat_map(|dispatch| Tile::split(dispatch.workgroups));
    let content: Vec<u8> = tiles.flat_map(Tile::encode).collect();
    let table = gpu.device.create_buffer(&wgpu::BufferDescriptor {
        label: None,
        size: content.len() as u64,
        usage: wgpu::BufferUsages::COPY_SRC | wgpu::BufferUsages::COPY_DST,
        mapped_at_creation: false,
    });
    gpu.queue.write_buffer(&table, 0, &content);
    let mut offset = 0;
    for dispatch in dispatches {
        // The tiles of a dispatch share their shadow memory, so races between them are found.
        buffers.encode_clear_shadow(encoder);
        for tile in Tile::split(dispatch.workgroups) {
            encoder.copy_buffer_to_buffer(&table, offset, tile_buffer, 0, TILE_BYTES);
            offset += TILE_BYTES;
            let [x, y, z] = tile.workgroups();
            let mut pass = begin_pass(buffers, encoder);
            pass.set_pipeline(dispatch.pipeline);
            pass.dispatch_workgroups(x, y, z);
        }
    }
}

fn begin_pass<'a>(
    buffers: &BufferSet,
    encoder: &'a mut wgpu::CommandEncoder,
) -> wgpu::ComputePass<'a> {
    let mut pass = encoder.begin_compute_pass(&wgpu::ComputePassDescriptor::default());
    for (group, bind_group) in &buffers.groups {
        pass.set_bind_group(*group, bind_group, &[]);
    }
    pass
}
