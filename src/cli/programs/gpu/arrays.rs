//! Completes the request for a shader once all its inputs are known, and writes `.npy` outputs.
//!
//! A manifest, or buffers that are given by number and in bytes, describe a whole program. It runs
//! as it is. With names, shapes or `.npy` files, the program is derived from the arrays instead.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::{BufferSpec, locate};
use crate::cli::{Failure, note};
use crate::error::{EvalError, Refusal};
use crate::evaluator::gpu::arrays::{
    Arguments, Array, ClassArg, Extent, Grid, Interface, Output, Value, Variable, describe, npy,
};
use crate::evaluator::gpu::{Dispatch, GpuProgram, Groups, Kind, Size};
use crate::program_inputs::inner_name;
use crate::reply::{OutputFile, Payload, Reply};
use crate::request::{Request, Slot, Source};

/// A GPU program as the command line describes it.
pub(crate) struct GpuRun {
    pub(super) path: PathBuf,
    pub(super) shader: String,
    pub(super) class: ClassArg,
    pub(super) buffers: Vec<BufferSpec>,
    /// The program, if it is described in full.
    pub(super) program: Option<GpuProgram>,
    pub(super) entry: Option<String>,
    pub(super) grid: Grid,
    /// The values of `--file`.
    pub(super) files: Vec<String>,
}

/// The outputs of a run, each with the name of its file.
pub(crate) struct OutputFiles {
    outputs: Vec<(String, Output)>,
    are_npy: bool,
}

impl GpuRun {
    pub(crate) fn is_for_best_device(&self) -> bool {
        self.class == ClassArg::BestDevice
    }

    /// Whether it has an input `stdin` that nothing else fills.
    pub(crate) fn takes_stdin(&self) -> bool {
        let is_open = |spec: &BufferSpec| {
            let is_input = matches!(spec.binding.kind, Kind::Input | Kind::InOut);
            is_input && spec.bytes.is_none() && spec.binding.name.as_str() == "stdin"
        };
        self.buffers.iter().any(is_open)
            && !self.files.iter().any(|it| it.split('=').next() == Some("stdin"))
    }

    /// Whether the checks of its inputs need their bytes.
    pub(crate) fn reads(&self, input: &[u8]) -> bool {
        let is_list = |it: &BufferSpec| it.numbers.is_some() && it.bytes.as_deref() == Some(input);
        self.program.is_none() || npy::is_npy(input) || self.buffers.iter().any(is_list)
    }

    /// Otherwise the program is described in full, and takes any bytes.
    fn is_of_arrays(&self, request: &Request) -> bool {
        self.program.is_none()
            || request.payloads().filter_map(Payload::bytes).any(|it| npy::is_npy(it))
    }

    /// Refuses a file whose name promises numbers that the shader would not see.
    fn check_file(path: &str, content: &[u8]) -> Result<(), Failure> {
        if npy::is_npy(content) {
            return Ok(());
        }
        let extension = Path::new(path).extension().unwrap_or_default();
        if ["npy", "npz", "csv", "tsv", "txt", "json", "gz"]
            .iter()
            .any(|it| extension.eq_ignore_ascii_case(it))
        {
            return Err(super::usage_error(&format!(
                "`{path}` is no array: save it with `numpy.save`, or name it *.bin for raw bytes"
            )));
        }
        Ok(())
    }

    /// As [`Self::check_file`], for an input of a request.
    pub(crate) fn check_input(
        &self,
        request: &Request,
        name: &str,
        path: &str,
    ) -> Result<(), Failure> {
        let name = inner_name(name)?;
        let Some((_, payload)) = inputs(request).find(|it| it.0 == name) else { return Ok(()) };
        if !self.is_of_arrays(request) {
            return Ok(());
        }
        Self::check_file(path, payload.bytes().map_or(&[], |it| &it[..]))
    }

    /// The request for the node. There are no files if its answer is shown as it is.
    pub(crate) fn bind(
        &self,
        mut request: Request,
    ) -> Result<(Request, Option<OutputFiles>), Failure> {
        // As for any other name, a file takes the place of a manifest's own content.
        let has_own = |it: &BufferSpec| it.binding.name.as_str() == "stdin" && it.bytes.is_some();
        let is_file = |it: &Slot| matches!(it, Slot::File(name) if name.as_str() == "stdin");
        if self.buffers.iter().any(has_own) && request.inputs.keys().any(is_file) {
            request.inputs.remove(&Slot::Stdin);
        }
        for (index, text) in self.files.iter().enumerate() {
            let (name, path) = text.split_once('=').unwrap_or((text, text));
            let name = &*inner_name(name)?;
            let mut bound = self.buffers.iter().map(|spec| spec.binding.name.as_str());
            if self.program.is_none() && bound.any(|it| it == name) {
                return Err(super::usage_error(&format!("`{name}` has both --bind and --file")));
            }
            let is_repeated = self.files[..index]
                .iter()
                .filter_map(|it| inner_name(it.split('=').next()?).ok())
                .any(|it| it == name);
            let is_bound = self
                .buffers
                .iter()
                .any(|it| it.bytes.is_some() && it.binding.name.as_str() == name)
                && !super::is_manifest(&self.path);
            if (is_repeated || is_bound) && self.is_of_arrays(&request) {
                return Err(super::usage_error(&format!("the buffer `{name}` is given twice")));
            }
            self.check_input(&request, name, path)?;
        }
        for spec in &self.buffers {
            if let Some(path) = &spec.file {
                self.check_input(&request, spec.binding.name.as_str(), path)?;
            }
        }
        self.checked(request).map_err(|error| locate(&self.path, error.into()))
    }

    fn checked(&self, mut request: Request) -> Result<(Request, Option<OutputFiles>), EvalError> {
        for spec in &self.buffers {
            if let (Some(given), Some(list)) = (spec.numbers, &spec.bytes)
                && !spec.is_member()
                // A file may have replaced the list.
                && inputs(&request).any(|(_, it)| it.bytes() == Some(list))
            {
                let interface = describe(&self.shader)?;
                let name = spec.binding.name.as_str();
                let variable = interface.at(&spec.binding)?;
                if let Some(warning) = variable.check_list(name, given, list, !spec.is_by_name)? {
                    note!("evalmesh: {warning}");
                }
            }
        }
        let has_npy = request.payloads().filter_map(Payload::bytes).any(|it| npy::is_npy(it));
        if let Some(program) = self.program.as_ref().filter(|_| !has_npy) {
            if !super::is_manifest(&self.path) {
                self.warn_of_reduction(program, &request);
            }
            return Ok((request, None));
        }
        let interface = describe(&self.shader)?;
        let outputs = match &self.program {
            Some(program) if super::is_manifest(&self.path) => {
                pack_for_manifest(program, &interface, &mut request)?
            }
            _ => {
                let arguments = self.arguments(&interface, &request)?;
                let plan = interface.plan(self.shader.clone(), &arguments)?;
                request.program = plan.request.program;
                request.inputs = plan.request.inputs;
                plan.outputs
            }
        };
        let outputs = outputs.into_iter().map(|it| (self.file_name(&it.variable), it)).collect();
        let are_npy = has_npy || self.buffers.iter().any(|spec| spec.npy.is_some());
        Ok((request, Some(OutputFiles { outputs, are_npy })))
    }

    /// The default of version 0.1 covers the first output, which is too little for a sum.
    fn warn_of_reduction(&self, program: &GpuProgram, request: &Request) {
        let dispatch = program.stages.iter().flat_map(|it| &it.dispatches).next();
        let Some(Dispatch { entry, groups: Groups::Cover { binding, .. } }) = dispatch else {
            return;
        };
        let len_of = |name: &str| Some(inputs(request).find(|it| it.0 == name)?.1.len());
        let Ok(sizes) = program.sizes(len_of) else { return };
        let buffers = program.bindings.iter().zip(&sizes);
        let larger: Vec<_> =
            buffers.filter(|(_, size)| **size > sizes[*binding as usize]).collect();
        // Describing a shader starts a process.
        let may_reduce = (!larger.is_empty()
            || ["atomic", "workgroup_id"].iter().any(|it| self.shader.contains(it)))
            && describe(&self.shader).is_ok_and(|it| it.may_scatter(entry));
        if may_reduce || larger.iter().any(|(buffer, _)| buffer.is_output()) {
            note!("evalmesh: the dispatch covers only the first output; for more, give --grid");
        }
    }

    fn arguments(&self, interface: &Interface, request: &Request) -> Result<Arguments, Refusal> {
        let spec_of = |name: &str| self.buffers.iter().find(|it| it.binding.name.as_str() == name);
        // A buffer that is bound by number has a name of its own.
        let path_of = |name: &str| match spec_of(name) {
            Some(spec) if !spec.is_by_name => interface.at(&spec.binding).map(|it| it.name.clone()),
            _ => Ok(name.to_owned()),
        };
        let grid = match &self.grid {
            Grid::Like(name) => Grid::Like(path_of(name)?),
            grid => grid.clone(),
        };
        let mut arguments = Arguments { entry: self.entry.clone(), grid, ..Arguments::default() };
        for (name, payload) in inputs(request) {
            let path = path_of(name)?;
            let variable = interface.named(&path)?;
            if spec_of(name).is_some_and(|spec| spec.binding.kind == Kind::InOut)
                && !variable.is_writable
            {
                return Err(variable.refuse(name, "the shader only reads it: use `in`"));
            }
            let mut value = value_of(variable, name, payload)?;
            if let Some(spec) = spec_of(name).filter(|spec| spec.is_member())
                && let (Some(given), Some(data), Value::Raw(_)) =
                    (spec.numbers, &spec.bytes, &value)
            {
                let dtype = given.dtype().to_owned();
                value =
                    Value::Array(Array { dtype, shape: vec![data.len() / 4], data: data.clone() });
            }
            if arguments.inputs.insert(path, value).is_some() {
                return Err(variable.refuse(name, "it is given twice"));
            }
        }
        for spec in &self.buffers {
            if matches!(spec.binding.kind, Kind::Input | Kind::Scratch(_)) {
                arguments.discarded.insert(interface.at(&spec.binding)?.name.clone());
            }
            let (Kind::Output(size) | Kind::Scratch(size)) = &spec.binding.kind else { continue };
            let extent = match (&spec.size_from, &spec.npy, size) {
                (Some(other), None, _) => Extent::SameSize(path_of(other)?),
                (Some(other), ..) => Extent::Like(path_of(other)?),
                (_, Some(shape), _) => Extent::Shape(shape.clone()),
                (.., Size::Bytes(len)) => Extent::Bytes(*len),
                (.., Size::Of { .. }) => unreachable!("such a size comes with `size_from`"),
            };
            arguments.outputs.insert(path_of(spec.binding.name.as_str())?, extent);
        }
        // A structure is returned if one of its members is.
        for (name, _) in inputs(request) {
            if spec_of(name).is_none_or(|spec| spec.binding.kind == Kind::InOut) {
                arguments.discarded.remove(&interface.named(&path_of(name)?)?.name);
            }
        }
        Ok(arguments)
    }

    /// The name that the user has given to the buffer, or else that of its variable.
    fn file_name(&self, variable: &Variable) -> String {
        let Variable { group, binding, .. } = *variable;
        let mut numbered = self.buffers.iter().filter(|it| !it.is_by_name).map(|it| &it.binding);
        match numbered.find(|it| (it.group, it.binding) == (group, binding)) {
            Some(it) if it.name.as_str() != format!("{group}.{binding}") => {
                it.name.as_str().to_owned()
            }
            _ => variable.name.clone(),
        }
    }
}

/// Replaces the `.npy` inputs with buffers. An output has the shape of the input that it is, or is
/// `like`, if that fits.
fn pack_for_manifest(
    program: &GpuProgram,
    interface: &Interface,
    request: &mut Request,
) -> Result<Vec<Output>, EvalError> {
    let mut shapes = BTreeMap::new();
    for (index, binding) in (0_u32..).zip(&program.bindings) {
        // The buffer `stdin` may also be given as a file.
        let slots = [super::slot(&binding.name), Slot::File(binding.name.clone())];
        let slot = slots.iter().find(|slot| request.inputs.contains_key(slot));
        let Some(Source::Payload(payload)) = slot.and_then(|slot| request.inputs.get_mut(slot))
        else {
            continue;
        };
        let variable = interface.at(binding)?;
        let value = value_of(variable, binding.name.as_str(), payload)?;
        // A manifest has no names for members, so an array stands for the only one.
        let path = match (&value, variable.only_field()) {
            (Value::Array(_), Some(only)) => only,
            _ => &variable.name,
        };
        // This also checks the length of raw bytes.
        let (buffer, elements) = variable.pack(&[(path, &value)])?;
        if let Value::Array(_) = value {
            // A manifest sizes its outputs and dispatches by bytes, and would count the padding.
            if variable.elements_in(buffer.len())?.iter().product::<usize>()
                != elements.iter().product::<usize>()
            {
                return Err(variable
                    .refuse(
                        binding.name.as_str(),
                        "a manifest needs an even number of `f16`: pad the array",
                    )
                    .into());
            }
            *payload = buffer;
            shapes.insert(index, elements);
        }
    }
    let sizes = program.sizes(|name| Some(inputs(request).find(|it| it.0 == name)?.1.len()))?;
    let mut outputs = Vec::new();
    for ((index, binding), size) in (0..).zip(&program.bindings).zip(sizes) {
        let like = match binding.kind {
            Kind::Input | Kind::Scratch(_) => continue,
            Kind::Output(Size::Of { binding, .. }) => binding,
            Kind::Output(Size::Bytes(_)) | Kind::InOut => index,
        };
        let variable = interface.at(binding)?.clone();
        let elements = match shapes.get(&like) {
            Some(it) if variable.buffer_len(it).is_ok_and(|len| len as u64 == size) => it.clone(),
            _ => variable.elements_in(size)?,
        };
        outputs.push(Output { buffer: binding.name.clone(), variable, elements });
    }
    Ok(outputs)
}

/// The inputs of a request, by the names of their buffers.
fn inputs(request: &Request) -> impl Iterator<Item = (&str, &Payload)> {
    request.inputs.iter().filter_map(|input| match input {
        (Slot::Stdin, Source::Payload(payload)) => Some(("stdin", payload)),
        (Slot::File(path), Source::Payload(payload)) => Some((path.as_str(), payload)),
        _ => None,
    })
}

fn value_of(variable: &Variable, name: &str, payload: &Payload) -> Result<Value, Refusal> {
    match payload.bytes() {
        Some(file) if npy::is_npy(file) => {
            npy::read(file).map(Value::Array).map_err(|why| variable.refuse(name, &why))
        }
        _ => Ok(Value::Raw(payload.clone())),
    }
}

impl OutputFiles {
    pub(crate) fn convert(&self, reply: &Reply, has_output_dir: bool) -> Result<Reply, EvalError> {
        let mut files = Vec::new();
        for (name, output) in &self.outputs {
            let buffer = output.payload(reply).and_then(Payload::bytes);
            let buffer =
                buffer.ok_or_else(|| output.variable.refuse(name, "the answer lacks it"))?;
            if !self.are_npy {
                files.push((name.clone(), buffer.clone()));
                continue;
            }
            for (path, array) in output.arrays(buffer)? {
                let member = &path[output.variable.name.len()..];
                let file = npy::write(&array).map_err(|why| output.variable.refuse(name, &why))?;
                files.push((format!("{}{member}.npy", name.trim_end_matches(".npy")), file));
            }
        }
        // Without any standard output, an only file is printed.
        let stdout = has_output_dir.then(|| Bytes::new().into());
        let mut converted = Reply { stdout, files: Vec::new(), ..reply.clone() };
        for (name, bytes) in files {
            let data = Payload::from(bytes);
            if name == "stdout" || name == "stdout.npy" {
                if converted.stdout.as_ref().is_some_and(|it| !it.is_empty()) {
                    let why = "`stdout` is standard output already: rename one of them".to_owned();
                    return Err(Refusal::Binding { name, why }.into());
                }
                converted.stdout = Some(data);
            } else {
                converted.files.push(OutputFile { path: name.parse()?, executable: false, data });
            }
        }
        Ok(converted)
    }
}
