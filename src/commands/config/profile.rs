//! Profiles: all that evalmesh knows about particular tools, as data.
//!
//! The built-in ones are the files in `profiles/`, and a project can add more in `evalmesh.toml`. A
//! profile applies from the moment at which one of its programs starts, anywhere in the process
//! tree. `docs/reference/profiles.md` explains each field to users.
//!
//! Invariant: every profile is part of the key of an answer, so a corrected rule retires the
//! answers that were recorded under the old one.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::path::Path;
use std::sync::LazyLock;

use serde::{Deserialize, Serialize};

use super::built_in;
use super::part::{PartRule, PartRules};
use super::patterns::any_matches;
use super::signatures;

/// What is known about one tool. Names and arguments may contain `*`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Profile {
    /// The file names of its programs.
    pub(crate) programs: Vec<String>,
    /// Texts of which its executable must contain one, if there are any.
    pub(crate) signatures: Vec<String>,
    /// Whether its first operand names a script or module, whose profile applies too.
    pub(crate) interprets: bool,
    /// Subcommands after which the rest is a command line or a script's name. With `""`, so are its
    /// operands.
    pub(crate) launches: Vec<String>,
    /// Options that take the next argument as their value, which is thus no subcommand.
    pub(crate) value_options: Vec<String>,
    /// The subcommands or options of *checks*, which are run only for their output and exit status.
    pub(crate) checks: Vec<String>,
    /// Those with which it only builds.
    pub(crate) builds: Vec<String>,
    /// Arguments with which a check is run for what it leaves in caches, after all.
    pub(crate) not_checks: Vec<String>,
    /// Arguments that forbid a replay.
    pub(crate) always_runs: Vec<String>,
    /// Texts by which it says that it has taken the result of a test from its own cache.
    pub(crate) hit_marks: Vec<String>,
    /// The format of the results in its cache, if these need an origin.
    pub(crate) results: Option<Results>,
    /// Variables that hold further arguments.
    pub(crate) option_variables: Vec<String>,
    /// Whether each operand is a goal. The command is then a check only if all of them are.
    pub(crate) has_goals: bool,
    /// The letters of the options that may be bundled, as in `-sB`.
    pub(crate) bundled_options: String,
    /// Names of settings files that hold further arguments, under `option_key`.
    pub(crate) option_files: Vec<String>,
    pub(crate) option_key: String,
    /// Variables that are in the key only where a command mentions them.
    pub(crate) ambient: Vec<String>,
    /// Those of `ambient` for which being set is always in the key.
    pub(crate) ambient_if_set: Vec<String>,
    /// Those of `ambient` that count also if an installed package names them.
    pub(crate) ambient_in_packages: Vec<String>,
    /// Names of files that show that a project uses the tool.
    pub(crate) signs: Vec<String>,
    /// The variables that it reads. `evalmesh init` proposes them for such a project, or for all
    /// without `signs`.
    pub(crate) variables: Vec<String>,
    /// Names of the project's files of which a `stat` asks only for the type.
    pub(crate) probes: Vec<String>,
    /// Words in the project's code with which `probes` does not apply.
    pub(crate) probes_unless: Vec<String>,
    /// A variable that names a folder which it examines once, to validate the variable.
    pub(crate) probes_at_start: Option<String>,
    pub(crate) relocatable: Vec<Relocatable>,
    /// Folders in which it chooses files by the checkout's path.
    pub(crate) per_checkout: Vec<String>,
    /// Files that only tell a build tool which jobs to run. They are outputs, but no inputs.
    pub(crate) bookkeeping: Vec<String>,
    /// Paths that are not tracked at all, such as locks and usage logs.
    pub(crate) ignored: Vec<String>,
    /// Folders whose contents can be inputs, but are not restored.
    pub(crate) temporary: Vec<String>,
    /// Download caches. Their files are inputs, and writing there does not cost the answer.
    pub(crate) downloads: Vec<String>,
    /// Folders into which it installs the project anew in each run. Only the files that it leaves
    /// as they are can be inputs, and none is restored.
    pub(crate) reinstalled: Vec<String>,
    /// Folders of installed packages, which are not the project's own files.
    pub(crate) installed: Vec<String>,
    pub(crate) caches: Vec<Cache>,
    /// Names of files that it generates if they are missing, and that a replay never replaces.
    pub(crate) lock_files: Vec<String>,
    /// Arguments with which it does not generate them.
    pub(crate) lock_files_unless: Vec<String>,
    /// Whether its outputs are the same whatever older outputs it finds.
    pub(crate) overwrites_outputs: bool,
    /// Names of outputs to which that does not apply, because it keeps what it finds in them.
    pub(crate) keeps: Vec<String>,
    /// Whether its time is spent only while there is something to build.
    pub(crate) compiles: bool,
    /// Whether it works the same if `io_uring` is refused.
    pub(crate) probes_io_uring: bool,
    /// Whether it sets up its terminal in every run, and reads it only after `epoll`.
    pub(crate) polls_terminal: bool,
    /// Whether it reads a terminal only for keys that show its progress.
    pub(crate) reads_keys: bool,
    /// When its tests get none of its standard streams.
    pub(crate) captures: Option<Mode>,
    /// The executables that it consists of or is started by, and that hand these streams on.
    pub(crate) runners: Vec<String>,
    /// Whether it reads `/proc/cpuinfo` only for the number of processors.
    pub(crate) counts_processors: bool,
    /// Whether it generates files again if their sources are newer, although it is no build tool.
    pub(crate) compares_times: bool,
    pub(crate) git: GitUse,
    /// Names of the files that it would use if its walk found them in `.git`.
    pub(crate) walks_for: Vec<String>,
    /// Arguments with which `git` does not apply.
    pub(crate) git_matters: Vec<String>,
    /// Subcommands that renew the times in git's index before they use it.
    pub(crate) refreshes_index: Vec<String>,
    pub(crate) build: Option<Build>,
    pub(crate) parts: PartRules,
}

/// The invocations of a tool for which one of its profile's promises holds.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Mode {
    pub(super) subcommands: Vec<String>,
    /// Arguments of which it must have one, if there are any.
    pub(super) with: Vec<String>,
    /// The only options that it may have, if there are any.
    pub(super) options: Vec<String>,
    /// Arguments that it must not have, nor get from its `option_variables` or `option_files`.
    pub(super) unless: Vec<String>,
}

/// A folder that a tool keeps for itself. Its files are not inputs, and are not restored.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Cache {
    pub(crate) paths: Vec<String>,
    pub(crate) contents: Contents,
    /// A folder that is found by its name is a cache only if one of these paths exists from there.
    pub(crate) markers: Vec<String>,
    /// Any folder in which the tool looks for a file of this name is such a cache.
    pub(crate) found_by: Option<String>,
    /// Names or paths of files and folders in it that are [`Contents::Validated`] in any case.
    pub(crate) validated: Vec<String>,
    /// Patterns of the paths within it at which tests keep data. These can be inputs.
    pub(crate) data: Vec<String>,
    /// Names of files that tell later runs how the last one ended.
    pub(crate) last_run: Vec<String>,
    /// Names or paths of files that a check writes there for its caller.
    pub(crate) reports: Vec<String>,
    /// Patterns of command lines, variables and texts that may turn warnings into errors.
    pub(crate) strict_with: Vec<String>,
}

/// Installed files that contain the checkout's path only to lead to other files in it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Relocatable {
    pub(crate) paths: Vec<String>,
    /// The beginnings of lines that do not count. An empty one stands for all lines from the first
    /// empty line on.
    pub(crate) without_lines: Vec<String>,
}

/// How it can be known that the files in a cache are current.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Contents {
    /// The tool checks them reliably.
    #[default]
    Validated,
    /// The tool goes by file times, so evalmesh must have seen what they were made from.
    Built,
    /// Each file has one source, whose time and size are in its header.
    PythonBytecode,
}

/// A format in which a tool keeps results without checking all that they depend on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Results {
    Go,
    Ruff,
}

impl Results {
    /// The name under which their origins refer to the tool.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Go => "go",
            Self::Ruff => "ruff",
        }
    }
}

/// Which of a program's accesses to `.git` only serve its search for source files.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum GitUse {
    /// None.
    #[default]
    Input,
    /// A `stat` of `.git` itself, which is a file in a worktree.
    Probed,
    /// Listings, and a `stat` of what they show.
    Walked,
    /// All.
    ListedFiles,
}

/// A build tool: a program that decides by file times which *jobs* (child processes) to run.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Build {
    pub(crate) targets: Targets,
    /// Patterns of the paths of files that it has built, which must lie in one of its caches.
    pub(crate) own_files: Vec<String>,
    /// Whether it runs a job again when the job's command line changes.
    pub(crate) tracks_commands: bool,
    /// A variable of a job that names a folder. The tool stores the job's output beside it.
    pub(crate) job_folder: Option<String>,
    /// Programs that have `overwrites_outputs` when a job runs them. A name may be followed by an
    /// argument that the program must have.
    pub(crate) helpers: Vec<String>,
    /// Arguments with which those act on what they find.
    pub(crate) helpers_unless: Vec<String>,
    /// Names of the files that describe the build. Variables that they name affect what is built.
    pub(crate) scripts: Vec<String>,
    /// Whether those have the comments of a makefile.
    pub(crate) has_make_comments: bool,
    /// Words in those with which a job gets only the prerequisites that are newer than its target.
    pub(crate) newer_words: Vec<String>,
    /// Further variables that affect what is built.
    pub(crate) variables: Vec<String>,
    /// Patterns of the paths of files in which it notes the variables that its jobs have read.
    pub(crate) variable_lists: Vec<String>,
    /// Variables that it sets for its jobs, each with the options that give the value.
    pub(crate) job_variables: BTreeMap<String, Vec<String>>,
    /// Variables that affect what is built only if the project's own sources name them.
    pub(crate) harmless: Vec<String>,
    /// Patterns of the paths of files in which it finds variables for its jobs.
    pub(crate) settings: Vec<String>,
    /// Exceptions to `settings`.
    pub(crate) not_settings: Vec<String>,
    /// The TOML table in these files that defines further subcommands.
    pub(crate) alias_table: Option<String>,
    /// The beginning of the names of variables that define one.
    pub(crate) alias_prefix: Option<String>,
}

/// Where a build tool's outputs are.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Targets {
    /// Any file whose time it asks for may be one.
    #[default]
    Anywhere,
    /// In its caches. Of other files, a `stat` tells it only the type and the time.
    Caches,
}

/// The built-in profiles and those of a project.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Profiles<'a>(pub(crate) &'a [Profile]);

impl<'a> Profiles<'a> {
    /// All of them. The first one applies to every command.
    pub(crate) fn iter(self) -> impl Iterator<Item = &'a Profile> {
        BUILT_IN.iter().chain(self.0)
    }

    /// Whether a profile is one of the project's, and not built in.
    pub(crate) fn is_of_project(self, profile: &Profile) -> bool {
        self.0.iter().any(|own| std::ptr::eq(own, profile))
    }

    /// The profiles of a program that has these names and arguments, each with its own arguments.
    pub(crate) fn of<'b>(
        self,
        names: &[&str],
        args: &'b [String],
    ) -> Vec<(&'a Profile, &'b [String])> {
        let has_name = |profile: &&Profile| {
            names.iter().any(|name| any_matches(&profile.programs, file_name(name)))
        };
        let mut found: Vec<_> = self.iter().filter(has_name).map(|it| (it, args)).collect();
        let interpreter = found.iter().find(|(profile, _)| profile.interprets);
        if let Some([script, args @ ..]) = interpreter.map(|(it, _)| it.operands(args)) {
            let is_script = |it: &&Profile| any_matches(&it.programs, file_name(script));
            found.extend(self.iter().filter(is_script).map(|profile| (profile, args)));
        }
        found
    }

    /// The profiles of a command line, and of what it launches.
    pub(crate) fn of_line(self, mut argv: &[String]) -> Vec<(&'a Profile, &[String])> {
        let mut found = Vec::new();
        while let Some((program, args)) = argv.split_first() {
            let own = self.of(&[program], args);
            let launched = own.iter().find_map(|(it, args)| Some((*it, it.launched(args)?)));
            // In `npm run test`, the script's name is a subcommand.
            found.extend(own.into_iter().chain(launched));
            argv = launched.map_or(&[], |(_, line)| line);
        }
        found
    }

    /// The rule by which a program is a part. `own` are its profiles, and `launchers` those of what
    /// started it.
    pub(crate) fn part_rule(
        own: &[&'a Profile],
        launchers: &[&'a Profile],
        program: &Path,
        args: &[String],
    ) -> Option<&'a PartRule> {
        let as_child =
            launchers.iter().flat_map(|it| it.parts.iter()).filter(|it| it.is_child(program));
        let own = own.iter().flat_map(|it| it.parts.iter()).filter(|rule| rule.children.is_empty());
        as_child.chain(own).find(|rule| rule.allows(args))
    }

    pub(crate) fn is_ambient(self, variable: &str) -> bool {
        self.iter().any(|profile| any_matches(&profile.ambient, variable))
            || crate::commands::agents::shell::is_git_trust(variable)
    }

    /// Whether a file has the name of one that tells later runs how the last one ended.
    pub(crate) fn describes_last_run(self, path: &Path) -> bool {
        let name = path.file_name().unwrap_or_default().as_encoded_bytes();
        self.iter().flat_map(|it| &it.caches).any(|cache| any_matches(&cache.last_run, name))
    }

    pub(crate) fn is_report(self, path: &Path) -> bool {
        let name = path.file_name().unwrap_or_default().as_encoded_bytes();
        let path = path.as_os_str().as_encoded_bytes();
        let mut patterns = self.iter().flat_map(|it| &it.caches).map(|cache| &cache.reports);
        patterns.any(|reports| any_matches(reports, name) || any_matches(reports, path))
    }

    pub(crate) fn is_lock_file(self, name: &OsStr) -> bool {
        self.iter().any(|profile| any_matches(&profile.lock_files, name.as_encoded_bytes()))
    }
}

impl Profile {
    /// The name under which the origins of built files refer to this tool.
    pub(crate) fn name(&self) -> &str {
        self.programs.first().map_or("", String::as_str)
    }

    /// Whether an executable that has one of its names is this tool.
    pub(crate) fn identifies(&self, executable: &Path) -> bool {
        self.signatures.is_empty() || signatures::has_any(executable, &self.signatures)
    }

    /// The patterns of the variables that the tool reads. None for the profile of all commands.
    pub(crate) fn tool_variables(&self) -> impl Iterator<Item = &String> {
        let built_with = self.build.iter().flat_map(|build| &build.variables);
        let all = self.variables.iter().chain(built_with).chain(&self.option_variables);
        all.filter(|_| self.name() != "*")
    }

    pub(crate) fn is_build(&self, args: &[String]) -> bool {
        let leaves_files = self.build.is_some() && find_option(&self.not_checks, args).is_some();
        self.has_any(&self.builds, args) || leaves_files && self.has_any(&self.checks, args)
    }

    /// Whether the arguments have one of these subcommands or options.
    pub(crate) fn has_any(&self, patterns: &[String], args: &[String]) -> bool {
        any_matches(patterns, self.operands(args).first().map_or("", String::as_str))
            || args.iter().any(|arg| arg.starts_with('-') && patterns.contains(arg))
    }

    /// Whether the arguments have a goal that is no check, as in `make test install`.
    fn has_other_goal(&self, args: &[String]) -> bool {
        let mut operands = if self.has_goals { self.operands(args) } else { &[] };
        while let [goal, rest @ ..] = operands {
            if !any_matches(&self.checks, goal) {
                return true;
            }
            operands = self.operands(rest);
        }
        false
    }

    /// The command line that these arguments launch.
    fn launched<'b>(&self, args: &'b [String]) -> Option<&'b [String]> {
        let operands = self.operands(args);
        match operands.split_first()? {
            (first, rest) if self.launches.contains(first) => Some(self.operands(rest)),
            _ => self.launches.iter().any(String::is_empty).then_some(operands),
        }
    }

    /// The arguments from the first one on that is no option, number or assignment.
    fn operands<'b>(&self, mut args: &'b [String]) -> &'b [String] {
        while let [arg, rest @ ..] = args {
            let is_number = arg.bytes().all(|byte| byte.is_ascii_digit());
            args = match rest {
                [_, rest @ ..] if self.takes_value(arg) => rest,
                _ if arg.starts_with(['-', '+']) || arg.contains('=') || is_number => rest,
                _ => break,
            };
        }
        args
    }

    /// Whether the next argument is the value of this one, which may be a bundle such as `-sC`.
    fn takes_value(&self, arg: &str) -> bool {
        let letters = arg.strip_prefix('-').unwrap_or_default();
        let last = letters.trim_start_matches(|letter| self.bundled_options.contains(letter));
        let is_last = |option: &str| last.len() == 1 && option.strip_prefix('-') == Some(last);
        self.value_options.iter().any(|option| option == arg || is_last(option))
    }

    /// The argument or the part of a variable that forbids a replay.
    pub(crate) fn always_runs_with<'b>(
        &self,
        args: &[String],
        variable: &dyn Fn(&str) -> Option<&'b OsString>,
    ) -> Option<String> {
        let mut values = self.option_variables.iter().filter_map(|name| variable(name));
        let overridden = |arg: &String| {
            let key = Some(&self.option_key).filter(|key| !key.is_empty())?;
            self.always_runs_in(arg.split_once(key)?.1.strip_prefix('=')?)
        };
        self.always_runs_among(args).or_else(|| args.iter().find_map(overridden)).or_else(|| {
            values.find_map(|value| {
                // The first bundle in `MAKEFLAGS` has no dash.
                let value = value.to_string_lossy();
                let is_bundle = !self.bundled_options.is_empty() && !value.starts_with('-');
                // Assignments follow there, whose values may be options of a compiler.
                let options = value.split_once("-- ").filter(|_| self.has_goals);
                let options = options.map_or(&*value, |(options, _)| options);
                self.always_runs_in(&[if is_bundle { "-" } else { "" }, options].concat())
            })
        })
    }

    fn always_runs_among(&self, args: &[String]) -> Option<String> {
        let is_bundled = |letter: &char| self.bundled_options.contains(*letter);
        let bundles = args.iter().filter_map(|arg| arg.strip_prefix('-'));
        // The first other letter takes the rest of the bundle as its value.
        let letters = bundles
            .filter(|_| !self.bundled_options.is_empty())
            .flat_map(|it| it.chars().take(it.chars().take_while(is_bundled).count() + 1));
        let unbundled: Vec<_> = letters.map(|letter| format!("-{letter}")).collect();
        let is_for_others = |arg: &&String| {
            let name = arg.split_once('=').map(|it| it.0).filter(|it| !it.starts_with('-'));
            self.has_goals && name.is_some_and(|it| !any_matches(&self.option_variables, it))
        };
        let own: Vec<_> = args.iter().filter(|arg| !is_for_others(arg)).cloned().collect();
        find_option(&self.always_runs, &own).or_else(|| find_option(&self.always_runs, &unbundled))
    }

    /// The argument in the text of a variable or settings entry that forbids a replay.
    pub(crate) fn always_runs_in(&self, text: &str) -> Option<String> {
        let words = text.split(|c: char| c.is_whitespace() || "\"',[]".contains(c));
        self.always_runs_among(&words.map(str::to_owned).collect::<Vec<_>>())
    }

    /// The value of `option_key` in an INI or TOML file, with its continuation lines. Without a
    /// key, the whole text.
    pub(crate) fn options_in_file(&self, text: &str) -> String {
        if self.option_key.is_empty() {
            return text.to_owned();
        }
        let mut indent = None;
        let is_part = |line: &&str| {
            let depth = line.len() - line.trim_start().len();
            let line = line.trim();
            let key = line.split(['=', ':']).next().unwrap_or_default().trim();
            if key.rsplit('.').next() == Some(&self.option_key) {
                indent = Some(depth);
            } else if !line.is_empty() && !line.starts_with(['#', ';', '"', '\'', '-']) {
                indent = indent.filter(|indent| depth > *indent);
            }
            indent.is_some() && !line.starts_with(['#', ';'])
        };
        text.lines().filter(is_part).collect::<Vec<_>>().join(" ")
    }
}

/// Whether a program with these profiles and arguments is a check. With `is_listed`, it is one
/// unless an argument says that it is run for the files that it leaves.
pub(crate) fn is_check(profiles: &[(&Profile, &[String])], is_listed: bool) -> bool {
    (is_listed
        || profiles
            .iter()
            .any(|(it, args)| it.has_any(&it.checks, args) && !it.has_other_goal(args)))
        && profiles.iter().all(|(it, args)| find_option(&it.not_checks, args).is_none())
}

/// The first argument that matches a pattern, alone, with its value (`--a=b` for `--a b`), or as
/// the value of another (`addopts=--a`).
pub(crate) fn find_option(patterns: &[String], args: &[String]) -> Option<String> {
    let alone = args.iter().cloned();
    let values = args.iter().filter_map(|arg| Some(arg.split_once('=')?.1.to_owned()));
    let joined = args.windows(2).map(|pair| pair.join("="));
    let mut forms = alone.chain(values.filter(|value| value.starts_with('-'))).chain(joined);
    if patterns.is_empty() { None } else { forms.find(|form| any_matches(patterns, form)) }
}

fn file_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

static BUILT_IN: LazyLock<Vec<Profile>> = LazyLock::new(|| {
    let parse = |text| {
        let (before, parts) = PartRules::split_off(text);
        Profile { parts, ..toml::from_str(before).expect("a test parses them") }
    };
    built_in::TEXTS.iter().copied().map(parse).collect()
});

#[cfg(test)]
mod tests {
    use super::*;

    /// A section after the first `[[parts]]` would get lost.
    #[test]
    fn parsing_in_two_steps_gives_the_whole_profile() {
        for (text, profile) in built_in::TEXTS.iter().zip(BUILT_IN.iter()) {
            assert_eq!(*profile, toml::from_str(text).unwrap());
        }
        assert!(BUILT_IN.iter().any(|profile| !profile.parts.is_empty()));
    }

    fn is_check(line: &str) -> bool {
        let argv: Vec<_> = line.split(' ').map(str::to_owned).collect();
        super::is_check(&Profiles(&[]).of_line(&argv), false)
    }

    #[test]
    fn checks_are_known_by_their_subcommands() {
        for line in [
            "cargo test",
            "cargo +nightly -q test x",
            "/usr/bin/pytest -x",
            "make -j 4 -C dir CC=gcc check",
            "python3 -W error -m pytest",
            "uv run --with rich python -m pytest",
            "poetry run coverage run -m pytest",
            "npm run lint",
            "pnpm vitest run",
            "npx -y tsc --noEmit",
            "env A=1 timeout 60 just test",
        ] {
            assert!(is_check(line), "{line}");
        }
        for line in [
            "cargo build",
            "cargo test --no-run",
            "cargo check --message-format json",
            "make",
            "make -C test",
            "python3 -m build",
            "sh test",
            "uv run serve.py test",
            "uv add pytest",
            "npm install jest",
            "npm run build",
            "npx tsc",
            "uv run cargo test --no-run",
        ] {
            assert!(!is_check(line), "{line}");
        }
    }

    #[test]
    fn options_are_found_under_their_key_only() {
        let pytest = Profiles(&[]).iter().find(|it| it.option_key == "addopts").unwrap();
        let found = |text| pytest.always_runs_in(&pytest.options_in_file(text));
        for text in [
            "[pytest]\naddopts=--lf",
            "[pytest]\r\naddopts = -q\r\n  # why\r\n  --lf\r\n",
            "[tool.pytest.ini_options]\naddopts = [\n\"-q\",\n\"--lf\",\n]",
            "[tool.pytest]\nini_options.addopts = '-q --lf'",
        ] {
            assert_eq!(found(text).as_deref(), Some("--lf"), "{text}");
        }
        assert_eq!(found("addopts = -q\n# --lf\n[testenv]\ncommands = pytest --lf"), None);
    }
}
