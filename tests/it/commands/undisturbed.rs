//! A command behaves as it does without evalmesh, and a run that was disturbed is not cached.

use std::io::Read;
use std::os::unix::process::ExitStatusExt;

use super::*;

impl Project {
    /// Runs a line of bash with `run` as `evalmesh run`, and with `run` as nothing. Both must print
    /// the same. Returns what evalmesh told.
    fn compare(&self, line: &str) -> String {
        let script = format!(r#"run() {{ env "$@"; }}; {line}"#);
        let bare = self.command("bash", &self.path("")).args(["-c", &script]).output();
        let (out, told) = self.shell(line);
        assert_eq!(out, text(&bare.expect("it runs").stdout), "{line}: {told}");
        told
    }

    #[track_caller]
    fn assert_not_kept(&self, line: &str, reason: &str) {
        let told = self.compare(line);
        assert!(told.contains("not cached") && told.contains(reason), "{line}: {told}");
    }

    #[track_caller]
    fn assert_kept(&self, line: &str) {
        let told = self.compare(line);
        assert!(told.ends_with(", cached\n"), "{line}: {told}");
    }
}

#[test]
#[cfg(target_arch = "x86_64")]
fn a_loop_with_background_jobs_copies_all_files_and_is_kept() {
    let project = Project::new();
    (0..200).for_each(|number| project.write(&format!("src/{number}"), "x"));
    let script = r#"mkdir out; for f in src/*; do [ -f "$f" ] && { cp "$f" out/ & }; done; wait"#;
    project.step("first", &["sh", "-c", script], Runs);
    assert_eq!(fs::read_dir(project.path("out")).expect("a folder").count(), 200);
}

#[test]
fn output_that_is_cut_short_is_not_kept() {
    let project = Project::new();
    let reason = "could not be passed on";
    for line in [
        "run sh -c 'seq 1000000; true' | head -1",
        "run sh -c 'echo a; echo $? > status' > /dev/full; cat status",
        "run sh -c 'echo b; echo $? > status' >&-; cat status",
        "trap '' PIPE; run sh -c 'yes; echo $? > status' | head -1; cat status",
    ] {
        project.assert_not_kept(line, reason);
    }
    project.compare("run seq 1000000 | head -1; echo ${PIPESTATUS[0]}");
    project.assert_kept("run sh -c 'seq 1000000; true' | wc -l");
}

#[test]
fn a_non_blocking_pipe_gets_all_output_of_a_run_and_of_its_replay() {
    let project = Project::new();
    for _ in 0..2 {
        let (mut reader, writer) = std::io::pipe().expect("a pipe");
        rustix::io::ioctl_fionbio(&writer, true).expect("non-blocking");
        let mut command = project.command(env!("CARGO_BIN_EXE_evalmesh"), &project.path(""));
        let child = command.args(["run", "seq", "100000"]).stdout(writer).spawn();
        drop(command);
        // Reading byte by byte keeps the pipe full.
        let mut count = 0;
        while reader.read(&mut [0]).expect("read") == 1 {
            count += 1;
        }
        assert_eq!(count, 588_895);
        assert!(child.expect("it starts").wait().expect("it ends").success());
    }
}

#[test]
fn a_run_that_survives_a_signal_is_not_kept() {
    let project = Project::new();
    project.write("job", "trap 'exit 0' TERM; echo started; while :; do sleep 0.01; done");
    let mut command = project.command(env!("CARGO_BIN_EXE_evalmesh"), &project.path(""));
    let mut child = command.args(["run", "--verbose", "sh", "job"]).spawn().expect("it starts");
    child.stdout.as_mut().expect("a pipe").read_exact(&mut [0; 8]).expect("a line");
    let pid = rustix::process::Pid::from_child(&child);
    rustix::process::kill_process(pid, rustix::process::Signal::TERM).expect("sent");
    let output = child.wait_with_output().expect("it ends");
    assert!(output.status.success());
    assert!(text(&output.stderr).contains("not cached: a signal"), "{}", text(&output.stderr));
}

#[test]
fn evalmesh_dies_of_the_signal_that_ends_its_command() {
    let output = Project::new().evalmesh(&["run", "sh", "-c", "kill -TERM $$"]);
    assert_eq!(output.status.signal(), Some(15));
}

#[test]
fn inherited_descriptors_cost_the_answer_only_if_they_are_used() {
    let project = Project::new();
    project.write("input", "word\n");
    for line in [
        "run sh -c 'echo x >&3; true' 3> ../f; cat ../f",
        "run sh -c 'echo y >&3; true'",
        "run bash -c 'read -u 40 word; echo $word' 40< input",
        "run sh -c 'n=5; cat /dev/fd/$n' 5< input",
    ] {
        project.assert_not_kept(line, "open files");
    }
    project.compare("run ls /proc/self/fd 7< input");
    project.assert_kept("run sh -c 'cat input' 3> ../f 4< input");
    // The number is reused for another file.
    project.assert_kept("run perl -MPOSIX -e 'POSIX::close 3; open F, q(input); print <F>' 3>../f");
    project.assert_kept("echo + | MAKEFLAGS=--jobserver-auth=3,4 run sh -c 'cat <&3' 3<&0 <input");
}

#[test]
fn the_state_of_standard_input_is_passed_on() {
    let project = Project::new();
    project.write("input", "one\ntwo\n");
    let reason = "standard input";
    project.assert_not_kept("run sh -c 'cat; echo $?' <&-", reason);
    project.assert_not_kept("{ read line; run perl -e 'print tell STDIN'; } < input", reason);
}
