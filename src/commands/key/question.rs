//! A [`Question`] is one invocation of a command, and the source of its keys.
//!
//! The [key](Question::key) has the command line, its folder and the project's settings, and leads
//! to lists of inputs. An answer is also specific to the variables and the kind of standard
//! streams. They are kept apart so that `evalmesh ran` can disregard the streams, and so that a
//! miss can be explained.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use super::identity::{self, Identity};
use super::locations::{is_plain, portable_text};
use super::search_path::{self, SearchPath};
use super::streams::Streams;
use super::variables::{self, JOBSERVER, LAYOUT, SHELL_VARIABLES, UNLISTED_VARIABLES, Variables};
use super::{confinement, software, way};
use crate::commands::agents;
use crate::commands::config::built_in;
use crate::commands::config::part::{Part, PartKind, PartRule, TestFile};
use crate::commands::config::patterns::{Glob, any_matches};
use crate::commands::config::profile::Profile;
use crate::commands::config::project::{Project, SettingsError};
use crate::id::Digest;
use crate::memo::contents::file_hash;
use crate::memo::entry::Key;
use crate::memo::state::BaseDirs;
use crate::observe;

/// Set for observed commands. A nested `evalmesh run` sees it and offers its command to the outer
/// one as a part.
pub(crate) const NESTED_RUN_VAR: &str = "EVALMESH_INSIDE";

/// A new number takes all answers out of use, as a new topic for their failures requires.
const REVISION: u8 = 2;

/// Larger files are identified by their size and times, because hashing them takes too long.
pub(crate) const MAX_HASHED_BYTES: u64 = 512 * 1024 * 1024;

/// An invocation of a command.
#[derive(Debug)]
pub(crate) struct Question {
    /// The executable.
    pub(crate) program: PathBuf,
    /// The program name as typed, and its arguments.
    pub(crate) argv: Vec<String>,
    /// The variables that the command gets.
    pub(crate) env: Vec<(OsString, OsString)>,
    pub(crate) cwd: PathBuf,
    /// The locations of the workspace (the project's root) and the home directory.
    pub(crate) dirs: BaseDirs,
    /// The candidates on the `PATH` that were tried before `program`. They are inputs too: an
    /// executable that appears there would take precedence.
    pub(crate) path_misses: Vec<PathBuf>,
    /// The folders in which searches for programs are recognized.
    pub(crate) search_path: Arc<SearchPath>,
    /// The settings from `evalmesh.toml`.
    pub(crate) project: Project,
    /// Whether the command is a *check*: a test or linter, run only for its output and exit status.
    pub(crate) is_check: bool,
    /// The variables that every answer depends on.
    pub(crate) variables: Variables,
    pub(crate) streams: Streams,
    /// The time limit. It is not part of any key.
    pub(crate) timeout: Option<Duration>,
    pub(crate) turns: TurnOptions,
    /// Whether the caller wants to know which files differ from those of the cached answer.
    pub(crate) compares_files: bool,
    /// Whether a pass replaces the cached answers, as with `--fresh`.
    pub(crate) is_fresh: bool,
    /// `None` if the command has the standard streams and signals of this process.
    pub(crate) embedding: Option<Embedding>,
    /// Set if it runs within another command.
    pub(crate) part: Option<Part>,
    /// Set on a machine that is set up for coding agents. It is not part of any key.
    pub(crate) agents: Option<agents::Context>,
}

/// How a job of `evalmesh map` takes turns with other runs. It is not part of any answer's key.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct TurnOptions {
    /// The hash of the project's files before the first job. Jobs may write files, so later on
    /// these differ between machines. With it, a command takes turns even if it is no check.
    pub(crate) project_files: Option<Digest>,
    /// Whether the caller has other work, and would rather come back than wait.
    pub(crate) may_put_off: bool,
}

/// What a program that embeds evalmesh says about a command, and where it gets the output.
#[derive(Debug)]
pub(crate) struct Embedding {
    /// Variables in addition to those of this process.
    pub(crate) env: Vec<(OsString, OsString)>,
    /// Commands with different numbers share no answers.
    pub(crate) sample: u32,
    pub(crate) is_cancelled: Arc<AtomicBool>,
    /// Standard output and error, after the run or the replay.
    pub(crate) output: OnceLock<[Vec<u8>; 2]>,
}

impl Question {
    /// Describes running `argv` in `cwd` with this process's environment. Returns `None` if the
    /// program is not found.
    pub(crate) fn new(argv: Vec<String>, cwd: PathBuf) -> Result<Option<Self>, SettingsError> {
        Self::with_embedding(argv, cwd, None)
    }

    /// The same for a command that is only looked up, and whose program may be on another `PATH`.
    pub(crate) fn without_program(
        argv: &[String],
        cwd: &Path,
    ) -> Result<Option<Self>, SettingsError> {
        let shell =
            Self::new(vec!["/bin/sh".to_owned()], cwd.to_owned())?.filter(|_| !argv.is_empty());
        Ok(shell.map(|it| Self { is_check: it.project.is_check(argv), argv: argv.to_vec(), ..it }))
    }

    pub(crate) fn with_embedding(
        argv: Vec<String>,
        cwd: PathBuf,
        embedding: Option<Embedding>,
    ) -> Result<Option<Self>, SettingsError> {
        let (workspace, project) = Project::find(&cwd)?;
        let dirs = BaseDirs::new(workspace);
        let (mut env, mut variables) = environment(&project, &dirs);
        let (mut programs, mut search_path) = (search_path::current(), search_path::current());
        if let Some(embedding) = &embedding {
            variables.add_setting("sample", &embedding.sample.to_le_bytes());
            set_variable(&mut env, "PWD".as_ref(), cwd.as_os_str());
            for (name, value) in &embedding.env {
                // Inputs are fingerprinted with the variables of this process, so these are in
                // the key even if they are ambient, and searches on their `PATH` are mere accesses.
                let setting = format!("given {}", name.as_encoded_bytes().escape_ascii());
                variables.add_setting(&setting, &portable_text(value.as_encoded_bytes(), &dirs));
                set_variable(&mut env, name, value);
                if name == "PATH" {
                    programs = Arc::new(SearchPath::new(std::env::split_paths(value).collect()));
                    search_path = Arc::new(SearchPath::new(Vec::new()));
                }
            }
        } else {
            if let Some(content) = file_on_stdin() {
                variables.add_setting("standard input", content.as_bytes());
            }
            variables.add_descriptors(&observe::low_descriptors(&env));
            add_way(&mut variables, &env, &cwd, &dirs);
        }
        let located = argv.first().and_then(|program| programs.locate(Path::new(program), &cwd));
        let Some((program, path_misses)) = located else { return Ok(None) };
        Ok(Some(Self {
            program,
            is_check: project.is_check(&argv),
            argv,
            env,
            cwd,
            dirs,
            path_misses,
            search_path,
            project,
            variables,
            streams: if embedding.is_some() { Streams::CAPTURED } else { Streams::current() },
            timeout: None,
            turns: TurnOptions::default(),
            compares_files: false,
            is_fresh: false,
            embedding,
            part: None,
            agents: None,
        }))
    }

    /// Describes a program within this command. It has the same project, wherever it runs.
    pub(crate) fn of_part(
        &self,
        rule: PartRule,
        (program, argv): (PathBuf, Vec<String>),
        env: Vec<(OsString, OsString)>,
        cwd: PathBuf,
        streams: Streams,
        identity: Identity,
    ) -> Self {
        let (dirs, mut project) = (self.dirs.clone(), self.project.clone());
        let mut keyed = env.clone();
        keyed.retain(|(name, _)| !any_matches(&rule.ignored_variables, name.as_encoded_bytes()));
        let mut variables = Variables::new(&keyed, project.profiles(), &dirs);
        identity.add_to(&mut variables);
        add_way(&mut variables, &env, &cwd, &dirs);
        if rule.is_given_jobserver(argv.get(1..).unwrap_or_default(), &env) {
            variables.add_setting("jobserver", b"given");
        }
        // The sources and macros of a compiler may ask for an ignored variable after all.
        let env = if rule.kind == PartKind::Compiler { env } else { keyed };
        let (program, mut search_path) = (cwd.join(program), Arc::clone(&self.search_path));
        variables.add_setting("program", &dirs.portable_name(&program));
        // Searches are fingerprinted with the `PATH` of this process.
        let path = env.iter().find(|(name, _)| name == "PATH").map(|(_, value)| value);
        let mut own_path = Vec::new();
        if path != self.variable("PATH") {
            own_path.extend(path.into_iter().flat_map(std::env::split_paths));
            // npm adds a directory for each parent of the checkout, and most files search nothing.
            let counts_if_searched = rule.kind == PartKind::TestFile
                && !own_path.is_empty()
                && own_path.iter().all(|dir| dir.is_absolute());
            if counts_if_searched {
                variables.add_setting("given PATH", b"counts if searched");
            } else {
                variables.add_setting("given PATH", variables::fingerprint(path, &dirs).as_bytes());
            }
            search_path = Arc::new(SearchPath::new(Vec::new()));
        }
        add_place(&mut variables, &dirs);
        let is_check = match rule.kind {
            PartKind::Command => project.is_check(&argv),
            kind => {
                // These settings may cover what the command builds, which parts depend on.
                (project.scratch, project.ignore) = (Vec::new(), Vec::new());
                matches!(kind, PartKind::Test | PartKind::TestFile)
            }
        };
        // A build tool gives its own input to any one of its jobs.
        let without_input = Streams { stdin_type: 0, has_empty_stdin: false, ..streams };
        let streams = if rule.kind == PartKind::Compiler { without_input } else { streams };
        let mut part = Part::new(rule, &argv, &cwd);
        if let Some(file) = &mut part.test_file {
            file.own_path = own_path;
        }
        if part.rule.kind == PartKind::Command {
            part.key_in_own_project = self.key_in_other_project(&argv, &env, &cwd, identity);
        }
        let (path_misses, timeout, embedding) = (Vec::new(), None, None);
        Self {
            program,
            argv,
            env,
            cwd,
            dirs,
            path_misses,
            search_path,
            project,
            is_check,
            variables,
            streams,
            timeout,
            turns: TurnOptions::default(),
            compares_files: self.compares_files,
            is_fresh: self.is_fresh,
            embedding,
            part: Some(part),
            agents: None,
        }
        .with_narrow_key()
    }

    /// Takes out of a compiler's key what most of its runs do not depend on.
    fn with_narrow_key(mut self) -> Self {
        let streams = self.with_streams(Key::new("layout"), self.streams);
        let Some(part) = &mut self.part else { return self };
        let Some(reads) = &part.rule.reads else { return self };
        let options = self.argv.iter().filter(|arg| any_matches(&reads.layout_options, arg));
        part.unkeyed.push((LAYOUT, options.fold(streams, Key::with).finish()));
        part.unkeyed.push((JOBSERVER, Digest::of(&[part.rule.has_jobserver(&self.env).into()])));
        self.streams = Streams { is_merged: false, terminals: [false; 2], ..self.streams };
        if !reads.variables.is_empty() {
            part.unkeyed.push((UNLISTED_VARIABLES, self.variables.digest()));
            self.variables.keep_only(&reads.variables);
        }
        self
    }

    /// The command line without the options that only lay out a compiler's messages.
    fn keyed_line(&self) -> impl Iterator<Item = &String> {
        let reads = self.part.as_ref().and_then(|part| part.rule.reads.as_ref());
        self.argv
            .iter()
            .filter(move |arg| reads.is_none_or(|it| !any_matches(&it.layout_options, arg)))
    }

    /// The same command as a nested run within its project.
    pub(crate) fn as_nested(&self) -> Self {
        let line = (self.program.clone(), self.argv.clone());
        let (rule, identity) = (PartRule::default(), Identity::current());
        self.of_part(rule, line, self.env.clone(), self.cwd.clone(), self.streams, identity)
    }

    /// The [`Self::key_of_failures`] that a nested run has on its own, if `cwd` belongs to another
    /// project than this command's.
    fn key_in_other_project(
        &self,
        argv: &[String],
        env: &[(OsString, OsString)],
        cwd: &Path,
        identity: Identity,
    ) -> Option<Digest> {
        let (workspace, project) = Project::find(cwd).ok()?;
        if workspace == self.dirs.workspace {
            return None;
        }
        let dirs = BaseDirs::new(workspace);
        let mut variables = Variables::new(env, project.profiles(), &dirs);
        identity.add_to(&mut variables);
        add_place(&mut variables, &dirs);
        add_way(&mut variables, env, cwd, &dirs);
        Some(failures_key(with_invocation(system_key(), &project, &dirs, cwd, argv), &variables))
    }

    pub(crate) fn part_kind(&self) -> Option<PartKind> {
        self.part.as_ref().map(|part| part.rule.kind)
    }

    pub(crate) fn test_file(&self) -> Option<&TestFile> {
        self.part.as_ref()?.test_file.as_ref()
    }

    pub(crate) fn is_compiler(&self) -> bool {
        self.part_kind() == Some(PartKind::Compiler)
    }

    /// Whether it is a part because of a profile, and not because somebody asked for that.
    pub(crate) fn is_implicit(&self) -> bool {
        self.part_kind().is_some_and(|kind| kind != PartKind::Command)
    }

    /// The key that leads to the command's lists of inputs.
    pub(crate) fn key(&self) -> Digest {
        let key = match self.part_kind() {
            Some(kind) => system_key().with("part").with([kind as u8]),
            None if self.declared_inputs().is_some() => system_key().with("declared"),
            None => system_key().with("observed"),
        };
        with_invocation(key, &self.project, &self.dirs, &self.cwd, self.keyed_line())
    }

    /// Names the command with its variables, however it was started and on any streams.
    pub(crate) fn key_of_failures(&self) -> Digest {
        let line =
            with_invocation(system_key(), &self.project, &self.dirs, &self.cwd, self.keyed_line());
        failures_key(line, &self.variables)
    }

    /// The hash of what an answer depends on besides the key and the inputs.
    pub(crate) fn surroundings(&self) -> Digest {
        self.surroundings_with(self.streams)
    }

    /// The same for a run on other streams.
    pub(crate) fn surroundings_with(&self, streams: Streams) -> Digest {
        let key = Key::new("surroundings").and(self.variables.digest());
        self.with_streams(key, streams).finish()
    }

    fn with_streams(&self, key: Key, streams: Streams) -> Key {
        let is_terminal = streams.terminals.contains(&true);
        let has_colours = is_terminal && self.variable("TERM").is_some_and(|it| it != "dumb");
        key.with(streams.to_bytes()).with([u8::from(has_colours)])
    }

    /// The variables of this process that `evalmesh.toml` keeps from the command.
    pub(crate) fn withheld_variables(&self) -> Vec<OsString> {
        let all = std::env::vars_os().filter(|(name, value)| !agents::is_for_shell(name, value));
        all.map(|(name, _)| name).filter(|name| !self.project.passes(name)).collect()
    }

    /// Those of them that a failure may be due to, and that were not withheld by name.
    pub(crate) fn unlisted_variables(&self) -> Vec<String> {
        let names = self.withheld_variables().into_iter().map(|it| it.display().to_string());
        let mut names: Vec<_> =
            names.filter(|name| !self.project.without_variables.contains(name)).collect();
        // Every shell sets these by itself.
        names.retain(|name| !SHELL_VARIABLES.contains(&name.as_str()));
        names.retain(|name| name != crate::node::bucket_calls::BUCKET_KEY_VAR);
        names.sort();
        let (ambient, others): (Vec<_>, Vec<_>) =
            names.into_iter().partition(|name| self.project.profiles().is_ambient(name));
        [others, ambient].concat()
    }

    /// Those of them that are not ambient, and the hash of the list that lacks them.
    pub(crate) fn unlisted_and_not_ambient(&self) -> Option<(Digest, Vec<String>)> {
        let list = Digest::of(self.project.variables.as_ref()?.join("\0").as_bytes());
        let mut names = self.unlisted_variables();
        names.retain(|name| !self.project.profiles().is_ambient(name));
        Some((list, names))
    }

    /// Those of them that match one of these patterns.
    pub(crate) fn unlisted_among(&self, patterns: &[String]) -> Vec<String> {
        let mut names = self.unlisted_variables();
        names.retain(|name| any_matches(patterns, name));
        names
    }

    /// The patterns of the variables that any known tool reads.
    pub(crate) fn all_tool_variables(&self) -> Vec<String> {
        self.project.profiles().iter().flat_map(Profile::tool_variables).cloned().collect()
    }

    /// Whether stdout and stderr are terminals.
    pub(crate) fn terminals(&self) -> [bool; 2] {
        self.streams.terminals
    }

    /// The command line, for people.
    pub(crate) fn line(&self) -> String {
        self.argv.join(" ")
    }

    /// What a message about a part calls it.
    pub(crate) fn label(&self) -> String {
        self.test_file().map_or_else(|| self.line(), |file| file.name.clone())
    }

    /// The coding agent from whose shell it was started.
    pub(crate) fn agent(&self) -> Option<&str> {
        self.agents.as_ref()?.agent.as_deref()
    }

    /// What to execute, in the form that the `observe` module takes.
    pub(crate) fn command(&self) -> observe::Command {
        // Claude Code appends all output to a file of its own. One in the project may be read.
        let mut outputs =
            ["/dev/stdout", "/dev/stderr"].into_iter().flat_map(std::fs::canonicalize);
        observe::Command {
            program: self.program.clone(),
            args: self.argv.iter().map(OsString::from).collect(),
            env: self.env.clone(),
            cwd: self.cwd.clone(),
            has_empty_stdin: self.streams.has_empty_stdin,
            pipes_appended_output: self.agent().is_some()
                && !outputs.any(|file| file.starts_with(&self.dirs.workspace)),
        }
    }

    /// Whether the command's inputs can be known here.
    pub(crate) fn is_cacheable(&self) -> bool {
        observe::IS_POSSIBLE || self.declared_inputs().is_some()
    }

    /// The inputs that `evalmesh.toml` declares. They apply only to checks, and only where
    /// observation is unavailable. Whether they apply is part of the key, so a machine that can
    /// observe never gets an answer that relies on them.
    pub(crate) fn declared_inputs(&self) -> Option<&[Glob]> {
        let inputs = self.project.inputs(&self.argv).filter(|_| self.is_check)?;
        (!observe::is_allowed()).then_some(inputs)
    }

    /// The value of one of the command's variables.
    pub(crate) fn variable(&self, name: &str) -> Option<&OsString> {
        self.env.iter().find(|(other, _)| other == name).map(|(_, value)| value)
    }

    /// The [`software::install_dirs`] that its variables name.
    pub(crate) fn install_dirs(&self) -> Vec<PathBuf> {
        software::install_dirs(&self.env, &self.dirs)
    }
}

/// The hash of all that this process and the project contribute to the key and the surroundings of
/// any command in `cwd`. Also returns the project's directories.
pub(crate) fn context(cwd: &Path) -> Result<(Digest, BaseDirs), SettingsError> {
    let (workspace, project) = Project::find(cwd)?;
    let dirs = BaseDirs::new(workspace);
    let (_, variables) = environment(&project, &dirs);
    Ok((with_invocation(system_key().and(variables.digest()), &project, &dirs, cwd, &[]), dirs))
}

fn add_way(variables: &mut Variables, env: &[(OsString, OsString)], cwd: &Path, dirs: &BaseDirs) {
    if let Some(way) = way::to_directory(env, cwd, dirs) {
        variables.add_setting("the way to the directory", &way);
    }
}

/// Puts into a key what is unusual about the workspace and the home directory.
fn add_place(variables: &mut Variables, dirs: &BaseDirs) {
    if let Some(acl) = identity::default_acl(&dirs.workspace) {
        variables.add_setting("the project's default ACL", &acl);
    }
    if confinement::is_mounted_without_exec(&dirs.workspace) {
        variables.add_setting("a project that is mounted with noexec", &[]);
    }
    // A path that tools would escape could be neither found nor rewritten, and a script that lacks
    // quotes fails only there.
    let named =
        [("the project's path", Some(&dirs.workspace)), ("the home's path", dirs.home.as_ref())];
    for (name, dir) in named {
        if let Some(dir) = dir.filter(|dir| !is_plain(dir)) {
            variables.add_setting(name, dir.as_os_str().as_encoded_bytes());
        }
    }
}

/// The variables that a command gets from this process, and what of them is in its key.
fn environment(project: &Project, dirs: &BaseDirs) -> (Vec<(OsString, OsString)>, Variables) {
    let mut env: Vec<_> = std::env::vars_os().filter(|(name, _)| project.passes(name)).collect();
    env.retain(|(name, value)| !agents::is_for_shell(name, value));
    env.push((NESTED_RUN_VAR.into(), "1".into()));
    // The command's `PATH` has no wrapper directories.
    if let Some((_, value)) = env.iter_mut().find(|(name, _)| name == "PATH") {
        *value = search_path::current().text();
    }
    let mut variables = Variables::new(&env, project.profiles(), dirs);
    Identity::current().add_to(&mut variables);
    add_place(&mut variables, dirs);
    (env, variables)
}

fn set_variable(env: &mut Vec<(OsString, OsString)>, name: &OsStr, value: &OsStr) {
    env.retain(|(other, _)| other != name);
    env.push((name.to_owned(), value.to_owned()));
}

fn system_key() -> Key {
    let system = [std::env::consts::OS, std::env::consts::ARCH].join(" ");
    Key::new("command").with(system).with([REVISION]).and(*built_in::DIGEST)
}

/// Only its second half depends on the variables.
fn failures_key(line: Digest, variables: &Variables) -> Digest {
    let whole = Key::new("failures").and(line).and(variables.digest_for_any_caller()).finish();
    let mut bytes = *whole.as_bytes();
    bytes[..16].copy_from_slice(&line.as_bytes()[..16]);
    Digest::from_bytes(bytes)
}

/// Completes a key with the settings, the folder and each argument.
fn with_invocation<'a>(
    key: Key,
    project: &Project,
    dirs: &BaseDirs,
    cwd: &Path,
    argv: impl IntoIterator<Item = &'a String>,
) -> Digest {
    let key = key.with(project.to_bytes()).with(dirs.portable_name(cwd));
    argv.into_iter().map(|arg| portable_text(arg.as_bytes(), dirs)).fold(key, Key::with).finish()
}

/// The fingerprint of standard input, if that is a file with content. A command can learn its size,
/// or map it, without being seen to read it.
fn file_on_stdin() -> Option<Digest> {
    let stdin = io::stdin();
    let file = File::from(stdin.as_fd().try_clone_to_owned().ok()?).metadata().ok();
    let file = file.filter(|file| file.is_file() && file.len() > 0)?;
    let key = Key::new("standard input").with([u8::from(rustix::fs::tell(stdin) == Ok(0))]);
    let key = if file.len() <= MAX_HASHED_BYTES && cfg!(target_os = "linux") {
        key.and(file_hash("/dev/stdin"))
    } else {
        let stamp = [file.ino().cast_signed(), file.ctime(), file.ctime_nsec()];
        stamp.map(i64::to_le_bytes).iter().fold(key, Key::with)
    };
    Some(key.with(file.len().to_le_bytes()).finish())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Machines share answers only while they compute the same keys.
    #[test]
    fn keys_have_the_documented_encoding() {
        let dirs = BaseDirs { workspace: "/home/me/app".into(), home: Some("/home/me".into()) };
        let argv = ["cat".to_owned(), "/home/me/app/a:/home/me/b".to_owned()];
        let cwd = Path::new("/home/me/app/sub");
        let key = with_invocation(Key::new("command"), &Project::default(), &dirs, cwd, &argv);
        let bytes = [
            &b"\x07\0\0\0\0\0\0\0command"[..],
            b"\0\0\0\0\0\0\0\0",
            b"\x03\0\0\0\0\0\0\0sub",
            b"\x03\0\0\0\0\0\0\0cat",
            b"\x09\0\0\0\0\0\0\0\0w/a:\0h/b",
        ];
        let context = "evalmesh 2026-12-26 a key of the memo table v1";
        assert_eq!(key.as_bytes(), &blake3::derive_key(context, &bytes.concat()));
        let streams = Streams {
            stdin_type: 0o20_000,
            has_empty_stdin: true,
            is_merged: false,
            terminals: [true, false],
            closed: [false, true],
        };
        assert_eq!(streams.to_bytes(), [0, 32, 0, 0, 1, 0, 1, 0, 0, 1]);
    }
}
