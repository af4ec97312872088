//! Recognizes the test runners whose files can be parts, and judges their command lines.

use std::ffi::OsString;
use std::fs;
use std::path::Path;

use serde::Deserialize;

use crate::commands::config::patterns::any_matches;
use crate::commands::reasons::all_files_run::AllFilesRun;
use crate::observe::Program;

/// The minor versions of vitest whose messages to workers the plugin knows, each with its first
/// such patch. Earlier ones serialize these messages themselves.
const VITEST_VERSIONS: [(&str, u32); 4] = [("4.0.", 12), ("4.1.", 0), ("5.0.", 0), ("5.1.", 0)];

/// The options of Node that are understood, and that take a value.
const NODE_VALUE_OPTIONS: &str = "-C -r --conditions --disable-warning --env-file \
    --env-file-if-exists --experimental-default-type --experimental-loader --import --loader \
    --max-http-header-size --require --test-concurrency --test-global-setup --test-reporter \
    --test-reporter-destination --test-shard --test-timeout --unhandled-rejections";
/// The others. The runner only passes them on to its files.
const NODE_FLAGS: &str = "--test --test-force-exit --test-update-snapshots --*isolation=process \
    --experimental-* --no-* --enable-source-maps --expose-gc --expose-internals --harmony* \
    --max-old-space-size=* --max-semi-space-size=* --stack-trace-limit=* --pending-deprecation \
    --preserve-symlinks* --strip-types --throw-deprecation --trace-deprecation --trace-uncaught \
    --trace-warnings";
/// The options with which all files run. `--*isolation` with its value apart may be either.
const NODE_OBJECTIONS: [(&str, AllFilesRun); 6] = [
    ("--experimental-test-coverage --test-coverage*", AllFilesRun::Coverage),
    ("--watch*", AllFilesRun::Watching),
    ("--test-name-pattern* --test-skip-pattern* --test-only", AllFilesRun::Filtered),
    ("--test-rerun-failures* --experimental-test-tag*", AllFilesRun::Filtered),
    ("--test-random*", AllFilesRun::Shuffled),
    ("--*isolation=none", AllFilesRun::NotIsolated),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Runner {
    /// `node --test`.
    Node,
    Vitest,
}

/// The start of a runner.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Launch {
    pub(super) runner: Runner,
    /// Its options that may decide whether a file passes, although the file's process need not get
    /// them. An error says why its files are not cached.
    pub(super) options: Result<Vec<String>, AllFilesRun>,
}

impl Runner {
    /// The name of its program in the profiles.
    pub(super) fn program(self) -> &'static str {
        match self {
            Self::Node => "node",
            Self::Vitest => "vitest",
        }
    }
}

/// `has_opted_in` is `test_files` of the project's settings.
pub(super) fn recognize(program: &Program, has_opted_in: bool) -> Option<Launch> {
    let name = program.executable.file_name()?;
    if name != "node" && name != "nodejs" {
        return None;
    }
    let args = program.args.iter().skip(1).map(|arg| arg.to_string_lossy().into_owned());
    let args: Vec<_> = args.collect();
    let (options, operands) = split_options(&args);
    if options.iter().any(|option| option == "--test") {
        return Some(Launch { runner: Runner::Node, options: judge_node(&options, &program.env) });
    }
    let (script, args) = operands.split_first()?;
    let script = program.cwd.as_ref()?.join(script).canonicalize().ok()?;
    if !script.ends_with("vitest.mjs") {
        return None;
    }
    let options =
        if has_opted_in { judge_vitest(&script, args) } else { Err(AllFilesRun::NotAsked) };
    Some(Launch { runner: Runner::Vitest, options })
}

/// Whether `node --test` with these options runs files side by side. Replays may end too soon to
/// show that. By default it leaves one processor to itself.
pub(super) fn is_node_parallel(options: &[String]) -> bool {
    match options.iter().rev().find_map(|it| it.strip_prefix("--test-concurrency=")) {
        Some("1") => false,
        Some("0") | None => std::thread::available_parallelism().map_or(true, |it| it.get() > 2),
        Some(_) => true,
    }
}

/// Whether a child of `node --test` is the process of a test file.
pub(super) fn is_file_of_node(program: &Program) -> bool {
    program.env.iter().any(|(name, value)| name == "NODE_TEST_CONTEXT" && value == "child-v8")
}

/// The options of Node, each with its value, and the arguments from the first operand on.
fn split_options(mut args: &[String]) -> (Vec<String>, &[String]) {
    let mut options = Vec::new();
    while let [option, rest @ ..] = args
        && option.starts_with('-')
    {
        args = rest;
        // Node reads `_` as `-` in the name of an option.
        let (name, value) = option.split_at(option.find('=').unwrap_or(option.len()));
        let option = name.replace('_', "-") + value;
        let has_value = matches(NODE_VALUE_OPTIONS, &option) || option.ends_with("-isolation");
        match rest {
            _ if option == "--" => break,
            [value, rest @ ..] if has_value => {
                options.push(format!("{option}={value}"));
                args = rest;
            }
            _ => options.push(option),
        }
    }
    (options, args)
}

fn judge_node(
    options: &[String],
    env: &[(OsString, OsString)],
) -> Result<Vec<String>, AllFilesRun> {
    let variable = |name: &str| {
        let value = env.iter().find(|(other, value)| other == name && !value.is_empty());
        value.map(|(_, value)| value.to_string_lossy())
    };
    if variable("NODE_V8_COVERAGE").is_some() {
        return Err(AllFilesRun::Coverage);
    }
    // These are in the keys of the files, so they need not be understood.
    let inherited = variable("NODE_OPTIONS").unwrap_or_default();
    for option in options.iter().map(String::as_str).chain(inherited.split(' ')) {
        if let Some((_, why)) = NODE_OBJECTIONS.iter().find(|(all, _)| matches(all, option)) {
            return Err(why.clone());
        }
    }
    for option in options {
        let name = option.split('=').next().unwrap_or_default();
        let is_known = matches(NODE_FLAGS, option) || matches(NODE_VALUE_OPTIONS, name);
        // A file of settings may have any option.
        if !is_known || name.ends_with("config-file") {
            return Err(AllFilesRun::UnknownOption(name.to_owned()));
        }
    }
    let counts = |option: &&String| !matches("--test-reporter* --test-shard=*", option);
    Ok(options.iter().filter(counts).cloned().collect())
}

/// The plugin sees the rest of the command line, once vitest has merged it with the configuration.
fn judge_vitest(script: &Path, args: &[String]) -> Result<Vec<String>, AllFilesRun> {
    #[derive(Deserialize, Default)]
    struct Package {
        version: String,
    }
    let text = fs::read(script.with_file_name("package.json")).unwrap_or_default();
    let Package { version } = serde_json::from_slice(&text).unwrap_or_default();
    let is_known = |(minor, first): &(&str, u32)| {
        version.strip_prefix(minor).and_then(|patch| patch.parse::<u32>().ok()) >= Some(*first)
    };
    if !VITEST_VERSIONS.iter().any(is_known) {
        return Err(AllFilesRun::UnknownVersion(version));
    }
    if args.iter().any(|arg| arg == "bench") {
        return Err(AllFilesRun::Measured);
    }
    if args.iter().any(|arg| matches("--sequence.shuffle*", arg) && !arg.ends_with("=false")) {
        return Err(AllFilesRun::Shuffled);
    }
    Ok(Vec::new())
}

/// Whether a word matches one of the patterns, which are separated by spaces.
fn matches(patterns: &str, word: &str) -> bool {
    any_matches(&patterns.split_whitespace().map(str::to_owned).collect::<Vec<_>>(), word)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn launch(line: &str, variable: (&str, &str), cwd: &Path) -> Option<Launch> {
        let program = Program {
            pid: 0,
            path: "/usr/bin/node".into(),
            executable: "/usr/bin/node".into(),
            args: line.split(' ').map(OsString::from).collect(),
            env: vec![(variable.0.into(), variable.1.into())],
            cwd: Some(cwd.to_owned()),
        };
        recognize(&program, true)
    }

    fn options(line: &str) -> Option<Result<String, AllFilesRun>> {
        let launch = launch(line, ("CI", "1"), Path::new("/"))?;
        Some(launch.options.map(|options| options.join(" ")))
    }

    #[test]
    fn the_options_of_node_that_count_for_a_file_are_found() {
        let cases = [
            ("node --test a.js --watch", "--test"),
            (
                "node --import tsx --test --test-timeout 5 a.ts",
                "--import=tsx --test --test-timeout=5",
            ),
            ("node --test --test-reporter junit --test-reporter-destination=a.xml", "--test"),
            ("node --test --test-isolation process", "--test --test-isolation=process"),
            ("node --max_old_space_size=9 --test", "--max-old-space-size=9 --test"),
        ];
        for (line, expected) in cases {
            assert_eq!(options(line), Some(Ok(expected.to_owned())), "{line}");
        }
        assert_eq!(options("node script.js --test"), None);
    }

    #[test]
    fn all_files_of_node_run_with_what_is_not_understood() {
        let unknown = |name: &str| AllFilesRun::UnknownOption(name.to_owned());
        let cases = [
            ("--experimental-test-coverage", AllFilesRun::Coverage),
            ("--test-name-pattern a", AllFilesRun::Filtered),
            ("--watch", AllFilesRun::Watching),
            ("--test-randomize", AllFilesRun::Shuffled),
            ("--experimental-test-isolation none", AllFilesRun::NotIsolated),
            ("--experimental-config-file=a.json", unknown("--experimental-config-file")),
            ("--test-future=1", unknown("--test-future")),
        ];
        for (option, why) in cases {
            assert_eq!(options(&format!("node --test {option}")), Some(Err(why)), "{option}");
        }
        let with = |variable| launch("node --test", variable, Path::new("/")).unwrap().options;
        assert_eq!(with(("NODE_V8_COVERAGE", "out")), Err(AllFilesRun::Coverage));
        assert_eq!(with(("NODE_OPTIONS", "--no-warnings --test-only")), Err(AllFilesRun::Filtered));
    }

    #[test]
    fn only_known_versions_of_vitest_get_the_plugin() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("vitest.mjs"), "").unwrap();
        let cases = [
            ("4.1.12", true),
            ("5.0.0", true),
            ("3.2.4", false),
            ("4.0.9", false),
            ("4.10.0", false),
            ("5.1.0-rc.1", false),
        ];
        for (version, is_known) in cases {
            fs::write(dir.path().join("package.json"), format!(r#"{{"version":"{version}"}}"#))
                .unwrap();
            let found = launch("node vitest.mjs run", ("CI", "1"), dir.path()).unwrap();
            assert_eq!(
                (found.runner, found.options.is_ok()),
                (Runner::Vitest, is_known),
                "{version}"
            );
        }
    }
}
