//! Reads the manifest of a GPU program: a TOML file that names the shader and its buffers, and says
//! what to run. `docs/reference/gpu.md` describes it.
//!
//! A *binding* connects a buffer to a variable of the shader. A *dispatch* runs one entry point of
//! the shader, and a *stage* is a list of dispatches that may be repeated.
//!
//! Every error gives a line: that of the value if it is malformed, else that of its table.

use std::io::Read;
use std::ops::Range;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use toml::Spanned;

use super::{
    BufferSpec, ClassArg, Scalar, default_stride, read_text, resolve_buffers, usage_error,
};
use crate::cli::programs::files;
use crate::cli::{Failure, exit, note, printable};
use crate::error::Refusal;
use crate::evaluator::gpu::{Binding, Dispatch, GpuProgram, Groups, Kind, Part, Size, Stage};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Manifest {
    /// The path of the WGSL file, relative to the manifest.
    shader: Spanned<String>,
    /// Which GPUs must agree on the result; the same values as for `--class`.
    class: Option<Spanned<String>>,
    #[serde(rename = "binding")]
    bindings: Vec<Spanned<BindingTable>>,
    #[serde(rename = "stage")]
    stages: Vec<Spanned<StageTable>>,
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
    f32: Option<Vec<f64>>,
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
    dispatches: Vec<Spanned<DispatchTable>>,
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
/// Returns the program, its buffers with those inputs, and the *class*: which GPUs must
/// agree on the result. The default, `Portable`, means all of them.
pub(super) fn read(path: &Path) -> Result<(GpuProgram, Vec<BufferSpec>, ClassArg), Failure> {
    let file = ManifestFile::parse(path)?;
    let manifest = &file.manifest;
    // The parent of a bare file name is `""`, which `canonicalize` does not accept.
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    let dir = dir.unwrap_or(Path::new("."));
    let class = match &manifest.class {
        None => ClassArg::Portable,
        Some(class) => {
            class.get_ref().parse().map_err(|why| file.at(class.span().start, malformed(why)))?
        }
    };
    let specs = file.convert(&manifest.bindings, |table| table.to_spec(dir))?;
    let bindings = resolve_buffers(&specs)
        .map_err(|(index, failure)| file.at_part(Part::Binding(index), failure))?;
    let shader = resolve_inside(dir, manifest.shader.get_ref())
        .and_then(|path| read_text(&path))
        .map_err(|failure| file.at_part(Part::Shader, failure))?;
    let mut stages = Vec::new();
    for stage in manifest.stages.iter().map(Spanned::get_ref) {
        let dispatches =
            file.convert(&stage.dispatches, |table| table.to_dispatch(&shader, &bindings))?;
        stages.push(Stage { repeat: stage.repeat.unwrap_or(1), dispatches });
    }
    let program = GpuProgram { shader, bindings, stages };
    program.check_parts().map_err(|(part, error)| file.at_part(part, error.into()))?;
    file.warn_of_unused_keys();
    Ok((program, specs, class))
}

/// Adds the line to a node's refusal. Only the node parses the shader, so only it can tell that an
/// entry point or a binding does not fit.
pub(super) fn locate(path: &Path, failure: Failure) -> Failure {
    let Some(refusal) = failure.refusal.as_deref() else { return failure };
    let Ok(file) = ManifestFile::parse(path) else { return failure };
    let Manifest { shader, class, bindings, stages } = &file.manifest;
    let span = match refusal {
        Refusal::Binding { name, .. } => {
            bindings.iter().find(|table| table.get_ref().name == *name).map(Spanned::span)
        }
        Refusal::Entry { entry, .. } => {
            let mut dispatches = stages.iter().flat_map(|stage| &stage.get_ref().dispatches);
            dispatches.find(|table| table.get_ref().entry == *entry).map(Spanned::span)
        }
        Refusal::Shader(_) => Some(shader.span()),
        Refusal::ClassNotProven(_) => Some(class.as_ref().unwrap_or(shader).span()),
        _ => None,
    };
    match span {
        Some(span) => file.at(span.start, failure),
        None => failure,
    }
}

/// A manifest with its text, from which the lines of errors are counted.
struct ManifestFile<'a> {
    path: &'a Path,
    bytes: Vec<u8>,
    manifest: Manifest,
}

impl<'a> ManifestFile<'a> {
    fn parse(path: &'a Path) -> Result<Self, Failure> {
        let mut bytes = Vec::new();
        crate::windows_text::to_utf8(&files::read(path)?[..])
            .and_then(|mut text| text.read_to_end(&mut bytes))
            .map_err(|error| Failure::unreadable(path, &error))?;
        let at = |offset, why: &str| malformed(why.to_owned()).in_line(path, line(&bytes, offset));
        let text =
            str::from_utf8(&bytes).map_err(|error| at(error.valid_up_to(), "this is not UTF-8"))?;
        let manifest = toml::from_str(text)
            .map_err(|error| at(error.span().map_or(0, |span| span.start), error.message()))?;
        Ok(Self { path, bytes, manifest })
    }

    /// Version 0.1 accepted them, so they are no error.
    fn warn_of_unused_keys(&self) {
        let warn = |span: Range<usize>, what: &str| {
            let path = printable(&self.path.to_string_lossy());
            note!("evalmesh: {path}:{}: {what}", line(&self.bytes, span.start));
        };
        for binding in &self.manifest.bindings {
            let BindingTable { kind, bytes, like, times, over, .. } = binding.get_ref();
            let is_input = matches!(kind, BufferKind::Input | BufferKind::InOut);
            if is_input && (bytes.is_some() || like.is_some()) {
                warn(binding.span(), "an input has the size of its content, not `bytes` or `like`");
            } else if like.is_none() && (times.is_some() || over.is_some()) {
                warn(binding.span(), "`times` and `over` have no effect without `like`");
            }
        }
        for dispatch in self.manifest.stages.iter().flat_map(|it| &it.get_ref().dispatches) {
            if let DispatchTable { cover: None, stride: Some(_), .. } = dispatch.get_ref() {
                warn(dispatch.span(), "`stride` has no effect without `cover`");
            }
        }
    }

    /// Converts each table. An error gets the line of its table.
    fn convert<T, U>(
        &self,
        tables: &[Spanned<T>],
        convert: impl Fn(&T) -> Result<U, Failure>,
    ) -> Result<Vec<U>, Failure> {
        let convert = |table: &Spanned<T>| {
            convert(table.get_ref()).map_err(|failure| self.at(table.span().start, failure))
        };
        tables.iter().map(convert).collect()
    }

    /// Adds the line of a part of the program, or the first line if there is no such part.
    fn at_part(&self, part: Part, failure: Failure) -> Failure {
        let Manifest { shader, bindings, stages, .. } = &self.manifest;
        let span = match part {
            Part::Shader => Some(shader.span()),
            Part::Binding(index) => bindings.get(index).map(Spanned::span),
            Part::Stage(index) => stages.get(index).map(Spanned::span),
            Part::Dispatch(stage, index) => stages
                .get(stage)
                .and_then(|stage| stage.get_ref().dispatches.get(index))
                .map(Spanned::span),
        };
        self.at(span.map_or(0, |span| span.start), failure)
    }

    /// Adds the line of the byte at `offset`.
    fn at(&self, offset: usize, failure: Failure) -> Failure {
        failure.in_line(self.path, line(&self.bytes, offset))
    }
}

/// The number of the line that has the byte at `offset`, from 1.
fn line(text: &[u8], offset: usize) -> usize {
    text[..offset.min(text.len())].split(|byte| *byte == b'\n').count()
}

fn malformed(why: String) -> Failure {
    Failure::new(exit::INPUT, why, "docs/reference/gpu.md describes the manifest")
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
    fn to_spec(&self, dir: &Path) -> Result<BufferSpec, Failure> {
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
        if let Some(numbers) = &self.f32 {
            sources.push(encode_floats(numbers)?);
        }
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
        let size_from = self.like.clone().filter(|_| !is_input);
        let numbers = match self {
            Self { u32: Some(_), .. } => Some(Scalar::U32),
            Self { i32: Some(_), .. } => Some(Scalar::I32),
            Self { f32: Some(_), .. } => Some(Scalar::F32),
            _ => None,
        };
        let bytes = sources.pop().map(Into::into);
        Ok(BufferSpec {
            binding,
            bytes,
            file: self.file.clone(),
            numbers,
            npy: None,
            is_by_name: false,
            size_from,
        })
    }
}

impl DispatchTable {
    fn to_dispatch(&self, shader: &str, bindings: &[Binding]) -> Result<Dispatch, Failure> {
        let malformed = |why: &str| usage_error(&format!("dispatch of `{}`: {why}", self.entry));
        let groups = match (&self.groups, &self.cover) {
            (Some(counts), None) if (1..=3).contains(&counts.len()) => {
                let mut groups = [1; 3];
                groups[..counts.len()].copy_from_slice(counts);
                Groups::Fixed(groups)
            }
            (None, Some(name)) => {
                let (binding, covered) = (0..)
                    .zip(bindings)
                    .find(|(_, binding)| binding.name.as_str() == name)
                    .ok_or_else(|| malformed("there is no buffer with the name in `cover`"))?;
                let stride = match self.stride {
                    Some(stride) => stride,
                    None => default_stride(shader, covered)?,
                };
                Groups::Cover { binding, stride }
            }
            _ => {
                return Err(malformed(
                    "it needs either `groups`, one to three numbers, or `cover`",
                ));
            }
        };
        Ok(Dispatch { entry: self.entry.clone(), groups })
    }
}

#[expect(clippy::cast_possible_truncation, reason = "rounding is meant, and overflow is checked")]
fn encode_floats(numbers: &[f64]) -> Result<Vec<u8>, Failure> {
    if let Some(large) = numbers.iter().find(|it| it.is_finite() && (**it as f32).is_infinite()) {
        return Err(usage_error(&format!("{large:e} is no f32")));
    }
    Ok(numbers.iter().flat_map(|it| (*it as f32).to_le_bytes()).collect())
}

#[cfg(all(test, unix))]
mod tests {
    use std::fs;

    use crate::cli::Failure;
    use crate::error::{EvalError, Refusal};

    const VALID: &str = "\
# A comment, so that nothing else is in line 1.
shader = 'kernel.wgsl'
class = 'portable'
[[binding]]
binding = 0
name = 'table'
kind = 'input'
u32 = [1]
[[binding]]
binding = 1
name = 'out'
kind = 'output'
like = 'table'
[[stage]]
repeat = 2
dispatch = [
  { entry = 'main', groups = [1] },
  { entry = 'sum', cover = 'out' },
]
[[stage]]
[[stage.dispatch]]
entry = 'last'
groups = [2]
";

    /// A text of `VALID`, what replaces it, and the line and the cause of the error.
    const MISTAKES: &[(&str, &str, usize, &str)] = &[
        ("name = 'out'", "name = 'out", 11, "string"),
        ("binding = 1", "binding = '1'", 10, "expected u32"),
        ("binding = 1", "binding = 1\nbinding = 2", 11, "duplicate key"),
        ("repeat", "again", 15, "unknown field `again`"),
        ("'output'", "'result'", 12, "unknown variant `result`"),
        ("name = 'out'", "", 9, "missing field `name`"),
        ("shader = 'kernel.wgsl'", "", 1, "missing field `shader`"),
        ("'portable'", "'any'", 3, "use `portable`"),
        ("kernel.wgsl", "absent.wgsl", 2, "cannot read"),
        ("kernel.wgsl", "..", 2, "outside of its directory"),
        ("u32 = [1]", "file = 'absent'", 4, "cannot read"),
        ("u32 = [1]", "u32 = [1]\ni32 = [1]", 4, "needs one of"),
        ("name = 'out'", "name = '../out'", 9, "../out"),
        ("like = 'table'", "", 9, "either `bytes` or `like`"),
        ("like = 'table'", "like = 'other'", 9, "no buffer `other`"),
        ("like = 'table'", "like = 'out'", 9, "no fixed size"),
        ("like = 'table'", "bytes = 3", 9, "multiple of four"),
        ("binding = 1", "binding = 0", 9, "same group and number"),
        ("binding = 0", "binding = 0\ngroup = 99", 4, "groups go up to"),
        ("'output'", "'scratch'", 9, "no output"),
        ("repeat = 2", "repeat = 0", 14, "`repeat = 0`"),
        ("repeat = 2", "repeat = 4000000000", 20, "dispatches is"),
        ("groups = [1]", "groups = []", 17, "one to three numbers"),
        ("cover = 'out'", "cover = 'other'", 18, "no buffer with the name"),
        ("cover = 'out'", "cover = 'out', stride = 0", 18, "`stride` is zero"),
        ("groups = [2]", "groups = [0]", 21, "workgroups go from 1"),
    ];

    #[test]
    fn every_mistake_is_reported_with_its_line_and_cause() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("program.toml");
        fs::write(dir.path().join("kernel.wgsl"), "").unwrap();
        fs::write(&path, VALID).unwrap();
        super::read(&path).unwrap();
        let error = |bytes: &[u8]| {
            fs::write(&path, bytes).unwrap();
            super::read(&path).map(drop).unwrap_err().to_string()
        };
        for (old, new, line, cause) in MISTAKES {
            let error = error(VALID.replace(old, new).as_bytes());
            let is_right =
                error.contains(&format!("program.toml:{line}: ")) && error.contains(cause);
            assert!(is_right, "`{new}` for `{old}`: {error}");
        }
        assert!(error(b"\n\n# \xff").contains("program.toml:3: this is not UTF-8"));
    }

    #[test]
    fn what_a_node_refuses_is_reported_with_its_line() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("program.toml");
        fs::write(&path, VALID).unwrap();
        let why = || "the cause".to_owned();
        for (refusal, line) in [
            (Refusal::Entry { entry: "sum".to_owned(), why: why() }, Some(18)),
            (Refusal::Binding { name: "out".to_owned(), why: why() }, Some(9)),
            (Refusal::Shader(why()), Some(2)),
            (Refusal::ClassNotProven(why()), Some(3)),
            // A variable of the shader without a binding, or a wrong `--file`, has no line.
            (Refusal::Binding { name: "other".to_owned(), why: why() }, None),
        ] {
            let error = EvalError::from(refusal);
            let place =
                line.map_or_else(String::new, |line| format!("{}:{line}: ", path.display()));
            let located = super::locate(&path, Failure::from(error.clone())).to_string();
            assert!(located.starts_with(&format!("evalmesh: {place}{error}")), "{located}");
        }
    }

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
            let manifest = VALID
                .replace("kernel.wgsl", shader)
                .replace("u32 = [1]", &format!("file = '{file}'"));
            let path = dir.join("program.toml");
            fs::write(&path, manifest).unwrap();
            super::read(&path).map(|(_, inputs, _)| inputs[0].bytes.clone().unwrap().to_vec())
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
