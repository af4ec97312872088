//! Compiles a [`GpuProgram`] (a WGSL shader with its bindings and dispatches) for one device, and
//! works out the buffer sizes and workgroup counts with which `run` executes it.
//!
//! Compiling validates and rewrites the shader, matches its variables with the program's bindings,
//! and creates a pipeline for each entry point in use.
//!
//! The rewritten shader has one extra binding, the *control buffer*, whose header holds a limit on
//! loop iterations and error flags. A *portable* program, which must give identical results on
//! every device, also checks itself for data races while it runs. It records its accesses to each
//! *cell* (a 32-bit scalar) in *shadow memory*, which follows that header.

use std::collections::BTreeMap;

use wgpu::{
    BindGroupLayout, BindGroupLayoutDescriptor, BindGroupLayoutEntry, BindingType,
    BufferBindingType, ComputePipeline, ComputePipelineDescriptor, PipelineLayoutDescriptor,
    ShaderModuleDescriptor, ShaderSource, ShaderStages,
};

use super::tiles::{TILE_BYTES, Tile};
use super::{DeviceError, Gpu};
use crate::compact::CollectMap;
use crate::error::{EvalError, Refusal};
use crate::evaluator::gpu::limits;
use crate::evaluator::gpu::program::{Binding, Dispatch, GpuProgram, Groups, Kind};
use crate::evaluator::gpu::shader::{
    self, Access, CONTROL_GROUP, CONTROL_HEADER_WORDS, Features, PreparedShader, RaceDetector,
    Resource, TILE_BINDING,
};

/// A program that is ready to run on one device.
pub(super) struct CompiledProgram {
    pub(super) program: GpuProgram,
    /// The shader's variable for each of `program.bindings`, in the same order.
    pub(super) resources: Vec<Resource>,
    /// The layout of each bind group in use, with its `@group` number. The control buffer's group
    /// is last.
    pub(super) layouts: Vec<(u32, BindGroupLayout)>,
    /// The pipeline of each entry point, and the size of its workgroups.
    pipelines: BTreeMap<String, (ComputePipeline, [u32; 3])>,
    /// The variables that the shader checks for data races. `None` if it checks none.
    pub(super) race_detector: Option<RaceDetector>,
    /// Whether the shader reads the tile buffer.
    pub(super) is_tiled: bool,
}

/// A dispatch whose workgroup count is known.
#[derive(Clone, Copy)]
pub(super) struct ResolvedDispatch<'a> {
    pub(super) pipeline: &'a ComputePipeline,
    /// The number of workgroups in x, y and z.
    pub(super) workgroups: [u32; 3],
    /// The number of invocations in all workgroups together.
    invocations: u64,
}

impl CompiledProgram {
    /// Compiles a program. If it is to be `portable`, refuses a shader whose results may differ
    /// between devices. Races are noticed only when the program runs.
    pub(super) fn new(
        gpu: &Gpu,
        program: GpuProgram,
        portable: bool,
        is_tiled: bool,
        cache: Option<&wgpu::PipelineCache>,
    ) -> Result<Self, DeviceError> {
        let f16 = gpu.device.features().contains(wgpu::Features::SHADER_F16);
        let features = Features { subgroups: gpu.limits.subgroups, f16 };
        let PreparedShader { mut module, resources, entries, race_detector } =
            shader::prepare(&program.shader, features, portable)?;
        if is_tiled {
            shader::run_in_tiles(&mut module);
        }
        if let Some(bound) = gpu.max_branches {
            shader::check_branches(&module, bound)?;
        }
        race_detector.as_ref().map_or(Ok(()), |race_detector| {
            race_detector.check_workgroup_memory(gpu.limits.workgroup_bytes)
        })?;
        let resources = match_bindings(&program, &resources, is_tiled)?;
        let find_entry = |name: &str| {
            let found = entries.iter().find(|(entry, _)| entry == name).cloned();
            found.ok_or_else(|| Refusal::Entry {
                entry: name.to_owned(),
                why: format!("the shader has {}", entry_names(&entries)),
            })
        };
        let used_entries =
            program.entries().map(find_entry).collect::<Result<Vec<_>, Refusal>>()?;
        let layouts = bind_group_layouts(gpu, &resources, race_detector.is_some(), is_tiled)?;
        let pipelines = gpu.with_error_scopes(|| {
            let source = ShaderSource::Naga(std::borrow::Cow::Owned(module));
            let module =
                gpu.device.create_shader_module(ShaderModuleDescriptor { label: None, source });
            let by_group = |group| {
                layouts.iter().find(|(number, _)| *number == group).map(|(_, layout)| layout)
            };
            let groups: Vec<_> = (0..=CONTROL_GROUP).map(by_group).collect();
            let layout = gpu.device.create_pipeline_layout(&PipelineLayoutDescriptor {
                label: None,
                bind_group_layouts: &groups,
                immediate_size: 0,
            });
            let pipeline = |(name, size): (String, [u32; 3])| {
                let pipeline = gpu.device.create_compute_pipeline(&ComputePipelineDescriptor {
                    label: None,
                    layout: Some(&layout),
                    module: &module,
                    entry_point: Some(&name),
                    compilation_options: wgpu::PipelineCompilationOptions::default(),
                    cache,
                });
                (name, (pipeline, size))
            };
            Ok(used_entries.into_iter().map(pipeline).collect_map())
        })?;
        Ok(Self { program, resources, layouts, pipelines, race_detector, is_tiled })
    }

    /// Lays out the shadow memory, given the size in bytes of each binding.
    pub(super) fn shadow_layout(&self, sizes: &[u64]) -> ShadowLayout {
        let mut shadow = ShadowLayout { offsets: Vec::new(), bytes: 0 };
        for (group, binding) in self.race_detector.iter().flat_map(RaceDetector::buffers) {
            let is_this_buffer =
                |resource: &Resource| (resource.group, resource.binding) == (group, binding);
            let size =
                self.resources.iter().zip(sizes).find(|(resource, _)| is_this_buffer(resource));
            let shadow_words_per_cell =
                self.race_detector.as_ref().map_or(0, RaceDetector::shadow_words_per_cell);
            shadow.offsets.push(shadow.bytes / 4);
            shadow.bytes += size.map_or(0, |(_, size)| size * shadow_words_per_cell);
        }
        if self.race_detector.is_some() {
            // A runtime-sized array needs at least one element, even if no buffer is checked.
            shadow.bytes = shadow.bytes.max(4);
        }
        shadow
    }

    /// The size in bytes of each binding, given the lengths of the inputs in binding order. Fails
    /// if a size does not fit the shader's variable.
    pub(super) fn sizes(&self, input_lengths: &[u64]) -> Result<Vec<u64>, EvalError> {
        let inputs = self.program.bindings.iter().filter(|binding| binding.is_input());
        let lengths: BTreeMap<_, _> = inputs
            .zip(input_lengths)
            .map(|(binding, len)| (binding.name.as_str(), *len))
            .collect_map();
        let sizes = self.program.sizes(|name| lengths.get(name).copied())?;
        for ((binding, resource), size) in
            self.program.bindings.iter().zip(&self.resources).zip(&sizes)
        {
            let why = if *size < resource.bytes {
                format!(
                    "it has {size} bytes, the shader's variable {} ({resource})",
                    resource.bytes
                )
            } else if resource.access == Access::Uniform && *size > limits::MAX_UNIFORM_BYTES {
                let bound = limits::MAX_UNIFORM_BYTES;
                format!("it has {size} bytes, a uniform at most {bound} ({resource})")
            } else {
                continue;
            };
            return Err(Refusal::Binding { name: binding.name.as_str().to_owned(), why }.into());
        }
        Ok(sizes)
    }

    /// All dispatches of a run in order, with repeats expanded. `sizes` has the bytes of each
    /// binding.
    pub(super) fn dispatches(&self, sizes: &[u64]) -> Result<Vec<ResolvedDispatch<'_>>, EvalError> {
        let mut all = Vec::new();
        let mut invocations = 0_u64;
        for stage in &self.program.stages {
            let one_repetition = stage
                .dispatches
                .iter()
                .map(|dispatch| self.resolve_dispatch(dispatch, sizes))
                .collect::<Result<Vec<_>, _>>()?;
            for dispatch in &one_repetition {
                let with_repeats = dispatch.invocations.saturating_mul(u64::from(stage.repeat));
                invocations = invocations.saturating_add(with_repeats);
            }
            let bound = limits::MAX_INVOCATIONS;
            if invocations > bound {
                return Err(Refusal::TooLarge {
                    rule: "invocations of all dispatches".to_owned(),
                    found: invocations,
                    bound,
                }
                .into());
            }
            for _ in 0..stage.repeat {
                all.extend_from_slice(&one_repetition);
            }
        }
        let found = all.iter().map(|dispatch| Tile::count(dispatch.workgroups)).sum();
        if found > limits::MAX_DISPATCHES {
            let rule = "dispatches, with large ones split".to_owned();
            return Err(Refusal::TooLarge { rule, found, bound: limits::MAX_DISPATCHES }.into());
        }
        Ok(all)
    }

    /// Finds the pipeline of a dispatch and computes its workgroup count.
    fn resolve_dispatch(
        &self,
        dispatch: &Dispatch,
        sizes: &[u64],
    ) -> Result<ResolvedDispatch<'_>, EvalError> {
        let missing = || Refusal::Entry {
            entry: dispatch.entry.clone(),
            why: "it was not compiled".to_owned(),
        };
        let (pipeline, group_size) = self.pipelines.get(&dispatch.entry).ok_or_else(missing)?;
        let groups = match dispatch.groups {
            Groups::Fixed(groups) => groups,
            // One invocation for every `stride` bytes of the buffer.
            Groups::Cover { binding, stride } => {
                let bytes = sizes.get(binding as usize).copied().unwrap_or(0);
                let groups =
                    bytes.div_ceil(u64::from(stride)).div_ceil(u64::from(group_size[0])).max(1);
                [u32::try_from(groups).unwrap_or(u32::MAX), 1, 1]
            }
        };
        // The id of an invocation has 32 bits for each direction.
        for (count, size) in groups.iter().zip(group_size) {
            let found = u64::from(*count) * u64::from(*size);
            if found >= u64::from(u32::MAX) {
                let rule = "invocations in one direction".to_owned();
                return Err(Refusal::TooLarge { rule, found, bound: (u32::MAX - 1).into() }.into());
            }
        }
        let product = |counts: &[u32]| {
            counts.iter().fold(1_u64, |product, count| product.saturating_mul(u64::from(*count)))
        };
        let group_count = product(&groups);
        if group_count > limits::MAX_WORKGROUPS {
            let rule = "workgroups of a dispatch".to_owned();
            let bound = limits::MAX_WORKGROUPS;
            return Err(Refusal::TooLarge { rule, found: group_count, bound }.into());
        }
        // The race detector has a fixed number of bits to identify a workgroup.
        if self.race_detector.is_some() && group_count > limits::MAX_RACE_CHECKED_WORKGROUPS {
            let rule =
                "workgroups of a portable dispatch (`--class device` allows more)".to_owned();
            return Err(Refusal::TooLarge {
                rule,
                found: group_count,
                bound: limits::MAX_RACE_CHECKED_WORKGROUPS,
            }
            .into());
        }
        let invocations = group_count.saturating_mul(product(group_size));
        Ok(ResolvedDispatch { pipeline, workgroups: groups, invocations })
    }
}

/// Returns the shader's variable for each binding. Fails unless they match one to one.
fn match_bindings(
    program: &GpuProgram,
    resources: &[Resource],
    is_tiled: bool,
) -> Result<Vec<Resource>, Refusal> {
    let unbound = resources
        .iter()
        .find(|resource| !program.bindings.iter().any(|binding| is_same_slot(binding, resource)));
    if let Some(resource) = unbound {
        let name = format!("@group({}) @binding({})", resource.group, resource.binding);
        return Err(Refusal::Binding {
            name,
            why: format!("the shader has {resource}, and nothing is bound to it"),
        });
    }
    let uniforms = resources.iter().filter(|resource| resource.access == Access::Uniform).count();
    for (rule, found, bound) in [
        ("storage buffers", resources.len() - uniforms, limits::MAX_STORAGE_BINDINGS),
        ("uniform buffers", uniforms, limits::MAX_UNIFORM_BINDINGS),
        (
            "uniform buffers, with that of a dispatch in pieces,",
            uniforms + usize::from(is_tiled),
            limits::MAX_UNIFORM_BINDINGS,
        ),
    ] {
        if found > bound {
            let rule = rule.to_owned();
            return Err(Refusal::TooLarge { rule, found: found as u64, bound: bound as u64 });
        }
    }
    let find_variable = |binding: &Binding| {
        let refuse = |why: &str| Refusal::Binding {
            name: binding.name.as_str().to_owned(),
            why: why.to_owned(),
        };
        let mut found = resources.iter().filter(|resource| is_same_slot(binding, resource));
        let resource = found.next().ok_or_else(|| {
            let all: Vec<_> = resources.iter().map(Resource::to_string).collect();
            refuse(&format!(
                "the shader has no variable at @group({}) @binding({}), only {}",
                binding.group,
                binding.binding,
                all.join(", ")
            ))
        })?;
        if let Some(other) = found.next() {
            return Err(refuse(&format!(
                "the shader has two variables there: {resource}, {other}"
            )));
        }
        // The shader must be able to write every buffer that is not a pure input.
        match (&binding.kind, resource.access) {
            (Kind::Input, _) | (_, Access::ReadWrite) => Ok(resource.clone()),
            (_, Access::Read | Access::Uniform) => Err(refuse(&format!(
                "the shader only reads it: say `var<storage, read_write>` for {resource}"
            ))),
        }
    };
    program.bindings.iter().map(find_variable).collect()
}

fn is_same_slot(binding: &Binding, resource: &Resource) -> bool {
    (binding.group, binding.binding) == (resource.group, resource.binding)
}

/// The layout of each bind group, by the group's number.
fn bind_group_layouts(
    gpu: &Gpu,
    resources: &[Resource],
    has_shadow: bool,
    is_tiled: bool,
) -> Result<Vec<(u32, BindGroupLayout)>, DeviceError> {
    let mut entries: BTreeMap<u32, Vec<BindGroupLayoutEntry>> = BTreeMap::new();
    // The control buffer holds at least its header, plus one word if there is shadow memory.
    let control_bytes = (CONTROL_HEADER_WORDS + usize::from(has_shadow)) as u64 * 4;
    let added = |binding, access, bytes| Resource {
        name: String::new(),
        line: 0,
        group: CONTROL_GROUP,
        binding,
        access,
        bytes,
    };
    let control = added(0, Access::ReadWrite, control_bytes);
    let tile = is_tiled.then(|| added(TILE_BINDING, Access::Uniform, TILE_BYTES));
    for resource in resources.iter().chain([&control]).chain(&tile) {
        let ty = match resource.access {
            Access::Uniform => BufferBindingType::Uniform,
            Access::Read => BufferBindingType::Storage { read_only: true },
            Access::ReadWrite => BufferBindingType::Storage { read_only: false },
        };
        entries.entry(resource.group).or_default().push(BindGroupLayoutEntry {
            binding: resource.binding,
            visibility: ShaderStages::COMPUTE,
            ty: BindingType::Buffer {
                ty,
                has_dynamic_offset: false,
                min_binding_size: std::num::NonZeroU64::new(resource.bytes),
            },
            count: None,
        });
    }
    let layout = |(group, entries): (u32, Vec<BindGroupLayoutEntry>)| {
        (
            group,
            gpu.device.create_bind_group_layout(&BindGroupLayoutDescriptor {
                label: None,
                entries: &entries,
            }),
        )
    };
    gpu.with_error_scopes(|| Ok(entries.into_iter().map(layout).collect()))
}

/// The names of the first few entry points, for an error message.
fn entry_names(entries: &[(String, [u32; 3])]) -> String {
    match entries {
        [] => "no compute entry point".to_owned(),
        entries => entries
            .iter()
            .take(8)
            .map(|(name, _)| format!("`{}`", shader::truncate_for_error(name)))
            .collect::<Vec<_>>()
            .join(", "),
    }
}

/// The layout of the shadow memory in the control buffer.
pub(super) struct ShadowLayout {
    /// Where the shadow of each checked buffer begins, in 32-bit words after the header.
    pub(super) offsets: Vec<u64>,
    /// The total size of the shadow memory.
    pub(super) bytes: u64,
}
