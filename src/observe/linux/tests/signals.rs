//! Signals must interrupt an observed command's calls exactly where they would without us.

use std::fs::{self, File};
use std::io::{Write, pipe};
use std::os::fd::AsFd;
use std::thread;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use super::{Command, Outcome, Test, assert_untracked, filter, is_allowed, sys};
use crate::observe::Untracked;

/// dash handles `SIGCHLD` without `SA_RESTART`.
const COPY_LOOP: &str = r#"mkdir src out; for i in $(seq 200); do echo $i > src/$i; done
for f in src/*; do [ -f "$f" ] && { cp "$f" out/ & }; done; wait; ls out | wc -l"#;

/// Unlike Python's own wrappers, `libc` shows each `EINTR`.
const PRELUDE: &str = "import ctypes, os, signal, socket, subprocess, threading, time
libc = ctypes.CDLL(None, use_errno=True)
def ticks(seconds):
    signal.signal(signal.SIGALRM, lambda *_: None)
    signal.setitimer(signal.ITIMER_REAL, seconds, seconds)
def interrupted(result): return result == -1 and ctypes.get_errno() == 4
";

/// Runs a script, whose standard input is an open pipe with this content.
fn python(script: &str, input: &[u8]) -> Outcome {
    let test = Test::new().file("t.py", &format!("{PRELUDE}{script}\nticks(0)\n"));
    let (stdin, mut writer) = pipe().unwrap();
    writer.write_all(input).unwrap();
    let command = test.command("/bin/sh", &["-c", "exec python3 t.py"]);
    let outcome = test.run(&Command { has_empty_stdin: false, ..command }, stdin.as_fd()).unwrap();
    assert!(outcome.ended.status.success(), "{}", String::from_utf8_lossy(&outcome.log.stderr));
    outcome
}

fn without_ptrace(test: impl FnOnce() + Send + 'static) {
    let sandboxed = thread::spawn(|| {
        sys::install_sandbox(&filter::refusing(&[libc::SYS_ptrace]));
        test();
    });
    sandboxed.join().unwrap();
}

#[test]
#[cfg(target_arch = "x86_64")]
fn a_shell_with_background_jobs_sees_all_files() {
    let outcome = Test::new().sh(COPY_LOOP);
    assert_eq!(outcome.stdout().trim(), "200");
    assert_untracked(&outcome, &[]);
}

#[test]
#[cfg(target_arch = "x86_64")]
fn timers_do_not_interrupt_calls_that_never_wait() {
    let script = "
def count():
    server = socket.create_server(('127.0.0.1', 0)); server.setblocking(False)
    return sum(interrupted(libc.access(b't.py', 0)) + interrupted(libc.read(0, bytes(9), 1))
        + interrupted(libc.accept(server.fileno(), 0, 0)) for _ in range(3000))
counts, go = [], threading.Event()
early = threading.Thread(target=lambda: go.wait() and counts.append(count())); early.start()
ticks(0.0005); go.set(); counts.append(count()); early.join()
if os.fork() == 0: ticks(0.0005); os._exit(min(count(), 1))
print(counts, os.wait()[1])";
    assert_eq!(python(script, &[0; 10_000]).stdout(), "[0, 0] 0\n");
}

#[test]
fn calls_that_wait_stay_interruptible() {
    let script = "
os.mkfifo('fifo')
server = socket.create_server(('127.0.0.1', 0))
full = socket.socket(socket.AF_UNIX); full.bind('s'); full.listen(0)
first, second = socket.socket(socket.AF_UNIX), socket.socket(socket.AF_UNIX); first.connect('s')
ticks(0.05)
print(interrupted(libc.open(b'fifo', 0)), interrupted(libc.accept(server.fileno(), 0, 0)),
    interrupted(libc.connect(second.fileno(), b'\\1\\0s', 4)),
    interrupted(libc.read(0, bytes(9), 1)), interrupted(libc.read(os.pipe()[0], bytes(9), 1)))";
    assert_eq!(python(script, b"").stdout(), "True True True True True\n");
}

#[test]
fn ignored_signals_interrupt_nothing() {
    let script = "
sender = subprocess.Popen(['sh', '-c', 'while kill -WINCH $PPID; do sleep 0.01; done'])
print(libc.epoll_wait(libc.epoll_create1(0), bytes(99), 1, 500)); sender.kill(); sender.wait()";
    let outcome = python(script, b"");
    assert_eq!(outcome.stdout(), "0\n");
    assert_untracked(&outcome, &[]);
}

#[test]
fn job_control_works_on_traced_processes() {
    let script = "
child = os.fork()
if child == 0: os.kill(os.getpid(), signal.SIGSTOP); os._exit(os.path.exists('go'))
print(os.WIFSTOPPED(os.waitpid(child, os.WUNTRACED)[1]))
time.sleep(0.1); open('go', 'w'); os.kill(child, signal.SIGCONT); print(os.wait()[1] >> 8)";
    assert_eq!(python(script, b"").stdout(), "True\n1\n");
}

#[test]
fn debuggers_get_the_processes_that_they_ask_for() {
    let script = "
print([line for line in open('/proc/self/status') if 'TracerPid' in line][0].split()[1])
if os.fork() == 0:
    ticks(9)
    if os.fork() == 0: os._exit(libc.ptrace(0, 0, 0, 0))
    print(os.wait()[1])
    child = os.fork()
    if child == 0: signal.pause()
    print(libc.ptrace(16, child, 0, 0), flush=True); os.kill(child, 9); os._exit(0)
os.wait()";
    let mut lines: Vec<_> = python(script, b"").stdout().lines().map(str::to_owned).collect();
    lines.dedup(); // the child inherits the buffer with the first line
    assert_eq!(lines, ["0"]);
}

#[test]
fn without_a_tracer_interrupted_calls_are_reported() {
    without_ptrace(|| {
        // The timer stops first, or it could also interrupt the `sigaction` at the script's end.
        let script = "ticks(0.0005)\nwhile not interrupted(libc.access(b'.', 0)): 0
signal.setitimer(0, 0)";
        let outcome = python(script, b"");
        assert_untracked(&outcome, &[Untracked::InterruptedCall]);
    });
}

#[test]
fn without_a_tracer_restarted_calls_are_not_reported() {
    without_ptrace(|| {
        // The timer starts last, or it could interrupt the `sigaction` that sets the flag.
        let script = "ticks(0); signal.siginterrupt(signal.SIGALRM, False)
signal.setitimer(0, 0.0005, 0.0005)
for _ in range(5000): assert libc.access(b'.', 0) == 0";
        let script = format!("{PRELUDE}{script}\nsignal.setitimer(0, 0)");
        let outcome = Test::new().file("t.py", &script).sh("python3 t.py && cat t.py");
        assert!(outcome.ended.status.success());
        assert_untracked(&outcome, &[]);
    });
}

#[test]
#[cfg(target_arch = "x86_64")]
fn signals_from_outside_to_a_single_process_are_reported() {
    let handled = "trap 'exit 0' TERM; echo $$ > new; mv new pid; while :; do sleep 0.01; done";
    let fatal = "sh -c 'echo $$ > new; mv new pid; exec sleep 99'; true";
    for line in [handled, fatal].into_iter().filter(|_| is_allowed()) {
        let test = Test::new();
        let path = test.folder.path().join("pid");
        let sender = thread::spawn(move || {
            while File::open(&path).is_err() {
                thread::sleep(Duration::from_millis(5));
            }
            let pid = fs::read_to_string(path).unwrap().trim().parse().unwrap();
            kill_process(Pid::from_raw(pid).unwrap(), Signal::TERM).unwrap();
        });
        let outcome = test.sh(line);
        sender.join().unwrap();
        assert!(outcome.ended.status.success());
        assert_untracked(&outcome, &[Untracked::Signal]);
    }
    let inside = "trap : TERM; kill $$; sleep 9 & kill -9 $!; wait; yes | head -1";
    assert_untracked(&Test::new().sh(inside), &[]);
}
