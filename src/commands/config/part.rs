//! What makes a program within a command a *part*, which is cached on its own; see `parts`.

use std::ffi::OsString;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::patterns::any_matches;

/// All `[[parts]]` of a profile. Those of a built-in one are parsed on their first use: they are a
/// third of the text that each command would parse, and a hit needs none of them.
#[derive(Debug, Clone, Default)]
pub(crate) struct PartRules {
    text: &'static str,
    parsed: OnceLock<Vec<PartRule>>,
}

impl PartRules {
    /// Splits a built-in profile, whose `[[parts]]` come last, into the text before them and them.
    pub(super) fn split_off(profile: &'static str) -> (&'static str, Self) {
        let (before, text) = profile.split_at(profile.find("\n[[parts]]").unwrap_or(profile.len()));
        (before, Self { text, parsed: OnceLock::new() })
    }
}

impl Deref for PartRules {
    type Target = [PartRule];

    fn deref(&self) -> &[PartRule] {
        #[derive(Deserialize)]
        struct Sections {
            #[serde(default)]
            parts: Vec<PartRule>,
        }
        let parse = || toml::from_str::<Sections>(self.text).expect("a test parses them").parts;
        self.parsed.get_or_init(parse)
    }
}

impl PartialEq for PartRules {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

impl Eq for PartRules {}

impl Serialize for PartRules {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        (**self).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for PartRules {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(Self { text: "", parsed: Vec::deserialize(deserializer)?.into() })
    }
}

/// A `[[parts]]` section of a profile.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct PartRule {
    pub(crate) kind: PartKind,
    /// The ends of the paths of programs that the tool starts. Without any, the tool is the part.
    pub(crate) children: Vec<String>,
    /// Arguments of which it must have one, if there are any.
    pub(crate) with: Vec<String>,
    /// Arguments with which it is no part, and names of programs that are no `children`.
    pub(crate) unless: Vec<String>,
    /// Why these programs, and the compilers and tests that they start, are never parts.
    pub(crate) never: Option<String>,
    /// What a compiler may be given. Without it, anything.
    pub(crate) understood: Option<Understood>,
    /// Whether a compiler runs the shared libraries that it reads.
    pub(crate) loads_macros: bool,
    /// Variables that only schedule it. They are not in its key.
    pub(crate) ignored_variables: Vec<String>,
    /// Arguments with which its messages depend on whether those variables name a jobserver.
    pub(crate) jobserver_with: Vec<String>,
    /// Whether it inherits descriptors that it knows nothing of.
    pub(crate) ignores_descriptors: bool,
    /// Beginnings of arguments that name a folder which it lists only to find files by their hash.
    pub(crate) search_options: Vec<String>,
    /// Names of outputs that list its inputs for a build tool. A replay rewrites their paths.
    pub(crate) dependency_files: Vec<String>,
    /// Words in a compiler's arguments or sources with which it always runs.
    pub(crate) clock_words: Vec<String>,
    pub(crate) hidden_paths: HiddenPaths,
    /// Without it, a compiler depends on all variables and on its terminal.
    pub(crate) reads: Option<Reads>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum PartKind {
    /// It is treated as `evalmesh run` treats any command.
    #[default]
    Command,
    /// It overwrites its outputs, and its inputs cannot read variables.
    Compiler,
    /// A check that the project has built.
    Test,
    /// A program that the project has built, and that a build tool runs.
    Script,
    /// The process in which a runner runs one file; see `parts/test_files`. No profile names it.
    #[serde(skip_deserializing)]
    TestFile,
}

/// What a compiler may be given without depending on anything that cannot be observed.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Understood {
    /// Each with its value, as in `-Idir` or `--cfg=a`.
    pub(crate) options: Vec<String>,
    /// Those that may have their value in the next argument.
    pub(crate) value_options: Vec<String>,
    /// The other arguments.
    pub(crate) operands: Vec<String>,
    /// Names of files that it must not read, because they hold more options or have times in them.
    pub(crate) except_files: Vec<String>,
    /// Variables that must not be set, because they hold more options.
    pub(crate) except_variables: Vec<String>,
}

/// When a compiler may put the checkout's path into its output in a form that no search finds.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct HiddenPaths {
    /// Arguments with which it records where its sources are.
    pub(crate) recorded_by: Vec<String>,
    /// Arguments that replace a path wherever it would be recorded.
    pub(crate) mapped_by: Vec<String>,
    /// Arguments with which those do not replace it everywhere, and `words` that escape them.
    pub(crate) unmapped_by: Vec<String>,
    /// Options that name where to read or write. A path in any other option is data.
    pub(crate) path_options: Vec<String>,
    /// Words with which a source asks for its own path.
    pub(crate) words: Vec<String>,
    /// Paths of headers that pass this path on only as a whole string, which a search finds.
    pub(crate) plain_in: Vec<String>,
}

/// What a compiler takes from its surroundings. Its terminal only lays out its messages.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Reads {
    /// Names of the program, and arguments, with which that is not known.
    pub(crate) unless: Vec<String>,
    /// The variables that it reads, as the system installs it. Without any, all.
    pub(crate) variables: Vec<String>,
    /// Options that tell it about the terminal.
    pub(crate) layout_options: Vec<String>,
    /// The lines of its output that are the same on any terminal.
    pub(crate) notices: Vec<String>,
}

/// What a question that is a part has in addition.
#[derive(Debug)]
pub(crate) struct Part {
    pub(crate) rule: PartRule,
    /// The folders of `search_options`, without symlinks.
    pub(crate) searched_dirs: Vec<PathBuf>,
    /// The key of its failures outside any command, if it is a nested run in another project.
    pub(crate) key_in_own_project: Option<crate::id::Digest>,
    /// What [`Reads`] keeps out of its key: the names and fingerprints of the inputs that take its
    /// place if a run turns out to depend on it.
    pub(crate) unkeyed: Vec<(&'static str, crate::id::Digest)>,
    pub(crate) test_file: Option<TestFile>,
}

/// What a part of the kind [`PartKind::TestFile`] has in addition.
#[derive(Debug, Default)]
pub(crate) struct TestFile {
    /// What messages call it.
    pub(crate) name: String,
    /// The program whose profiles apply to it.
    pub(crate) runner: &'static str,
    /// The directories of its `PATH`, if that is neither the command's nor in its key.
    pub(crate) own_path: Vec<PathBuf>,
}

impl PartRule {
    /// Whether these arguments make a part.
    pub(crate) fn allows(&self, args: &[String]) -> bool {
        let has_any = |patterns: &[String]| args.iter().any(|arg| any_matches(patterns, arg));
        (self.with.is_empty() || has_any(&self.with)) && !has_any(&self.unless)
    }

    /// Whether it uses a jobserver with these arguments, and an ignored variable names one.
    pub(crate) fn is_given_jobserver(&self, args: &[String], env: &[(OsString, OsString)]) -> bool {
        args.iter().any(|arg| any_matches(&self.jobserver_with, arg)) && self.has_jobserver(env)
    }

    /// Whether an ignored variable names a jobserver.
    pub(crate) fn has_jobserver(&self, env: &[(OsString, OsString)]) -> bool {
        env.iter().any(|(name, value)| {
            any_matches(&self.ignored_variables, name.as_encoded_bytes())
                && value.to_string_lossy().contains("--jobserver-")
        })
    }

    /// Whether its tool is a compiler whose arguments count, if that runs under `outer`. Those that
    /// a compiler gives to its own programs, or to itself, follow from the ones that it got.
    pub(crate) fn drives(&self, outer: Option<&Self>) -> bool {
        let is_inner = outer.is_some_and(|outer| self.never.is_some() || std::ptr::eq(self, outer));
        self.kind == PartKind::Compiler && self.children.is_empty() && !is_inner
    }

    pub(crate) fn is_dependency_file(&self, path: &Path) -> bool {
        any_matches(&self.dependency_files, path.file_name().unwrap_or_default().as_encoded_bytes())
    }

    /// Whether a program is one of `children`.
    pub(crate) fn is_child(&self, program: &Path) -> bool {
        if any_matches(&self.unless, program.file_name().unwrap_or_default().as_encoded_bytes()) {
            return false;
        }
        self.children.iter().any(|pattern| {
            let mut names = program.iter().rev().map(std::ffi::OsStr::as_encoded_bytes);
            pattern
                .rsplit('/')
                .all(|it| names.next().is_some_and(|name| any_matches(&[it.into()], name)))
        })
    }
}

impl Part {
    pub(crate) fn new(mut rule: PartRule, argv: &[String], cwd: &Path) -> Self {
        let is_compiler = rule.kind == PartKind::Compiler;
        rule.reads
            .take_if(|it| !is_compiler || argv.iter().any(|arg| any_matches(&it.unless, arg)));
        let options =
            |arg| rule.search_options.iter().filter_map(move |it| str::strip_prefix(arg, it));
        let dirs = argv.iter().map(String::as_str).flat_map(options);
        let mut searched_dirs: Vec<_> =
            dirs.filter_map(|dir| cwd.join(dir).canonicalize().ok()).collect();
        // In the directory of any other `-L`, the compiler looks for libraries by their names.
        for (index, arg) in argv.iter().enumerate() {
            let value = if arg == "-L" { argv.get(index + 1) } else { Some(arg) };
            let Some(value) = value.filter(|_| arg.starts_with("-L")) else { continue };
            if !rule.search_options.iter().any(|option| value.starts_with(option)) {
                let name = value.trim_start_matches("-L").rsplit('=').next().unwrap_or_default();
                let dir = cwd.join(name).canonicalize().ok();
                searched_dirs.retain(|searched| Some(searched) != dir.as_ref());
            }
        }
        let test_file = (rule.kind == PartKind::TestFile).then(TestFile::default);
        Self { rule, searched_dirs, key_in_own_project: None, unkeyed: Vec::new(), test_file }
    }
}
