//! The GPU buffers and bind groups for running one program (a WGSL compute shader with its bindings
//! and dispatches) with inputs of given sizes. Used by the sibling module `run`.
//!
//! Besides one buffer per binding, a [`BufferSet`] has two staging buffers, `upload` and
//! `download`, and the *control buffer*, which the evaluator adds to every shader. The control
//! buffer starts with a header of [`CONTROL_HEADER_WORDS`] words, which passes a loop budget in and
//! error flags out. If the shader checks itself for data races, *shadow memory* follows, in which
//! it records the last access to each element of its writable buffers.
//!
//! A run calls [`BufferSet::stage_inputs`] and [`BufferSet::encode_init`], encodes its dispatches,
//! calls [`BufferSet::encode_download`], submits, and ends with [`BufferSet::read_outputs`].
//!
//! Sets are reused between runs, since allocating takes longer than many programs run. Invariant:
//! before the first dispatch every buffer holds its input or zeros, never data of an earlier run.

use std::io::Read;
use std::sync::mpsc::sync_channel;

use wgpu::{
    BindGroup, BindGroupDescriptor, BindGroupEntry, Buffer, BufferDescriptor, BufferUsages,
    BufferView, CommandEncoder, MapMode,
};

use super::program::{CompiledProgram, ShadowLayout};
use super::tiles::TILE_BYTES;
use super::{DeviceError, Gpu};
use crate::error::LimitHit;
use crate::evaluator::gpu::program::Binding;
use crate::evaluator::gpu::shader::{
    Access, CONTROL_GROUP, CONTROL_HEADER_WORDS, TILE_BINDING, control_word,
};

/// The size of the control buffer's header.
const CONTROL_HEADER_BYTES: u64 = CONTROL_HEADER_WORDS as u64 * 4;
/// Inputs reach this worker process through a pipe, and are read in chunks of the pipe's capacity.
const CHUNK_BYTES: usize = 64 * 1024;

/// All buffers for one run of a program.
pub(super) struct BufferSet {
    /// Bytes of each binding's buffer.
    pub(super) sizes: Vec<u64>,
    /// The buffer of each binding.
    buffers: Vec<Buffer>,
    control: Buffer,
    /// The tile buffer, if the program runs in tiles.
    pub(super) tile: Option<Buffer>,
    /// The size of the shadow memory, and where each checked buffer's part of it starts.
    shadow: ShadowLayout,
    /// The bind groups, each with its `@group` number.
    pub(super) groups: Vec<(u32, BindGroup)>,
    /// Staging for the control header, followed by the inputs.
    upload: Buffer,
    /// Staging for the control header, followed by the outputs.
    download: Buffer,
}

impl BufferSet {
    /// Allocates the buffers. `sizes` has the size of each binding in bytes. Fails if a binding or
    /// the control buffer exceeds the device's limit for one buffer.
    pub(super) fn new(
        gpu: &Gpu,
        program: &CompiledProgram,
        sizes: Vec<u64>,
    ) -> Result<Self, DeviceError> {
        let shadow = program.shadow_layout(&sizes);
        let control_bytes = CONTROL_HEADER_BYTES + shadow.bytes;
        // The shader indexes shadow memory with a `u32`.
        let index_overflows = control_bytes / 4 > u64::from(u32::MAX);
        if index_overflows
            || sizes.iter().chain([&control_bytes]).any(|size| *size > gpu.limits.buffer)
        {
            return Err(LimitHit::DeviceMemory { bound: gpu.limits.buffer }.into());
        }
        let buffer = |size, usage| {
            let descriptor =
                BufferDescriptor { label: None, size, usage, mapped_at_creation: false };
            gpu.device.create_buffer(&descriptor)
        };
        let storage = BufferUsages::STORAGE | BufferUsages::COPY_SRC | BufferUsages::COPY_DST;
        let staging_bytes = |wanted: fn(&Binding) -> bool| {
            let bindings = program.program.bindings.iter().zip(&sizes);
            let sizes = bindings.filter(|(binding, _)| wanted(binding)).map(|(_, size)| size);
            CONTROL_HEADER_BYTES + sizes.copied().map(aligned).sum::<u64>()
        };
        let (upload_bytes, download_bytes) =
            (staging_bytes(Binding::is_input), staging_bytes(Binding::is_output));
        gpu.with_error_scopes(|| {
            let buffers: Vec<_> = program
                .resources
                .iter()
                .zip(&sizes)
                .map(|(resource, size)| match resource.access {
                    Access::Uniform => {
                        buffer(*size, BufferUsages::UNIFORM | BufferUsages::COPY_DST)
                    }
                    Access::Read | Access::ReadWrite => buffer(*size, storage),
                })
                .collect();
            let control = buffer(control_bytes, storage);
            let tile = program
                .is_tiled
                .then(|| buffer(TILE_BYTES, BufferUsages::UNIFORM | BufferUsages::COPY_DST));
            let groups = bind_groups(gpu, program, &buffers, &control, tile.as_ref());
            let upload = buffer(upload_bytes, BufferUsages::MAP_WRITE | BufferUsages::COPY_SRC);
            let download = buffer(download_bytes, BufferUsages::MAP_READ | BufferUsages::COPY_DST);
            Ok(Self { sizes, buffers, control, tile, shadow, groups, upload, download })
        })
    }

    /// The bytes that count against the device's memory budget: bindings and shadow memory.
    pub(super) fn bytes(&self) -> u64 {
        self.sizes.iter().sum::<u64>() + self.shadow.bytes
    }

    /// Writes the control header and the zero-padded inputs to the upload buffer. `max_steps` is
    /// each invocation's budget of loop iterations. `inputs` yields the inputs back to back, with
    /// these `lengths`.
    pub(super) fn stage_inputs(
        &self,
        gpu: &Gpu,
        max_steps: u32,
        lengths: &[u64],
        inputs: &mut dyn Read,
    ) -> Result<(), DeviceError> {
        map(gpu, &self.upload, MapMode::Write)?;
        let view = self.upload.get_mapped_range_mut(..);
        let mut view = view.map_err(|error| DeviceError::Lost(error.to_string()))?;
        let mut header = [0; CONTROL_HEADER_WORDS];
        header[control_word::MAX_STEPS as usize] = max_steps;
        let offset_words = &mut header[control_word::SHADOW_OFFSETS as usize..];
        for (word, start) in offset_words.iter_mut().zip(&self.shadow.offsets) {
            *word = u32::try_from(*start).unwrap_or(u32::MAX);
        }
        let header: Vec<u8> = header.into_iter().flat_map(u32::to_le_bytes).collect();
        view.slice(..header.len()).copy_from_slice(&header);
        let (mut offset, mut chunk) = (header.len(), vec![0; CHUNK_BYTES]);
        for len in lengths {
            let mut remaining = usize::try_from(*len).unwrap_or(usize::MAX);
            let padded_end = offset + remaining.next_multiple_of(8);
            while remaining > 0 {
                let chunk = &mut chunk[..remaining.min(CHUNK_BYTES)];
                let read = inputs.read_exact(chunk);
                read.map_err(|error| DeviceError::Lost(format!("no more inputs: {error}")))?;
                view.slice(offset..offset + chunk.len()).copy_from_slice(chunk);
                offset += chunk.len();
                remaining -= chunk.len();
            }
            view.slice(offset..padded_end).fill(0);
            offset = padded_end;
        }
        drop(view);
        self.upload.unmap();
        Ok(())
    }

    /// Encodes commands that copy the header and inputs from the upload buffer, and zero all other
    /// bindings.
    pub(super) fn encode_init(&self, bindings: &[Binding], encoder: &mut CommandEncoder) {
        encoder.copy_buffer_to_buffer(&self.upload, 0, &self.control, 0, CONTROL_HEADER_BYTES);
        let mut offset = CONTROL_HEADER_BYTES;
        for ((binding, buffer), size) in bindings.iter().zip(&self.buffers).zip(&self.sizes) {
            if binding.is_input() {
                encoder.copy_buffer_to_buffer(&self.upload, offset, buffer, 0, *size);
                offset += aligned(*size);
            } else {
                encoder.clear_buffer(buffer, 0, Some(*size));
            }
        }
    }

    /// Encodes a reset of the shadow memory. Needed before each dispatch, because accesses in
    /// different dispatches do not race.
    pub(super) fn encode_clear_shadow(&self, encoder: &mut CommandEncoder) {
        if self.shadow.bytes > 0 {
            encoder.clear_buffer(&self.control, CONTROL_HEADER_BYTES, Some(self.shadow.bytes));
        }
    }

    /// Encodes commands that copy the control header and the outputs to the download buffer.
    pub(super) fn encode_download(&self, bindings: &[Binding], encoder: &mut CommandEncoder) {
        encoder.copy_buffer_to_buffer(&self.control, 0, &self.download, 0, CONTROL_HEADER_BYTES);
        let mut offset = CONTROL_HEADER_BYTES;
        for ((binding, buffer), size) in bindings.iter().zip(&self.buffers).zip(&self.sizes) {
            if binding.is_output() {
                encoder.copy_buffer_to_buffer(buffer, 0, &self.download, offset, *size);
                offset += aligned(*size);
            }
        }
    }

    /// Waits for the device and maps the outputs.
    pub(super) fn read_outputs(
        &self,
        gpu: &Gpu,
        bindings: &[Binding],
    ) -> Result<Outputs, DeviceError> {
        map(gpu, &self.download, MapMode::Read)?;
        let view = self.download.get_mapped_range(..);
        let view = Some(view.map_err(|error| DeviceError::Lost(error.to_string()))?);
        let sizes = bindings.iter().zip(&self.sizes).filter(|(binding, _)| binding.is_output());
        let sizes = sizes.filter_map(|(_, size)| usize::try_from(*size).ok()).collect();
        Ok(Outputs { buffer: self.download.clone(), view, sizes })
    }
}

/// The outputs of a run, in the mapped download buffer.
pub(in crate::evaluator::gpu) struct Outputs {
    buffer: Buffer,
    /// The mapped memory. Present until this is dropped.
    view: Option<BufferView>,
    /// Bytes of each output.
    sizes: Vec<usize>,
}

impl Outputs {
    fn bytes(&self) -> &[u8] {
        self.view.as_deref().unwrap_or_default()
    }

    /// Whether an invocation exceeded its budget of loop iterations.
    pub(super) fn ran_out_of_steps(&self) -> bool {
        self.header_word(control_word::OUT_OF_STEPS) != 0
    }

    /// The code with which the shader reported a data race, if it did. `RaceDetector::race_error`
    /// decodes it.
    pub(super) fn race_code(&self) -> Option<u32> {
        Some(self.header_word(control_word::RACE_CODE)).filter(|code| *code != 0)
    }

    fn header_word(&self, index: u32) -> u32 {
        let (words, _) = self.bytes().as_chunks();
        words.get(index as usize).map_or(0, |word| u32::from_le_bytes(*word))
    }

    /// The outputs in the order of the program's bindings.
    pub(in crate::evaluator::gpu) fn payloads(&self) -> Vec<&[u8]> {
        let mut offset = CONTROL_HEADER_WORDS * 4;
        let mut next = |size: &usize| {
            let output = &self.bytes()[offset..offset + size];
            offset += size.next_multiple_of(8);
            output
        };
        self.sizes.iter().map(&mut next).collect()
    }
}

impl Drop for Outputs {
    fn drop(&mut self) {
        // The view must be dropped before the buffer is unmapped.
        self.view = None;
        self.buffer.unmap();
    }
}

impl Drop for BufferSet {
    /// Frees the memory at once; otherwise wgpu would do so at some later call.
    fn drop(&mut self) {
        let internal = [&self.control, &self.upload, &self.download];
        self.buffers.iter().chain(internal).for_each(Buffer::destroy);
    }
}

/// Maps a buffer, which first waits for everything that was submitted.
fn map(gpu: &Gpu, buffer: &Buffer, mode: MapMode) -> Result<(), DeviceError> {
    let (done, mapped) = sync_channel(1);
    buffer.map_async(mode, .., move |result| drop(done.try_send(result)));
    gpu.wait()?;
    match mapped.try_recv() {
        Ok(Ok(())) => Ok(()),
        Ok(Err(error)) => Err(DeviceError::Lost(format!("a buffer cannot be mapped: {error}"))),
        Err(_) => Err(DeviceError::Lost("a buffer was not mapped".to_owned())),
    }
}

/// Creates the bind groups, each with its `@group` number. `buffers` parallels `program.resources`,
/// which has the shader's variable for each binding.
fn bind_groups(
    gpu: &Gpu,
    program: &CompiledProgram,
    buffers: &[Buffer],
    control: &Buffer,
    tile: Option<&Buffer>,
) -> Vec<(u32, BindGroup)> {
    let group = |(number, layout): &(u32, wgpu::BindGroupLayout)| {
        let in_group = program.resources.iter().zip(buffers);
        let in_group = in_group.filter(|(resource, _)| resource.group == *number);
        let mut entries: Vec<_> = in_group
            .map(|(resource, buffer)| BindGroupEntry {
                binding: resource.binding,
                resource: buffer.as_entire_binding(),
            })
            .collect();
        if *number == CONTROL_GROUP {
            entries.push(BindGroupEntry { binding: 0, resource: control.as_entire_binding() });
            if let Some(tile) = tile {
                let resource = tile.as_entire_binding();
                entries.push(BindGroupEntry { binding: TILE_BINDING, resource });
            }
        }
        let descriptor = BindGroupDescriptor { label: None, layout, entries: &entries };
        (*number, gpu.device.create_bind_group(&descriptor))
    };
    program.layouts.iter().map(group).collect()
}

/// Inputs and outputs begin at multiples of eight bytes in the upload and download buffers, as
/// mapped ranges must.
fn aligned(len: u64) -> u64 {
    len.next_multiple_of(8)
}
