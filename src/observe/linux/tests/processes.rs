//! Which process and program an event is attributed to.

use std::fs::File;
use std::os::fd::AsFd;

use super::{Log, Test, assert_events, is_allowed, run_with};

/// The file names of the programs that led to an event, the latest first.
fn lineage(log: &Log, event: &str) -> Vec<String> {
    let index = log.events.iter().position(|line| line == event).expect(event);
    let first = &log.processes[log.causes[index]];
    let line = std::iter::successors(Some(first), |it| Some(&log.processes[it.parent?]));
    let names = line.filter_map(|process| process.program.as_ref()?.path.file_name());
    names.map(|name| name.to_str().unwrap().to_owned()).collect()
}

#[test]
fn events_belong_to_the_program_that_causes_them() {
    let test = Test::new().file("script", "#!/bin/sh\n: < a; cat b\n").file("a", "");
    let outcome = test.sh("chmod +x script; X=1=2 ./script '' one; ( (cat c; :); :); env ./a
        exec env sh -c 'cat e; :'");
    if !is_allowed() {
        return;
    }
    let log = &outcome.log;
    assert_eq!((log.processes[0].parent, log.processes[1].parent), (None, Some(0)));
    assert_eq!(lineage(log, "Read @/a"), ["script", "sh"]);
    assert_eq!(lineage(log, "Read @/b"), ["cat", "script", "sh"]);
    assert_eq!(lineage(log, "Read @/c"), ["cat", "sh"], "through silent subshells");
    assert_eq!(lineage(log, "Read @/e"), ["cat", "sh", "env", "sh"]);
    let programs = || log.processes.iter().filter_map(|process| process.program.as_ref());
    assert!(!programs().any(|program| program.path.ends_with("a")), "a failed exec");
    let script = programs().find(|program| program.path.ends_with("script")).unwrap();
    assert_eq!(script.path, test.folder.path().join("script"));
    assert_eq!(script.executable, std::fs::canonicalize("/bin/sh").unwrap());
    assert_eq!(script.args, ["/bin/sh", "./script", "", "one"]);
    assert!(script.env.contains(&("X".into(), "1=2".into())));
}

#[test]
fn threads_share_the_number_of_their_process() {
    let outcome = Test::new().file("a", "").sh(r#"exec python3 -c '
import os, threading
os.path.exists("main")
thread = threading.Thread(target=os.path.exists, args=["thread"]); thread.start(); thread.join()
os.listxattr("a"); os.listxattr("a", follow_symlinks=False); open("/proc/cpuinfo")
fd = os.open("a", 0); os.listxattr(fd); os.utime(fd)
threading.Thread(target=os.execv, args=["/bin/cat", ["cat", "b"]]).start()'"#);
    let events = ["Attributes @/a", "LinkAttributes @/a", "ProcessorInfo @", "Attributes @/a"];
    assert_events(&outcome, &[&events[..], &["SetTimes @/a"]].concat());
    if is_allowed() {
        let log = &outcome.log;
        let cause = |event| log.causes[log.events.iter().position(|it| it == event).unwrap()];
        assert_eq!(cause("Stat @/main"), cause("Stat @/thread"));
        assert_eq!(log.processes[cause("Read @/b")].parent, Some(cause("Stat @/main")));
    }
}

#[test]
fn calls_are_not_decoded_for_a_sink_that_has_given_up() {
    let (test, null) = (Test::new(), File::create("/dev/null").unwrap());
    let mut log = Log { has_given_up: true, folder: "\0".into(), ..Log::default() };
    let command = test.command("/bin/sh", &["-c", "echo 1 > a; cat a"]);
    run_with(&command, [null.as_fd(); 3], &mut log).unwrap();
    assert_eq!(log.stdout, b"1\n");
    assert!(log.events.iter().all(|line| line.starts_with("Execute")), "{:?}", log.events);
}
