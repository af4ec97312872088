//! Real commands under observation.

mod processes;
mod signals;
mod sockets;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{PipeReader, Read, Write, pipe};
use std::os::fd::AsFd;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::Path;
use std::time::{Duration, Instant};
use std::{env, io, thread};

use tempfile::TempDir;

use super::{filter, is_empty_input, run_with, sys};
use crate::observe::{
    Access, Change, Channel, Command, Ended, EventSink, Process, Untracked, is_allowed,
};

/// The reported events, with the paths of a test folder below `@`.
#[derive(Default)]
struct Log {
    folder: String,
    events: Vec<String>,
    untracked: BTreeSet<Untracked>,
    stdout: Vec<u8>,
    stderr: Vec<u8>,
    processes: Vec<Process>,
    current_process: usize,
    /// The process of each event.
    causes: Vec<usize>,
    has_given_up: bool,
    /// How long it takes to pass output on.
    delay: Duration,
}

impl Log {
    fn push(&mut self, what: &str, path: &Path) {
        let path = path.to_str().unwrap().replace(&self.folder, "@");
        self.events.push(format!("{what} {path}"));
        self.causes.push(self.current_process);
    }
}

impl EventSink for Log {
    fn on_access(&mut self, path: &Path, how: Access) {
        self.push(&format!("{how:?}"), path);
    }

    fn on_change(&mut self, path: &Path, how: Change<'_>) {
        let what = match how {
            Change::Rename { to: other } | Change::Link { from: other } => {
                let other = other.to_str().unwrap().replace(&self.folder, "@");
                format!(
                    "{} {other}",
                    if matches!(how, Change::Link { .. }) { "Link" } else { "Rename" }
                )
            }
            how => format!("{how:?}"),
        };
        self.push(&what, path);
    }

    fn on_untracked(&mut self, what: Untracked) {
        self.untracked.insert(what);
    }

    fn on_process(&mut self, process: Process) {
        self.processes.push(process);
    }

    fn set_current_process(&mut self, number: usize) {
        assert!(number < self.processes.len());
        self.current_process = number;
    }

    fn is_tracking(&self) -> bool {
        !self.has_given_up
    }

    fn on_processor_info(&mut self) {
        self.push("ProcessorInfo", Path::new("@"));
    }

    fn on_output(&mut self, channel: Channel, bytes: &[u8]) -> bool {
        match channel {
            Channel::Stdout => self.stdout.extend(bytes),
            Channel::Stderr => self.stderr.extend(bytes),
        }
        thread::sleep(self.delay);
        true
    }
}

/// A folder with a command in it.
struct Test {
    folder: TempDir,
}

/// What came out of it.
struct Outcome {
    log: Log,
    ended: Ended,
    /// The other end of our own standard output.
    real: PipeReader,
}

impl Test {
    fn new() -> Self {
        Self { folder: tempfile::tempdir().unwrap() }
    }

    fn file(self, name: &str, content: &str) -> Self {
        fs::write(self.folder.path().join(name), content).unwrap();
        self
    }

    fn command(&self, program: &str, args: &[&str]) -> Command {
        Command {
            program: program.into(),
            args: [program].iter().chain(args).map(Into::into).collect(),
            env: vec![("PATH".into(), env::var_os("PATH").unwrap())],
            cwd: self.folder.path().to_owned(),
            has_empty_stdin: true,
            pipes_appended_output: false,
        }
    }

    /// Runs a line of shell with two pipes for its output.
    fn sh(&self, line: &str) -> Outcome {
        let null = File::open("/dev/null").unwrap();
        self.run(&self.command("/bin/sh", &["-c", line]), null.as_fd()).unwrap()
    }

    fn run(&self, command: &Command, stdin: std::os::fd::BorrowedFd<'_>) -> io::Result<Outcome> {
        let ((real, stdout), (_real, stderr)) = (pipe().unwrap(), pipe().unwrap());
        let folder = self.folder.path().to_str().unwrap().to_owned();
        let mut log = Log { folder, ..Log::default() };
        let ended = run_with(command, [stdin, stdout.as_fd(), stderr.as_fd()], &mut log)?;
        Ok(Outcome { log, ended, real })
    }
}

impl Outcome {
    fn stdout(&self) -> &str {
        str::from_utf8(&self.log.stdout).unwrap()
    }

    /// The events in the test's directory, without consecutive duplicates.
    fn events(&self) -> Vec<&str> {
        let mut events: Vec<_> =
            self.log.events.iter().map(String::as_str).filter(|line| line.contains('@')).collect();
        events.dedup();
        events
    }

    fn untracked(&self) -> Vec<Untracked> {
        self.log.untracked.iter().copied().collect()
    }
}

/// These lines were reported in this order, with others between them.
#[track_caller]
fn assert_events(outcome: &Outcome, lines: &[&str]) {
    assert_eq!(outcome.ended.is_observed, is_allowed());
    if !outcome.ended.is_observed {
        return;
    }
    let events = outcome.events();
    let mut rest = events.iter();
    for line in lines {
        assert!(
            rest.any(|events| events == line),
            "{line:?} is missing, or too late, in {events:#?}"
        );
    }
}

#[track_caller]
fn assert_untracked(outcome: &Outcome, what: &[Untracked]) {
    if outcome.ended.is_observed {
        assert_eq!(outcome.untracked(), what, "{}", String::from_utf8_lossy(&outcome.log.stderr));
    }
}

#[test]
fn reads_lists_and_missing_files_are_reported() {
    let test = Test::new().file("a", "1").file("b", "2");
    let outcome = test.sh("cat a; ls .; cat missing; [ -e b ]; readlink link; exit 3");
    assert_eq!(outcome.stdout(), "1a\nb\n");
    assert_eq!(outcome.ended.status.code(), Some(3));
    assert!(!outcome.ended.left_running);
    assert_events(
        &outcome,
        &["Read @/a", "List @", "Read @/missing", "Stat @/b", "ReadLink @/link"],
    );
    assert_untracked(&outcome, &[]);
    assert!(!outcome.events().contains(&"Read @/b"));
}

#[test]
fn changes_are_reported() {
    let test = Test::new().file("a", "1");
    let outcome = test.sh(
        "echo 1 > new; echo 2 >> a; mkdir d; mv new d/new; ln a b; ln -s a c; chmod 600 a; rm b
         set -C; echo 3 > once; rmdir d; touch -d 2020-01-01 a",
    );
    assert_events(
        &outcome,
        &[
            "Truncate @/new",
            "Write @/a",
            "CreateDir @/d",
            "Rename @/d/new @/new",
            "Link @/a @/b",
            "CreateNew @/c",
            "SetAttributes @/a",
            "Remove @/b",
            "CreateNew @/once",
            "RemoveDir @/d",
            "Write @/a",
            "SetTimes @/a",
        ],
    );
    assert_untracked(&outcome, &[]);
}

#[test]
fn paths_are_absolute() {
    let test = Test::new().file("a", "1");
    fs::create_dir_all(test.folder.path().join("d/e")).unwrap();
    std::os::unix::fs::symlink("d/e", test.folder.path().join("to_e")).unwrap();
    let outcome =
        test.sh("cd d && cat ../a; cat .//e/../../b; cd ..; cat to_e/../x d/no/../y; cat d/e/");
    let lines = ["Stat @/d", "Read @/a", "Read @/b", "Stat @/to_e", "Read @/d/x", "Stat @/d/no"];
    assert_events(&outcome, &lines);
    assert_untracked(&outcome, &[]);
}

#[test]
fn interpreters_are_reported() {
    let test = Test::new().file("run", "#!/bin/sh -e\ncat data\n").file("data", "1");
    let outcome = test.sh("chmod +x run; ./run");
    assert_eq!(outcome.stdout(), "1");
    assert_events(&outcome, &["Execute @/run", "Read @/data"]);
    if outcome.ended.is_observed {
        let at = outcome.log.events.iter().position(|line| line == "Execute @/run").unwrap();
        assert_eq!(outcome.log.events[at + 1], "Execute /bin/sh");
        assert!(outcome.log.events[at + 2].starts_with("Execute /lib"), "its loader");
    }
}

#[test]
fn scripts_without_interpreter_are_run_by_the_shell() {
    let test = Test::new().file("run", "cat data\n").file("data", "1");
    test.sh("chmod +x run");
    let null = File::open("/dev/null").unwrap();
    let outcome = test.run(&test.command("./run", &[]), null.as_fd()).unwrap();
    assert_eq!(outcome.stdout(), "1");
    assert_events(&outcome, &["Execute @/run", "Read @/data"]);
    assert_untracked(&outcome, &[]);
}

#[test]
fn missing_programs_are_an_error() {
    let test = Test::new().file("data", "1");
    let null = File::open("/dev/null").unwrap();
    let error = test.run(&test.command("./missing", &[]), null.as_fd()).err().unwrap();
    assert_eq!(error.kind(), io::ErrorKind::NotFound);
    let error = test.run(&test.command("./data", &[]), null.as_fd()).err().unwrap();
    assert_eq!(error.kind(), io::ErrorKind::PermissionDenied);
}

#[test]
fn signals_end_a_command() {
    let outcome = Test::new().sh("kill -TERM $$; sleep 9");
    assert_eq!(outcome.ended.status.signal(), Some(libc::SIGTERM));
    assert_untracked(&outcome, &[]);
}

#[test]
fn many_short_processes_are_seen() {
    let test = Test::new().file("a", "1");
    let outcome = test.sh("for i in $(seq 200); do cat a & done; wait");
    assert_eq!(outcome.stdout(), "1".repeat(200));
    let reads = outcome.log.events.iter().filter(|line| *line == "Read @/a").count();
    assert_eq!(reads, if is_allowed() { 200 } else { 0 });
    assert_untracked(&outcome, &[]);
}

#[test]
fn much_output_arrives() {
    let (test, null) = (Test::new(), File::open("/dev/null").unwrap());
    let (mut real, stdout) = pipe().unwrap();
    rustix::io::ioctl_fionbio(&stdout, true).unwrap();
    let reader = thread::spawn(move || io::copy(&mut real, &mut io::sink()).unwrap());
    let command = test.command("/usr/bin/head", &["-c", "100000000", "/dev/zero"]);
    let mut log = Log::default();
    let ended = run_with(&command, [null.as_fd(), stdout.as_fd(), stdout.as_fd()], &mut log);
    drop(stdout);
    assert_eq!((reader.join().unwrap(), log.stdout.len()), (100_000_000, 100_000_000));
    assert_eq!(ended.unwrap().output_error, None);
}

#[test]
fn output_arrives_as_a_whole_if_it_is_read_slowly() {
    let test = Test::new();
    let null = File::open("/dev/null").unwrap();
    let stdout = File::create("/dev/null").unwrap();
    let mut log = Log { delay: Duration::from_millis(250), ..Log::default() };
    let command = test.command("/usr/bin/head", &["-c", "200000", "/dev/zero"]);
    run_with(&command, [null.as_fd(), stdout.as_fd(), stdout.as_fd()], &mut log).unwrap();
    assert_eq!(log.stdout.len(), 200_000);
}

#[test]
fn a_command_ends_when_nobody_wants_its_output() {
    let test = Test::new();
    let null = File::open("/dev/null").unwrap();
    let (mut real, stdout) = pipe().unwrap();
    thread::spawn(move || real.read_exact(&mut [0; 1000]).unwrap());
    let mut log = Log::default();
    let command = test.command("/usr/bin/yes", &[]);
    let ended =
        run_with(&command, [null.as_fd(), stdout.as_fd(), stdout.as_fd()], &mut log).unwrap();
    assert_eq!(ended.status.signal(), Some(libc::SIGPIPE));
    assert_eq!(Vec::from_iter(log.untracked), [Untracked::OutputFailed]);
}

#[test]
fn one_file_for_both_streams_keeps_their_order() {
    let test = Test::new();
    let null = File::open("/dev/null").unwrap();
    let (_end, both) = pipe().unwrap();
    let mut log = Log::default();
    let line = "for i in 1 2 3 4 5 6 7 8 9; do echo $i; echo $i >&2; done";
    let command = test.command("/bin/sh", &["-c", line]);
    run_with(&command, [null.as_fd(), both.as_fd(), both.as_fd()], &mut log).unwrap();
    assert_eq!(log.stdout, b"1\n1\n2\n2\n3\n3\n4\n4\n5\n5\n6\n6\n7\n7\n8\n8\n9\n9\n");
}

#[test]
fn standard_input_is_noticed_when_it_is_read() {
    let test = Test::new();
    let (from, mut to) = pipe().unwrap();
    to.write_all(b"typed\n").unwrap();
    let run = |line: &str| {
        let has_empty_stdin = is_empty_input(from.as_fd());
        let command = Command { has_empty_stdin, ..test.command("/bin/sh", &["-c", line]) };
        test.run(&command, from.as_fd()).unwrap()
    };
    assert_untracked(&run("echo a | cat; exec 5<&0 </dev/null; cat; exec 0<&5"), &[]);
    let outcome = run("head -n1");
    assert_eq!(outcome.stdout(), "typed\n");
    assert_untracked(&outcome, &[Untracked::StandardInput]);
    to.write_all(b"typed\n").unwrap();
    assert_untracked(&run("exec 3< /dev/stdin; read a <&3"), &[Untracked::StandardInput]);
    drop(to);
    // A process that another test has just forked holds a copy of the writer for a moment.
    assert_eq!(io::read_to_string(&from).unwrap(), "", "this waits for the last writer");
    assert_untracked(&run("cat"), &[]);
}

#[test]
fn processes_that_stay_behind_go_on() {
    let test = Test::new().file("a", "1\n");
    // It waits for the file `go`, but for a minute at most, so that the test cannot hang.
    let wait = "for _ in $(seq 600); do [ -e go ] && break; sleep 0.1; done";
    let mut outcome = test.sh(&format!("({wait}; cat a; echo late) & echo early"));
    assert_eq!(outcome.stdout(), "early\n", "nobody waits for them");
    assert!(outcome.ended.left_running);
    fs::write(test.folder.path().join("go"), "").unwrap();
    let mut late = String::new();
    outcome.real.read_to_string(&mut late).unwrap();
    assert_eq!(late, "early\n1\nlate\n", "it can still open files, and its output arrives");
}

#[test]
fn other_processes_are_noticed() {
    let test = Test::new();
    assert_untracked(&test.sh("ls /proc > /dev/null"), &[Untracked::Processes]);
    assert_untracked(&test.sh("kill -0 1"), &[Untracked::Processes]);
    assert_untracked(&test.sh("cat /proc/1/comm"), &[Untracked::Processes]);
    assert_untracked(
        &test.sh(
            "sleep 9 & kill $!; cat /proc/$$/comm /proc/self/status /proc/meminfo; ls /proc/self/fd
             wait; kill -0 0",
        ),
        &[],
    );
}

#[test]
fn devices_are_harmless_or_noticed() {
    let test = Test::new();
    let harmless = "head -c9 /dev/urandom > /dev/null; echo a > /dev/stderr; : > /dev/stdout";
    let outcome = test.sh(harmless);
    assert_untracked(&outcome, &[]);
    assert_eq!(outcome.log.stderr, b"a\n");
    assert!(
        !outcome.log.events.iter().any(|line| line.contains(" /dev/")),
        "{:?}",
        outcome.log.events
    );
    assert_untracked(&test.sh("cat /dev/kmsg_missing"), &[Untracked::Device]);
}

#[test]
fn sandboxes_of_coding_agents_do_not_hinder() {
    // A filter is of one thread, and of all that it starts.
    let sandboxed = thread::spawn(|| {
        sys::install_sandbox(&filter::sandbox());
        let test = Test::new().file("a", "1");
        let outcome = test.sh("cat a");
        assert_eq!(outcome.stdout(), "1");
        assert_events(&outcome, &["Read @/a"]);
        assert_untracked(&outcome, &[]);
    });
    sandboxed.join().unwrap();
}

#[test]
fn where_observing_is_refused_a_command_runs_plainly() {
    let sandboxed = thread::spawn(|| {
        sys::install_sandbox(&filter::refusing(&[libc::SYS_seccomp]));
        let outcome = Test::new().file("a", "1").sh("cat a; echo b >&2; exit 4");
        assert_eq!(outcome.stdout(), "1");
        assert_eq!(outcome.log.stderr, b"b\n");
        assert_eq!(outcome.ended.status.code(), Some(4));
        assert!(!outcome.ended.is_observed);
        assert!(outcome.log.events.is_empty());
    });
    sandboxed.join().unwrap();
}

#[test]
fn an_observer_inside_leaves_it_to_the_one_around_it() {
    let test = Test::new().file("a", "1");
    let us = env::current_exe().unwrap();
    let mut command = test.command(us.to_str().unwrap(), &["by_hand", "--ignored", "--nocapture"]);
    command.env.push(("OBSERVE".into(), "cat a".into()));
    let null = File::open("/dev/null").unwrap();
    let outcome = test.run(&command, null.as_fd()).unwrap();
    let said = String::from_utf8_lossy(&outcome.log.stderr);
    assert!(said.contains("is_observed: false"), "{said}");
    assert_events(&outcome, &["Read @/a"]);
}

#[test]
fn at_a_terminal_the_command_has_one_too() {
    let size = libc::winsize { ws_row: 12, ws_col: 34, ws_xpixel: 0, ws_ypixel: 0 };
    let (_ours, real) = sys::open_pty(None, Some(&size)).unwrap();
    let test = Test::new();
    let command = test.command("/bin/sh", &["-c", "[ -t 1 ] && stty size <&1; echo a >&2"]);
    let null = File::open("/dev/null").unwrap();
    let mut log = Log::default();
    let streams = [null.as_fd(), real.as_fd(), real.as_fd()];
    let ended = run_with(&command, streams, &mut log).unwrap();
    assert_eq!(
        String::from_utf8_lossy(&log.stdout),
        "12 34\na\n",
        "lines end as they were written"
    );
    assert!(log.untracked.is_empty(), "{:?}", log.untracked);
    assert_eq!(ended.status.code(), Some(0));
}

#[test]
fn programs_with_a_screen_of_their_own_are_noticed() {
    let (_ours, real) = sys::open_pty(None, None).unwrap();
    let test = Test::new();
    let null = File::open("/dev/null").unwrap();
    let streams = [null.as_fd(), real.as_fd(), real.as_fd()];
    let run = |line: &str| {
        let mut log = Log::default();
        run_with(&test.command("/bin/sh", &["-c", line]), streams, &mut log).unwrap();
        log.untracked
    };
    assert!(run("stty -a <&1").is_empty());
    let expected = if is_allowed() { vec![Untracked::TerminalSetup] } else { vec![] };
    assert_eq!(Vec::from_iter(run("stty -icanon <&1")), expected);
}

#[test]
fn programs_that_cannot_be_followed_are_noticed() {
    // The start of a program file of 32 bits.
    let test = Test::new().file("small", "\x7fELF\x01\x01\x01").file("a", "");
    assert_untracked(&test.sh("chmod +x small; ./small"), &[Untracked::ForeignArch]);
    if rustix::process::geteuid().is_root() || !Path::new("/bin/su").exists() {
        eprintln!("programs with more rights are tested as another user than root");
        return;
    }
    assert_untracked(&test.sh("/bin/su --version"), &[Untracked::Setuid]);
}

#[test]
fn a_signal_reaches_the_command_once() {
    let test = Test::new();
    let line = "trap 'echo got >> got; sleep 0.2; exit 5' TERM; : > ready
        while :; do sleep 0.01; done";
    for is_for_group in [false, true] {
        let us = std::process::Command::new(env::current_exe().unwrap())
            .args(["by_hand", "--ignored", "--nocapture"])
            .envs([("OBSERVE", line), ("QUIET", "1")])
            .current_dir(test.folder.path())
            .process_group(0)
            .stdout(std::process::Stdio::null())
            .stderr(std::process::Stdio::piped())
            .spawn()
            .unwrap();
        while !test.folder.path().join("ready").exists() {
            thread::sleep(Duration::from_millis(5));
        }
        let pid = rustix::process::Pid::from_child(&us);
        let signal = rustix::process::Signal::TERM;
        if is_for_group {
            rustix::process::kill_process_group(pid, signal).unwrap();
        } else {
            rustix::process::kill_process(pid, signal).unwrap();
        }
        let said = String::from_utf8(us.wait_with_output().unwrap().stderr).unwrap();
        assert!(said.contains("unix_wait_status(1280)"), "exit status 5 in {said}");
        assert!(said.contains("{Signal}"), "{said}");
        assert_eq!(fs::read_to_string(test.folder.path().join("got")).unwrap(), "got\n");
        fs::remove_file(test.folder.path().join("got")).unwrap();
        fs::remove_file(test.folder.path().join("ready")).unwrap();
    }
}

#[test]
fn what_cannot_be_followed_is_noticed() {
    let test = Test::new();
    let python = |line: &str| test.sh(&format!("exec python3 -c 'import ctypes as c; {line}'"));
    let status = fs::read_to_string("/proc/self/status").unwrap();
    if !status.contains("\nSeccomp:\t0\n") || !test.sh("python3 -c 0").ended.status.success() {
        return skip("a container refuses these calls itself, or there is no python3 to make them");
    }
    let call = |number: libc::c_long, rest: &str| {
        python(&format!("c.CDLL(None).syscall({number}, {rest}); exit(0)"))
    };
    assert_untracked(&call(libc::SYS_unshare, "0"), &[]);
    assert_untracked(&call(libc::SYS_unshare, "0x10000000"), &[Untracked::Namespaces]);
    let open = |resolve: u64| format!("-100, b\"x\", (c.c_uint64 * 3)(0, 0, {resolve}), 24");
    assert_untracked(&call(libc::SYS_openat2, &open(0)), &[]);
    for rule in [libc::RESOLVE_IN_ROOT, libc::RESOLVE_NO_SYMLINKS] {
        assert_untracked(&call(libc::SYS_openat2, &open(rule)), &[Untracked::Unreadable]);
    }
    assert_untracked(&call(libc::SYS_shmget, "0, 8, 0o1600"), &[]);
    assert_untracked(&call(libc::SYS_shmget, "7, 8, 0"), &[Untracked::SharedMemory]);
    assert_untracked(&call(9999, "0"), &[Untracked::Unreadable]);
    assert_untracked(&call(libc::SYS_io_uring_setup, "1, 0"), &[Untracked::IoUring]);
}

/// Prints all that is reported about a line of shell:
/// `OBSERVE='cat /etc/hosts' cargo test --lib by_hand -- --ignored --nocapture`
#[test]
#[ignore = "a tool"]
fn by_hand() {
    let Some(line) = env::var_os("OBSERVE") else { return };
    if env::var_os("CLOSED").is_some() {
        // As the program does, so that others cannot read its memory.
        let closed = rustix::process::DumpableBehavior::NotDumpable;
        rustix::process::set_dumpable_behavior(closed).unwrap();
    }
    let command = Command {
        program: "/bin/sh".into(),
        args: vec!["sh".into(), "-c".into(), line],
        env: env::vars_os().collect(),
        cwd: env::current_dir().unwrap(),
        has_empty_stdin: is_empty_input(io::stdin().as_fd()),
        pipes_appended_output: false,
    };
    let mut log = Log { folder: "\0".into(), ..Log::default() };
    let start = Instant::now();
    let ended = crate::observe::run(&command, &mut log).unwrap();
    let took = start.elapsed();
    if env::var_os("QUIET").is_none() {
        log.events.iter().for_each(|line| eprintln!("{line}"));
    }
    eprintln!("{ended:?} in {took:?}, {} lines, {:?}", log.events.len(), log.untracked);
}

/// Reports that this machine lacks what a test needs. That is a failure in CI.
fn skip(why: &str) {
    assert!(std::env::var_os("EVALMESH_NO_SKIP").is_none(), "this test must not be skipped: {why}");
    eprintln!("skipped: {why}");
}
