//! `evalmesh run` for system commands. Each step says whether the command must run or be replayed,
//! and its output is compared with that of the same command without evalmesh.

mod changes;
mod checkouts;
mod descriptors;
mod equivalents;
mod explanations;
mod origins;
mod parts;
mod rebuilds;
mod settings;
mod shells;
mod surroundings;
mod team;
mod undisturbed;
mod unseen;
mod waiting;
mod wrapping;

use std::fs;
use std::os::unix::fs::symlink;
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, Output, Stdio};

use crate::cli::{Folder, text};

/// A project with a node of its own.
struct Project {
    folder: Folder,
    data: String,
}

/// What a step expects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Then {
    /// It runs, and its answer is kept.
    Runs,
    /// It runs, and its answer is kept for this folder only.
    RunsInDoubt,
    /// It is answered from memory.
    Remembered,
    /// It runs, and its answer is not cached.
    IsNotKept,
}
use Then::{IsNotKept, Remembered, Runs, RunsInDoubt};

impl Project {
    fn new() -> Self {
        let folder = Folder::new();
        fs::create_dir_all(folder.path("work/.git")).expect("a workspace");
        Self { data: folder.path("data"), folder }
    }

    fn path(&self, name: &str) -> String {
        self.folder.path(&format!("work/{name}"))
    }

    fn write(&self, name: &str, content: &str) {
        let path = self.path(name);
        fs::create_dir_all(std::path::Path::new(&path).parent().expect("a folder")).expect("made");
        fs::write(path, content).expect("written");
    }

    fn command(&self, program: &str, folder: &str) -> Command {
        let mut command = crate::support::command(program);
        command.env("EVALMESH_DATA", &self.data).current_dir(folder);
        command.env("CARGO_NET_OFFLINE", "true");
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    fn evalmesh(&self, args: &[&str]) -> Output {
        let mut command = self.command(env!("CARGO_BIN_EXE_evalmesh"), &self.path(""));
        command.args(args).output().expect("it runs")
    }

    /// The command for `evalmesh run --verbose` in a folder.
    fn run_in(&self, folder: &str, line: &[&str]) -> Command {
        let mut command = self.command(env!("CARGO_BIN_EXE_evalmesh"), folder);
        command.args(["run", "--verbose"]).args(line);
        command
    }

    /// Runs a command that succeeds. Returns what it printed.
    fn step_in(&self, folder: &str, name: &str, line: &[&str], then: Then) -> String {
        expect(&mut self.run_in(folder, line), name, then, 0)
    }

    fn step(&self, name: &str, line: &[&str], then: Then) -> String {
        self.step_in(&self.path(""), name, line, then)
    }

    /// A step that ends with this exit status.
    fn step_to(&self, status: i32, name: &str, line: &[&str], then: Then) -> String {
        expect(&mut self.run_in(&self.path(""), line), name, then, status)
    }

    /// A step for a shell script that changes nothing. Its output and exit status must match those
    /// of the plain shell.
    fn script(&self, name: &str, script: &str, then: Then) {
        let output = self.run_in(&self.path(""), &["sh", "-c", script]).output().expect("it runs");
        let alone = self.command("sh", &self.path("")).args(["-c", script]).output();
        let alone = alone.expect("it runs");
        let out = check(&output, name, then, alone.status.code().expect("an exit status"));
        assert_eq!(out, text(&alone.stdout), "{name}");
    }

    /// What `evalmesh ran` says, and whether that is green.
    fn ran(&self, line: &[&str]) -> (String, bool) {
        let output = self.evalmesh(&[&["ran"], line].concat());
        assert!(matches!(output.status.code(), Some(0 | 1)), "{output:?}");
        (text(&output.stdout), output.status.success())
    }

    /// Runs a line of shell in the project without evalmesh.
    fn by_hand(&self, line: &str) {
        let output = self.command("sh", &self.path("")).args(["-ec", line]).output();
        let output = output.expect("it runs");
        assert!(output.status.success(), "{line}: {output:?}");
    }
}

/// Whether a tool that few tests need is installed.
fn has_tool(name: &str) -> bool {
    let is_found = crate::support::command(name).arg("-h").output().is_ok();
    if !is_found {
        crate::support::skip(name);
    }
    is_found
}

/// Runs `evalmesh run --verbose`, checks what it did, and returns what the command printed.
fn expect(command: &mut Command, name: &str, then: Then, status: i32) -> String {
    check(&command.output().expect("it runs"), name, then, status)
}

fn check(output: &Output, name: &str, then: Then, status: i32) -> String {
    let (out, told) = (text(&output.stdout), text(&output.stderr));
    let was = match told.rsplit("evalmesh: ").next().unwrap_or_default().trim_end() {
        told if told.starts_with("same inputs") => Some(Remembered),
        told if !told.starts_with("ran, ") => None,
        told if told.ends_with(", cached") => Some(Runs),
        told if told.contains(", cached for this directory only: ") => Some(RunsInDoubt),
        told => told.contains(", not cached: ").then_some(IsNotKept),
    };
    // A shell reports death by a signal as 128 plus its number.
    let ended = output.status.code().or(output.status.signal().map(|signal| 128 + signal));
    assert_eq!((was, ended), (Some(then), Some(status)), "{name}: {told}{out}");
    out
}

impl Drop for Project {
    fn drop(&mut self) {
        self.evalmesh(&["stop"]);
    }
}

#[test]
fn a_command_is_remembered_as_long_as_what_it_looked_at_is_the_same() {
    let project = Project::new();
    let script = "cat a; ls; test -e flag && echo flag; readlink link; cat sub/b 2>/dev/null; true";
    project.write("a", "one");
    symlink("a", project.path("link")).expect("a link");
    let step = |name, then| project.script(name, script, then);
    step("first", Runs);
    step("again", Remembered);
    project.write("a", "two");
    step("an edit of the same size at once", Runs);
    project.write("a", "one");
    step("the edit is undone", Remembered);
    project.write("flag", "");
    step("a file that was looked for is there", Runs);
    fs::remove_file(project.path("flag")).expect("removed");
    step("it is gone again", Remembered);
    project.write("other", "");
    step("the folder has another name in it", Runs);
    fs::remove_file(project.path("other")).expect("removed");
    fs::remove_file(project.path("link")).expect("removed");
    symlink("flag", project.path("link")).expect("a link");
    step("a link points elsewhere", Runs);
    project.write("sub/b", "b");
    step("a missing folder is there", Runs);
    step("again", Remembered);
    let run = "chmod 700 sub/b; touch sub/b; sh sub/b";
    for (name, content, then) in [
        ("a script", "echo 1", Runs),
        ("its mode has changed", "echo 1", Runs),
        ("again", "echo 1", Remembered),
        ("the script is edited", "echo 2", Runs),
    ] {
        project.write("sub/b", content);
        project.script(name, run, then);
    }
    fs::remove_file(project.path("sub/b")).expect("removed");
    project.write("sub/b", "b");
    // The same files elsewhere.
    let (copy, data) = (project.folder.path("copy"), project.folder.path("work"));
    assert!(Command::new("cp").args(["-r", &data, &copy]).status().expect("cp").success());
    project.step_in(&copy, "in a copy", &["sh", "-c", script], Remembered);
    // A file that names the folder is wrong elsewhere.
    let line = ["sh", "-c", "pwd > where"];
    project.step("a file names the folder", &line, Runs);
    project.step("again", &line, Remembered);
    project.step_in(&copy, "in a copy", &line, Runs);
    assert_eq!(fs::read_to_string(format!("{copy}/where")).expect("a file"), format!("{copy}\n"));
    fs::remove_file(project.path("where")).expect("removed");
    for state in 0..20 {
        project.write("a", if state % 2 == 0 { "even" } else { "odd" });
        step("a file flips between two states", if state < 2 { Runs } else { Remembered });
    }
}

#[test]
fn what_depends_on_more_than_files_is_not_kept() {
    let project = Project::new();
    project.write("n", "1");
    let port = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let port = port.local_addr().expect("an address").port();
    for (name, script, then) in [
        ("a log that grows", "echo x >> log; wc -l < log".to_owned(), Runs),
        ("a counter", "n=$(cat n); echo $((n + 1)) > n; cat n".to_owned(), Runs),
        ("the network", format!("exec 3<>/dev/tcp/127.0.0.1/{port}; echo $?"), IsNotKept),
        ("the sockets of others", "grep -c . /proc/net/tcp".to_owned(), IsNotKept),
        ("a process that stays", "sleep 30 > /dev/null 2>&1 & echo".to_owned(), IsNotKept),
        ("a signal", "kill -9 $$".to_owned(), IsNotKept),
        ("history", "date +%N > .git/x".to_owned(), IsNotKept),
    ] {
        let line = ["bash", "-c", &*script];
        let status = if name == "a signal" { 137 } else { 0 };
        let first = project.step_to(status, name, &line, then);
        let second = project.step_to(status, name, &line, then);
        if then == Runs {
            assert_ne!(first, second, "{name}");
        }
    }
    let log = fs::read_to_string(project.path("log")).expect("a log");
    assert_eq!(log, "x\nx\n");
}

#[test]
fn an_answer_that_was_taken_back_is_made_anew() {
    let project = Project::new();
    project.write("a", "one");
    let line = ["sh", "-c", "cat a"];
    project.step("first", &line, Runs);
    project.step("again", &line, Remembered);
    assert!(project.evalmesh(&[&["run", "--forget"], &line[..]].concat()).status.success());
    project.step("taken back", &line, Runs);
    project.step("again", &line, Remembered);
    assert!(project.evalmesh(&["forget", "--path", "a"]).status.success());
    project.step("taken back by its input", &line, Runs);
}

#[test]
fn what_is_kept_on_this_machine_is_asked_for_there_alone() {
    let project = Project::new();
    let local = |name, then| project.step(name, &["--local", "echo", "1"], then);
    local("first", Runs);
    local("again", Remembered);
    project.step("for all machines", &["echo", "1"], Runs);
    assert!(!project.evalmesh(&["ran", "echo", "2"]).status.success());
    assert!(project.evalmesh(&["ran", "--local", "echo", "1"]).status.success());
    project.write("p.wasm", "");
    let refused = project.evalmesh(&["run", "--local", "p.wasm"]);
    assert!(text(&refused.stderr).contains("--local is for native"), "it is not ignored");
}

#[test]
fn a_failure_counts_when_it_has_happened_twice() {
    let project = Project::new();
    let script = "echo out; echo err >&2; exit 7";
    for (name, then) in [("first", IsNotKept), ("second", Runs), ("third", Remembered)] {
        project.script(name, script, then);
    }
    let output = project.evalmesh(&["run", "sh", "-c", script]);
    let told = (text(&output.stdout), text(&output.stderr), output.status.code());
    assert_eq!(told, ("out\n".to_owned(), "err\n".to_owned(), Some(7)));
    // The first run had to compile first.
    project.write("evalmesh.toml", "ignore = ['state']");
    project.write("state", "compiling\n");
    let line = ["sh", "-c", "cat state; echo test failed after $$ ms; exit 1"];
    project.step_to(1, "compiles", &line, IsNotKept);
    project.write("state", "");
    project.step_to(1, "does not compile", &line, Runs);
    project.step_to(1, "again", &line, Remembered);
    assert!(project.evalmesh(&["flaky"]).stdout.is_empty());
}

#[test]
fn a_command_that_ends_differently_with_the_same_files_is_in_doubt() {
    let project = Project::new();
    // What it depends on is a file that does not count.
    project.write("evalmesh.toml", "ignore = [\"state\"]");
    let line = ["sh", "-c", "exit $(cat state)"];
    project.write("state", "0");
    project.step("green", &line, Runs);
    project.step("green again", &line, Remembered);
    project.write("state", "1");
    for _ in 0..3 {
        let again = project.evalmesh(&[&["run", "--verify", "100"], &line[..]].concat());
        assert_eq!(again.status.code(), Some(1));
        let ran = project.evalmesh(&[&["ran"], &line[..]].concat());
        assert_eq!(ran.status.code(), Some(1), "it is not green any more: {}", text(&ran.stdout));
    }
    project.write("state", "0");
    project.step("green, after it was red", &line, IsNotKept);
    project.step("green again", &line, IsNotKept);
    // Its file was edited, so it runs although there is an answer, which is in doubt then.
    let line = ["sh", "-c", "echo x > out; exit $(cat state)"];
    project.step("green", &line, Runs);
    project.write("state", "1");
    project.write("out", "edited");
    for _ in 0..2 {
        project.step_to(1, "red", &line, IsNotKept);
    }
    let listed = text(&project.evalmesh(&["flaky"]).stdout);
    assert!(listed.contains("exit $(cat state)"), "{listed}");
    let id = listed.split("evalmesh get ").nth(1).and_then(|rest| rest.lines().next());
    assert_eq!(project.evalmesh(&["get", id.expect("an id")]).status.code(), Some(3));
}

#[test]
fn arguments_are_in_no_record_and_their_redacted_copy_goes_with_the_answer() {
    let project = Project::new();
    let line = ["true", "some-prompt", "--token=hunter2hunter2"];
    let files_with = |word| {
        let mut grep = project.command("grep", &project.data);
        text(&grep.args(["-rl", word, "."]).output().expect("it runs").stdout)
    };
    project.step("first", &line, Runs);
    assert_eq!([files_with("some-prompt"), files_with("hunter2")], ["./tool-arguments\n", ""]);
    assert!(project.evalmesh(&[&["run", "--forget"], &line[..]].concat()).status.success());
    assert_eq!(files_with("some-prompt"), "");
    project.step("again", &line, Runs);
    project.step("counted by `saved`", &line, Remembered);
    assert_eq!(files_with("hunter2"), "");
}

#[test]
fn a_failing_disk_is_not_reported_as_a_flaky_command() {
    let project = Project::new();
    project.write("evalmesh.toml", r#"checks = ["seq 30000"]"#);
    project.step("starts the node", &["true"], Runs);
    let blobs = format!("{}/blobs", project.data);
    fs::remove_dir_all(&blobs).and_then(|()| fs::write(&blobs, "")).expect("a file is in the way");
    for lines in [30_000, 30_001] {
        let output = project.evalmesh(&["run", "--verbose", "seq", &lines.to_string()]);
        assert_eq!((text(&output.stdout).lines().count(), output.status.code()), (lines, Some(0)));
        let told = text(&output.stderr);
        assert!(told.contains("not cached") && told.contains("Not a directory"), "{told}");
    }
}

#[test]
fn a_command_runs_once_also_if_its_node_is_killed() {
    let project = Project::new();
    project.write("evalmesh.toml", "checks = [\"sh test\"]");
    project.write("test", "echo x >> log; sleep 1; echo done");
    project.evalmesh(&["run", "true"]);
    let node = fs::read_to_string(format!("{}/lock", project.data)).expect("a node runs");
    let mut command = project.command(env!("CARGO_BIN_EXE_evalmesh"), &project.path(""));
    let running = command.args(["run", "sh", "test"]).spawn().expect("it runs");
    crate::cli::wait_for("the command to begin", || {
        fs::exists(project.path("log")).expect("a folder")
    });
    assert!(Command::new("kill").args(["-9", node.trim()]).status().expect("kill").success());
    let output = running.wait_with_output().expect("it ends");
    assert_eq!((text(&output.stdout), output.status.code()), ("done\n".to_owned(), Some(0)));
    assert_eq!(fs::read_to_string(project.path("log")).expect("a log"), "x\n");
}

#[test]
fn a_command_may_write_into_the_folder_that_it_searches() {
    let project = Project::new();
    project.write("a/b", "word\n");
    let run = |line: &[&str]| {
        let out = fs::File::create(project.path("out")).expect("a file");
        let mut command = project.command(line[0], &project.path(""));
        let status = command.args(&line[1..]).stdout(out).status().expect("it runs");
        (status.code(), fs::read_to_string(project.path("out")).expect("a file"))
    };
    let ours = [env!("CARGO_BIN_EXE_evalmesh"), "run"];
    let line = ["grep", "-r", "word", "."];
    let alone = run(&line);
    assert_eq!(alone.1, "./a/b:word\n");
    for _ in 0..2 {
        assert_eq!(run(&[&ours[..], &line].concat()), alone);
    }
    // Who goes back in the file writes something else than its last bytes.
    let line = ["perl", "-e", "$| = 1; print 'x' x 9; seek STDOUT, 0, 0; print 'y'"];
    for _ in 0..2 {
        assert_eq!(run(&[&ours[..], &line].concat()).1, "yxxxxxxxx");
    }
    // What went into a file is also known elsewhere.
    let line = ["sh", "-c", "echo out; echo error >&2"];
    assert_eq!(run(&[&ours[..], &line].concat()).1, "out\n");
    assert_eq!(project.step("its output is a pipe", &line, Remembered), "out\n");
}

#[test]
fn the_tests_of_a_project_run_once_for_all_its_copies() {
    let project = Project::new();
    let package = "[package]\nname = \"small\"\nversion = \"0.1.0\"\nedition = \"2021\"\n";
    project.write("Cargo.toml", package);
    project.write("build.rs", "fn main() { println!(\"cargo::rerun-if-changed=build.rs\"); }");
    let source = "/// ```\n/// assert_eq!(small::double(1), 2);\n/// ```\n\
                  pub fn double(n: u32) -> u32 { n * 2 }\n";
    let test = "#[test] fn doubles() { let n = std::fs::read_to_string(\"tests/n\").unwrap();\
                assert_eq!(small::double(n.trim().parse().unwrap()), 4); }";
    project.write("src/lib.rs", source);
    project.write("tests/double.rs", test);
    project.write("tests/n", "2");
    let git = |args: &[&str]| {
        let mut git = project.command("git", &project.path(""));
        git.args(["-c", "user.name=me", "-c", "user.email=me"]).args(args);
        assert!(git.status().expect("git").success(), "{args:?}");
    };
    git(&["init", "--quiet"]);
    git(&["add", "src"]);
    let copy = project.folder.path("copy");
    let copied = Command::new("cp").args(["-r", &project.path(""), &copy]).status();
    assert!(copied.expect("cp").success());
    let line = ["cargo", "test", "--quiet"];
    let step = |name, then| project.step(name, &line, then);
    assert!(step("first", Runs).contains("1 passed"));
    // There is a lock file now, which cargo would write again.
    step("again", Remembered);
    git(&["commit", "--quiet", "--message", "first"]);
    step("after a commit", Remembered);
    project.write("notes", "");
    step("another file is there, of which cargo asks git", Runs);
    step("again", Remembered);
    fs::remove_file(project.path("notes")).expect("removed");
    assert!(project.step_in(&copy, "a copy", &line, Remembered).contains("1 passed"));
    project.write("src/lib.rs", &source.replace("n * 2", "2 * n"));
    step("a source is edited", Runs);
    step("again", Remembered);
    project.write("src/lib.rs", source);
    step("the edit is undone", Remembered);
    project.write("tests/n", "3");
    for then in [IsNotKept, Runs, Remembered] {
        let out = project.step_to(101, "the data of a test is edited", &line, then);
        assert!(out.contains("1 failed"));
    }
    let ran = |args: &[&str]| {
        let output = project.evalmesh(&[&["ran"], args, &line].concat());
        (text(&output.stdout), output.status.code())
    };
    assert!(matches!(ran(&[]), (told, Some(1)) if told.starts_with("red, ")));
    project.write("tests/n", "2");
    assert!(matches!(ran(&[]), (told, Some(0)) if told.starts_with("green, ")));
    project.write("tests/n", "5");
    let (told, code) = ran(&[]);
    assert_eq!((told.as_str(), code), ("never on these files: tests/n differs\n", Some(1)));
}

#[test]
fn where_nothing_can_be_observed_declared_inputs_count() {
    let project = Project::new();
    let settings = "checks = ['sh check']\n[inputs]\n'sh check' = ['check', 'data/*.txt']\n";
    project.write("evalmesh.toml", settings);
    project.write("check", "cat data/*.txt; cat other");
    project.write("data/a.txt", "a");
    project.write("other", "1");
    // Only one observer at a time is possible.
    let evalmesh = env!("CARGO_BIN_EXE_evalmesh");
    let step = |name: &str, expected: &str| {
        let data = &project.data;
        let env = format!("env -u EVALMESH_INSIDE EVALMESH_DATA={data}");
        let inner = format!("{env} {evalmesh} run --verbose sh check");
        let output = project.evalmesh(&["run", "--fresh", "sh", "-c", &inner]);
        let (out, told) = (text(&output.stdout), text(&output.stderr));
        assert!(told.contains(expected), "{name}: {told}");
        out
    };
    assert_eq!(step("first", ", cached"), "a1");
    project.write("other", "2");
    assert_eq!(step("what is not declared does not count", "same inputs"), "a1");
    project.write("data/b.txt", "b");
    assert_eq!(step("a new file", ", cached"), "ab2");
    // Whoever can observe gets no such answer.
    project.write("other", "3");
    assert_eq!(project.step("observed", &["sh", "check"], Runs), "ab3");
    project.write("check", &format!("{evalmesh} run --local echo private"));
    step("its terms cannot be seen", "not cached: with declared inputs and a nested run");
    project.write("check", &format!("{evalmesh} api"));
    step("nor can whose answers its tools get", "with declared inputs and a nested run");
    project.write("evalmesh.toml", "checks = ['sh check']");
    step("nothing is declared", "it cannot be observed here");
}

#[test]
fn a_wrapped_tool_is_the_tool() {
    let project = Project::new();
    let output = project.evalmesh(&["wrap", "make"]);
    let line = text(&output.stdout);
    let folder =
        line.strip_prefix("export PATH=\"").and_then(|rest| rest.strip_suffix(":$PATH\"\n"));
    let folder = folder.expect("a line for the shell");
    let tools = project.folder.path("tools");
    fs::create_dir(&tools).expect("a folder");
    let tool = format!("{tools}/make");
    fs::write(&tool, "#!/bin/sh\necho \"$0 $*\" >> \"$LOG\"\necho \"make $*\"\nexit 3\n")
        .expect("written");
    let mode = std::os::unix::fs::PermissionsExt::from_mode(0o755);
    fs::set_permissions(&tool, mode).expect("executable");
    let path = format!("{folder}:{tools}:{}", std::env::var("PATH").expect("a path"));
    let log = project.folder.path("work/log");
    let run = |arg: &str| {
        let mut command = project.command("sh", &project.path(""));
        command.env("PATH", &path).env("LOG", &log);
        let output = command.args(["-c", &format!("make {arg}")]).output().expect("it runs");
        (text(&output.stdout), output.status.code())
    };
    assert_eq!(run("install"), ("make install\n".to_owned(), Some(3)));
    assert_eq!(run("test"), ("make test\n".to_owned(), Some(3)));
    assert_eq!(text(&project.evalmesh(&["wrap", "--list"]).stdout), "make\n");
    project.evalmesh(&["wrap", "--remove", "make"]);
    assert_eq!(text(&project.evalmesh(&["wrap", "--list"]).stdout), "");
    assert_eq!(project.evalmesh(&["wrap", "../make"]).status.code(), Some(2));
}

#[test]
fn the_program_may_have_another_name() {
    let project = Project::new();
    symlink(env!("CARGO_BIN_EXE_evalmesh"), project.path("em")).expect("a link");
    let mut command = project.command(&project.path("em"), &project.path(""));
    command.env("PATH", format!("{}:/usr/bin:/bin", project.path("")));
    let output = command.args(["run", "--no-daemon", "echo", "1"]).output().expect("it ends");
    assert_eq!(text(&output.stdout), "1\n", "{}", text(&output.stderr));
}

#[test]
fn what_cannot_run_says_so() {
    let project = Project::new();
    let run = |args: &[&str]| {
        let output = project.evalmesh(args);
        (text(&output.stderr), output.status.code())
    };
    let (told, code) = run(&["run", "no-such-program"]);
    assert!(told.starts_with("evalmesh: there is no program no-such-program"), "{told}");
    assert_eq!(code, Some(127));
    let (told, code) = run(&["run", "/etc/passwd"]);
    assert!(told.contains("is not executable"), "{told}");
    assert_eq!(code, Some(126));
    let (told, code) = run(&["run", "--json", "true"]);
    assert!(told.contains("--json is for wasm"), "{told}");
    assert_eq!(code, Some(125));
    let (told, code) = run(&["run", "--verbose", "--timeout", "100ms", "sleep", "20"]);
    assert!(told.ends_with("not cached: it was ended because of --timeout\n"), "{told}");
    assert_eq!(code, Some(124));
    project.write("evalmesh.toml", "scrap = []");
    let (told, code) = run(&["run", "true"]);
    assert!(told.contains("evalmesh.toml") && told.contains("scrap"), "{told}");
    assert_eq!(code, Some(125));
}
