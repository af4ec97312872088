//! Reads the manifest of a GPU program: a TOML file that names the shader and its buffers, and says
//! what to run. `docs/gpu.md` describes it.
//!
//! A *binding* connects a buffer to a variable of the shader. A *dispatch* runs one entry point of
//! the shader, and a *stage* is a list of dispatches that may be repeated.

use std::path::{Path, PathBuf};

use serde::Deserialize;

use super::{
    BufferSpec, ClassArg, DEFAULT_STRIDE, Inputs, read_text, resolve_buffers, usage_error,
};
use crate::cli::{Failure, exit, files};
use crate::evaluator::gpu::{Binding, Dispatch, GpuProgram, Groups, Kind, Size, Stage};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Manifest {
    /// The path of the WGSL file, relative to the manifest.
    shader: String,
    /// Which GPUs must agree on the result; the same values as for `--class`.
    class: Option<String>,
    #[serde(rename = "binding")]
    bindings: Vec<BindingTable>,
    #[serde(rename = "stage")]
    stages: Vec<StageTable>,
}

/// A table `[[binding]]`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct BindingTable {
    #[serde(default)]
    group: u32,
    binding: u32,
    name: String,
    kind: BufferKind,
    /// The size of an output or of scratch space.
    bytes: Option<u64>,
    /// Instead of `bytes`: the size of the buffer with this name, times `times`, divided by `over`.
    like: Option<String>,
    times: Option<u32>,
    over: Option<u32>,
    /// The content of an input: this file, or one of the lists of numbers below. Without any, it
    /// must be given on the command line.
    file: Option<String>,
    u32: Option<Vec<u32>>,
    i32: Option<Vec<i32>>,
    f32: Option<Vec<f32>>,
}

#[derive(Deserialize, Clone, Copy, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
enum BufferKind {
    Input,
    Output,
    InOut,
    Scratch,
}

/// A table `[[stage]]`: dispatches that run in order, `repeat` times.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct StageTable {
    repeat: Option<u32>,
    #[serde(rename = "dispatch")]
    dispatches: Vec<DispatchTable>,
}

/// An element of `dispatch`: one call of the shader.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct DispatchTable {
    entry: String,
    /// The number of workgroups in x, y and z.
    groups: Option<Vec<u32>>,
    /// Instead of `groups`: enough workgroups for one invocation per `stride` bytes of the buffer
    /// with this name.
    cover: Option<String>,
    stride: Option<u32>,
}

/// Reads a manifest, its shader, and the inputs that it names.
///
/// Returns the program, the name and content of each such input, and the *class*: which GPUs must
/// agree on the result. The default, `Portable`, means all of them.
pub(super) fn read(path: &Path) -> Result<(GpuProgram, Inputs, ClassArg), Failure> {
    let malformed = |why: String| {
        Failure::new(
            exit::INPUT,
            format!("{}: {why}", path.display()),
            "docs/gpu.md describes the manifest",
        )
    };
    let manifest: Manifest =
        toml::from_str(&read_text(path)?).map_err(|error| malformed(error.message().to_owned()))?;
    // The parent of a bare file name is `""`, which `canonicalize` does not accept.
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    let dir = dir.unwrap_or(Path::new("."));
    let class = match manifest.class.as_deref() {
        None => ClassArg::Portable,
        Some(class) => class.parse().map_err(malformed)?,
    };
    let specs = manifest
        .bindings
        .into_iter()
        .map(|table| table.into_spec(dir))
        .collect::<Result<Vec<_>, Failure>>()?;
    let (bindings, inputs) = resolve_buffers(specs)?;
    let stage = |table: StageTable| {
        let dispatches = table
            .dispatches
            .into_iter()
            .map(|table| table.into_dispatch(&bindings))
            .collect::<Result<Vec<_>, Failure>>()?;
        Ok(Stage { repeat: table.repeat.unwrap_or(1), dispatches })
    };
    let stages = manifest.stages.into_iter().map(stage).collect::<Result<Vec<_>, Failure>>()?;
    let program = GpuProgram {
        shader: read_text(&resolve_inside(dir, &manifest.shader)?)?,
        bindings: bindings.clone(),
        stages,
    };
    Ok((program, inputs, class))
}

/// Resolves a file name of the manifest. Fails if it leads out of the manifest's directory, by `..`
/// or by a symlink. Otherwise an untrusted manifest could copy a private file into a result that
/// other machines can fetch.
fn resolve_inside(dir: &Path, name: &str) -> Result<PathBuf, Failure> {
    let canonical =
        |path: &Path| path.canonicalize().map_err(|error| Failure::unreadable(path, &error));
    let path = canonical(&dir.join(name))?;
    if path.starts_with(canonical(dir)?) {
        return Ok(path);
    }
    Err(Failure::new(
        exit::INPUT,
        format!("the manifest names `{name}`, which is outside of its directory"),
        "copy it there, or pass an input with --file NAME=PATH",
    ))
}

impl BindingTable {
    /// Checks the table and loads the content of an input. `dir` is the directory of the manifest.
    fn into_spec(self, dir: &Path) -> Result<BufferSpec, Failure> {
        let malformed = |why: &str| usage_error(&format!("binding `{}`: {why}", self.name));
        let mut sources = Vec::new();
        if let Some(file) = &self.file {
            sources.push(files::read(&resolve_inside(dir, file)?)?);
        }
        sources.extend(self.u32.iter().map(|numbers| {
            numbers.iter().flat_map(|number| number.to_le_bytes()).collect::<Vec<u8>>()
        }));
        sources.extend(self.i32.iter().map(|numbers| {
            numbers.iter().flat_map(|number| number.to_le_bytes()).collect::<Vec<u8>>()
        }));
        sources.extend(self.f32.iter().map(|numbers| {
            numbers.iter().flat_map(|number| number.to_le_bytes()).collect::<Vec<u8>>()
        }));
        let is_input = matches!(self.kind, BufferKind::Input | BufferKind::InOut);
        // An input has at most one source, and other buffers have none.
        if sources.len() > usize::from(is_input) {
            return Err(malformed(
                "an input needs one of file, u32, i32 and f32, and other buffers none",
            ));
        }
        let size = match (self.bytes, &self.like) {
            // Unused: an input has the size of its content.
            _ if is_input => Size::Bytes(0),
            (Some(bytes), None) => Size::Bytes(bytes),
            // `resolve_buffers` replaces the 0 with the index of the buffer named by `like`.
            (None, Some(_)) => Size::Of {
                binding: 0,
                times: self.times.unwrap_or(1),
                over: self.over.unwrap_or(1),
            },
            _ => return Err(malformed("it needs either `bytes` or `like`")),
        };
        let kind = match self.kind {
            BufferKind::Input => Kind::Input,
            BufferKind::InOut => Kind::InOut,
            BufferKind::Output => Kind::Output(size),
            BufferKind::Scratch => Kind::Scratch(size),
        };
        let name = self.name.parse().map_err(crate::error::EvalError::from)?;
        let binding = Binding { group: self.group, binding: self.binding, name, kind };
        Ok(BufferSpec { binding, bytes: sources.pop(), size_from: self.like.filter(|_| !is_input) })
    }
}

impl DispatchTable {
    fn into_dispatch(self, bindings: &[Binding]) -> Result<Dispatch, Failure> {
        let malformed = |why: &str| usage_error(&format!("dispatch of `{}`: {why}", self.entry));
        let groups = match (&self.groups, &self.cover) {
            (Some(counts), None) if (1..=3).contains(&counts.len()) => {
                let mut groups = [1; 3];
                groups[..counts.len()].copy_from_slice(counts);
                Groups::Fixed(groups)
            }
            (None, Some(name)) => {
                let index = bindings
                    .iter()
                    .position(|binding| binding.name.as_str() == name)
                    .and_then(|index| u32::try_from(index).ok());
                Groups::Cover {
                    binding: index
                        .ok_or_else(|| malformed("there is no buffer with the name in `cover`"))?,
                    stride: self.stride.unwrap_or(DEFAULT_STRIDE),
                }
            }
            _ => {
                return Err(malformed(
                    "it needs either `groups`, one to three numbers, or `cover`",
                ));
            }
        };
        Ok(Dispatch { entry: self.entry, groups })
    }
}

#[cfg(all(test, unix))]
mod tests {
    use std::fs;

    #[test]
    fn a_manifest_names_only_files_in_its_folder() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("checkout");
        fs::create_dir_all(dir.join("data")).unwrap();
        fs::write(root.path().join("secret"), "secret").unwrap();
        fs::write(dir.join("data/table"), "1234").unwrap();
        fs::write(dir.join("kernel.wgsl"), "").unwrap();
        std::os::unix::fs::symlink(root.path().join("secret"), dir.join("link")).unwrap();
        std::os::unix::fs::symlink("data/table", dir.join("near")).unwrap();
        let read = |shader: &str, file: &str| {
            let manifest = format!(
                "shader = '{shader}'\nstage = []\n[[binding]]\nbinding = 0\n\
                 name = 'table'\nkind = 'input'\nfile = '{file}'"
            );
            let path = dir.join("program.toml");
            fs::write(&path, manifest).unwrap();
            super::read(&path).map(|(_, inputs, _)| inputs[0].1.clone())
        };
        assert_eq!(read("kernel.wgsl", "data/table").unwrap(), b"1234");
        assert_eq!(read("kernel.wgsl", "near").unwrap(), b"1234");
        let absolute = root.path().join("secret").display().to_string();
        for outside in ["../secret", "data/../../secret", "link", absolute.as_str()] {
            for refused in [read("kernel.wgsl", outside), read(outside, "near")] {
                let refused = refused.unwrap_err().to_string();
                assert!(refused.contains("outside of its directory"), "{refused}");
            }
        }
    }
}
