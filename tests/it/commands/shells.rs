//! Other shells of the same user: what may differ in the `PATH` and the terminal, and what not.

use super::*;

/// A project beside the folders `a`, `b` and `c`. `a` and `b` have a program `tool`.
fn with_tools() -> Project {
    let project = Project::new();
    project.by_hand(
        "mkdir ../a ../b ../c; for d in a b; do
         printf '#!/bin/sh\\necho %s\\n' $d > ../$d/tool; chmod +x ../$d/tool; done",
    );
    project
}

impl Project {
    /// A step whose `PATH` has these folders beside the project, and then the system's.
    fn with_path(&self, folders: &str, line: &[&str], then: Then) -> String {
        let folders: Vec<_> = folders.split(' ').map(|name| self.folder.path(name)).collect();
        let path = format!("{}:/usr/bin:/bin", folders.join(":"));
        expect(self.run_in(&self.path(""), line).env("PATH", &path), &path, then, 0)
    }

    /// What `evalmesh run` prints at a terminal.
    pub(super) fn terminal_output(&self, columns: u16, kind: &str, line: &[&str]) -> String {
        let driver = "import fcntl, os, pty, signal, struct, sys, termios
pid, fd = pty.fork()
if not pid:
    fcntl.ioctl(0, termios.TIOCSWINSZ, struct.pack('4H', 40, int(sys.argv[1]), 0, 0))
    os.unsetenv('LC_CTYPE')  # Python sets it in the C locale.
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)
    os.execv(sys.argv[2], sys.argv[2:])
try:
    while text := os.read(fd, 999):
        os.write(1, text)
except OSError:
    os.wait()";
        let mut python = self.command(&python(), &self.path(""));
        python.args(["-c", driver, &columns.to_string(), env!("CARGO_BIN_EXE_evalmesh"), "run"]);
        text(&python.args(line).env("TERM", kind).output().expect("it runs").stdout)
    }

    /// Whether a run at a terminal was a hit, and its first line.
    fn at_terminal(&self, columns: u16, kind: &str, line: &[&str]) -> (bool, String) {
        let out = self.terminal_output(columns, kind, line);
        assert!(out.contains("same inputs") || out.trim_end().ends_with(", cached"), "{out}");
        (out.contains("same inputs"), out.lines().next().unwrap_or_default().trim().to_owned())
    }
}

/// The interpreter itself. A shim on the `PATH` is a script, and sets variables.
fn python() -> String {
    let mut shim = crate::support::command("python3");
    let output = shim.args(["-c", "import sys; print(sys.executable)"]).output();
    text(&output.expect("it runs").stdout).trim().to_owned()
}

#[test]
fn the_path_counts_by_what_it_resolves_to() {
    let project = with_tools();
    for line in [&["tool"][..], &["sh", "-c", "tool"], &["env", "tool"]] {
        assert_eq!(project.with_path("a", line, Runs), "a\n");
        project.with_path("c a", line, Remembered);
        project.with_path("a b c", line, Remembered);
        assert_eq!(project.with_path("b a", line, Runs), "b\n");
    }
    let line = ["sh", "-c", "tool 2>/dev/null || echo none"];
    assert_eq!(project.with_path("c", &line, Runs), "none\n");
    assert_eq!(project.with_path("c b", &line, Runs), "b\n");
}

#[test]
fn a_search_that_goes_on_depends_on_later_folders() {
    let (project, line) = (with_tools(), ["bash", "-c", "type -ap tool | wc -l"]);
    assert_eq!(project.with_path("a", &line, Runs), "1\n");
    assert_eq!(project.with_path("a b", &line, Runs), "2\n");
    project.with_path("c a b", &line, Remembered);
}

#[test]
fn the_text_of_the_path_counts_where_it_is_examined_or_shown() {
    let project = with_tools();
    project.write("examine.sh", "case $PATH in */c:*) echo yes;; *) echo no;; esac");
    project.write("extend.sh", "PATH=/none:$PATH; tool");
    project.by_hand("ln -s a ../link");
    for (script, other, then) in [
        ("sh examine.sh", "c a", Runs),
        ("printenv | grep ^PAT[H] | tr := '\\n\\n'", "c a", Runs),
        ("command -v tool", "link", Runs),
        ("sh extend.sh", "c link", Remembered),
    ] {
        let first = project.with_path("a", &["sh", "-c", script], Runs);
        assert_eq!(project.with_path(other, &["sh", "-c", script], then) == first, then != Runs);
    }
}

#[test]
fn an_object_file_is_outdated_when_the_path_finds_another_compiler() {
    let project = with_tools();
    project.write("Makefile", "test: out\n\tcat out\nout:\n\ttool > out\n");
    let line = ["make", "-s", "test"];
    assert_eq!(project.with_path("a", &line, Runs), "a\n");
    assert_eq!(project.with_path("b a", &line, RunsInDoubt), "a\n");
}

#[test]
fn the_terminal_counts_as_far_as_a_command_asks_about_it() {
    let project = Project::new();
    project.write("evalmesh.toml", "checks = ['sh check.sh']");
    project.write("check.sh", "stty size <&1");
    project.write("a", "text\n");
    let hits = |line: &[&str]| {
        let terminals = [(80, "xterm"), (81, "xterm"), (80, "vt100"), (80, "dumb")];
        terminals.map(|(columns, kind)| project.at_terminal(columns, kind, line).0)
    };
    assert_eq!(hits(&["cat", "a"]), [false, true, true, false]);
    assert_eq!(hits(&["sh", "check.sh"]), [false, true, true, false]);
    assert_eq!(hits(&["stty", "size"]), [false, false, true, false]);
    assert_eq!(hits(&["tput", "cols"]), [false, false, false, false]);
    assert_eq!(project.at_terminal(81, "xterm", &["stty", "size"]), (true, "40 81".to_owned()));
}

#[test]
fn the_folder_that_a_shell_came_from_counts_only_if_a_script_asks_for_it() {
    let project = Project::new();
    let old = project.folder.path("old");
    for (script, then) in [("echo", Remembered), ("test -d ../old; echo $?", Runs)] {
        let mut command = project.run_in(&project.path(""), &["bash", "-c", script]);
        fs::create_dir(&old).expect("a folder");
        expect(command.env("OLDPWD", &old), script, Runs, 0);
        fs::remove_dir(&old).expect("removed");
        expect(&mut command, script, then, 0);
    }
}

#[test]
fn node_may_ask_whether_its_input_is_a_terminal_but_not_listen_to_it() {
    let project = Project::new();
    let asks = ["node", "-p", "process.stdin.isTTY"];
    assert_eq!([80, 80].map(|it| project.at_terminal(it, "xterm", &asks).0), [false, true]);
    let listens = "process.stdin.resume(); setTimeout(process.exit, 100)";
    for line in [&["node", "-e", listens][..], &["tty"]] {
        let out = project.terminal_output(80, "xterm", line);
        assert!(
            out.contains("not cached: it may have read") || out.contains("not cached: it set"),
            "{out}"
        );
    }
}

#[test]
fn a_coding_agent_gets_its_own_answer_from_a_test_runner_that_looks_for_one() {
    let project = Project::new();
    project.write("jest", "#!/bin/sh\n. ./node_modules/reporter\n");
    project.by_hand("chmod +x jest");
    for (reporter, then) in [("echo", Remembered), ("echo $CLAUDECODE", Runs)] {
        project.write("node_modules/reporter", reporter);
        let mut command = project.run_in(&project.path(""), &["./jest"]);
        expect(&mut command, reporter, Runs, 0);
        expect(command.env("CLAUDECODE", "1"), reporter, then, 0);
    }
}

#[test]
fn a_runner_may_read_keys_but_its_tests_may_not() {
    let project = Project::new();
    project.write("cargo-nextest", "#!/bin/bash\nread -t 0.1 key; \"$@\"; true\n");
    project.by_hand("chmod +x cargo-nextest");
    assert!(!project.at_terminal(80, "xterm", &["./cargo-nextest"]).0);
    assert!(project.at_terminal(80, "xterm", &["./cargo-nextest"]).0);
    let line = ["./cargo-nextest", "dd", "iflag=nonblock", "status=none"];
    assert!(project.terminal_output(80, "xterm", &line).contains("not cached"));
}

#[test]
fn a_pass_in_a_pipe_serves_a_terminal_only_if_the_tests_cannot_tell() {
    let project = Project::new();
    let settings = "checks = ['sh']
        [[profile]]
        programs = ['pytest']
        runners = ['python*', 'env']
        option_variables = ['PYTEST_ADDOPTS']
        option_files = ['pytest.ini']
        captures.subcommands = ['*']
        captures.unless = ['-s', '--capture']";
    project.write("evalmesh.toml", settings);
    let python = python();
    let runner = [python.as_str(), "-B", "pytest"];
    let in_script = ["sh", "-c", "$0 -B pytest; :", &python];
    for (line, options, is_served) in [
        (&runner[..], "-q", true),
        (&runner, "-qs", false),
        (&[&python, "-B", "pytest", "--capture=sys"], "", false),
        (&["env", "PYTEST_ADDOPTS=-s", &python, "-B", "pytest"], "", false),
        (&in_script, "", false),
    ] {
        project.write("pytest", "open('pytest.ini').read()");
        project.write("pytest.ini", &format!("[pytest]\naddopts={options}\n"));
        expect(project.run_in(&project.path(""), line).env("TERM", "xterm"), "in a pipe", Runs, 0);
        assert!(!project.at_terminal(80, "dumb", line).0, "its tests get another TERM");
        assert_eq!(project.at_terminal(80, "xterm", line).0, is_served, "{line:?} {options}");
    }
    project.write("pytest", "print(1)");
    assert!(!project.at_terminal(80, "xterm", &runner).0);
    project.step("a terminal does not serve a pipe", &runner, Runs);
    project.write("pytest", "exit(1)");
    project.step_to(1, "a failure", &runner, IsNotKept);
    project.step_to(1, "again", &runner, Runs);
    assert!(!project.terminal_output(80, "xterm", &runner).contains("same inputs"));
}
