//! Inputs that no read of a file shows, and outputs that are more than their bytes.

use std::os::unix::fs::MetadataExt;

use super::*;

#[test]
fn a_command_gets_all_its_variables() {
    let project = Project::new();
    for name in ["USER", "DISPLAY", "SSH_AUTH_SOCK", "SESSION_ENGINE", "AWS_SESSION_TOKEN"] {
        project.write("script", &format!("echo ${name}"));
        for (value, then) in [("a", Runs), ("b", Runs), ("a", Remembered)] {
            let mut command = project.run_in(&project.path(""), &["sh", "script"]);
            assert_eq!(expect(command.env(name, value), name, then, 0), format!("{value}\n"));
        }
    }
}

#[test]
fn an_ambient_variable_counts_only_where_it_shows() {
    let project = Project::new();
    project.write("../library", "echo $EDITOR");
    for (line, second) in [(&["echo"][..], Remembered), (&["sh", "../library"], Runs)] {
        for (editor, then) in [("one-editor", Runs), ("another-editor", second)] {
            expect(project.run_in(&project.path(""), line).env("EDITOR", editor), editor, then, 0);
        }
    }
}

#[test]
fn ran_is_green_only_with_the_same_variables() {
    let project = Project::new();
    let evalmesh = |verb: &[&str], value| {
        let mut command = project.command(env!("CARGO_BIN_EXE_evalmesh"), &project.path(""));
        let output = command.args(verb).arg("true").env("OPTIONS", value).output().expect("runs");
        (text(&output.stdout), output.status.success())
    };
    assert!(evalmesh(&["run"], "--collect-only").1);
    for verb in [&["ran"][..], &["run", "--explain"]] {
        let (told, _) = evalmesh(verb, "");
        assert!(told.contains("other variables: OPTIONS") && !told.contains("collect"), "{told}");
    }
    assert!(!evalmesh(&["ran"], "").1 && evalmesh(&["run"], "").1);
    assert!(evalmesh(&["ran"], "").1 && evalmesh(&["ran"], "--collect-only").1);
}

#[test]
fn a_file_on_standard_input_counts_although_it_is_not_read() {
    let project = Project::new();
    for (content, then) in [("1", Runs), ("123", Runs), ("1", Remembered)] {
        project.write("../input", content);
        let mut command = project.run_in(&project.path(""), &["stat", "-c%s", "-"]);
        command.stdin(fs::File::open(project.path("../input")).expect("a file"));
        assert_eq!(expect(&mut command, content, then, 0), format!("{}\n", content.len()));
    }
}

#[test]
fn the_kind_of_error_counts() {
    let project = Project::new();
    project.script("nothing is there", "cat d/a 2>&1", IsNotKept);
    project.script("again", "cat d/a 2>&1", Runs);
    project.write("d", "");
    project.script("a file is in the way", "cat d/a 2>&1", IsNotKept);
}

#[test]
fn extended_attributes_are_inputs_and_are_never_lost() {
    let project = Project::new();
    project.write("f", "");
    let set = |value: &[u8]| {
        rustix::fs::setxattr(project.path("f"), "user.k", value, rustix::fs::XattrFlags::empty())
    };
    if let Err(error) = set(b"1") {
        return crate::support::skip(format!("no extended attributes here: {error}"));
    }
    let read = ["python3", "-Bc", "import os; print(os.getxattr('f', 'user.k'))"];
    project.step("first", &read, Runs);
    set(b"2").expect("set");
    assert_eq!(project.step("another value", &read, Runs), "b'2'\n");
    for script in
        ["open('g', 'w'); os.setxattr('g', 'user.k', b'')", "os.removexattr('f', 'user.k')"]
    {
        project.step(script, &["python3", "-Bc", &format!("import os; {script}")], IsNotKept);
    }
}

#[test]
fn the_host_name_and_the_processor_are_inputs_where_they_show() {
    let project = Project::new();
    for (line, inputs) in [
        (&["true"][..], [false, false]),
        (&["uname", "-n"], [true, false]),
        (&["grep", "-c", "", "/proc/cpuinfo"], [false, true]),
        (&["true", "-march=native"], [false, true]),
    ] {
        project.step("first", line, Runs);
        let (told, _) = project.ran(line);
        let id = told.trim_end().rsplit(' ').next().expect("an id");
        let record = text(&project.evalmesh(&["explain", id]).stdout);
        let named = ["the host name\n", "the kind of processor\n"].map(|it| record.contains(it));
        assert_eq!(named, inputs, "{line:?}: {record}");
    }
}

#[test]
fn only_messages_get_the_path_of_the_checkout_that_asks() {
    let project = Project::new();
    project.write("evalmesh.toml", "checks = ['pwd', 'cat']");
    project.write("data", &project.path("x"));
    project.by_hand("cp -a . ../copy");
    let copy = project.folder.path("copy");
    project.step("a message", &["pwd"], Runs);
    assert_eq!(project.step_in(&copy, "a message", &["pwd"], Remembered), format!("{copy}\n"));
    for line in [["cat", "data"], ["head", "data"]] {
        project.step("data", &line, Runs);
        assert_eq!(project.step_in(&copy, "data", &line, Runs), project.path("x"));
    }
}

#[test]
fn a_huge_file_is_known_by_its_times() {
    let project = Project::new();
    project.by_hand("truncate -s 100G huge");
    for script in ["test -f huge", "head -c 1 huge"] {
        project.script("first", script, Runs);
        project.script("again", script, Remembered);
        project.by_hand("printf x | dd of=huge conv=notrunc");
        project.script("it is edited", script, Runs);
    }
}

#[test]
fn restored_files_keep_their_names_holes_and_order_in_time() {
    let project = Project::new();
    let script = r"mkdir o; cd o; echo z > z; sleep 0.05; echo a > a; truncate -s 64M holes;
        echo end >> holes; echo 1 > 'b\s'; echo 2 > $(printf '\377'); touch -d @1000 dated;
        seq 5000 | xargs touch";
    let list = "cd ../work/o; cksum * | od -c; stat -c %Y dated; [ a -nt z ]";
    project.step("first", &["sh", "-c", script], Runs);
    project.by_hand(&format!("({list}) > ../first; rm -r o"));
    project.step("again", &["sh", "-c", script], Remembered);
    project.by_hand(&format!("({list}) > ../second; cmp ../first ../second"));
    assert!(fs::metadata(project.path("o/holes")).expect("a file").blocks() < 1024);
}

#[test]
fn a_replayed_touch_touches() {
    let project = Project::new();
    for then in [Runs, Remembered] {
        project.by_hand("touch -d 2020-01-01 f; touch -d 2021-01-01 ../later");
        project.step("touch", &["touch", "-c", "f"], then);
        project.by_hand("[ f -nt ../later ]");
    }
}

#[test]
fn an_answer_expires() {
    let project = Project::new();
    project.step("first", &["echo"], Runs);
    project.step("too old", &["--max-age", "1us", "echo"], Runs);
    project.step("again", &["echo"], Remembered);
}
