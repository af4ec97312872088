//! Commands that change files: what is restored, and what a change depends on.

use std::fs;
use std::io::Read;

use super::Project;
use super::Then::{IsNotKept, Remembered, Runs};
use crate::cli::text;

#[test]
fn files_that_a_command_made_come_back_with_its_answer() {
    let project = Project::new();
    project.write("in", "b\na\n");
    let line =
        ["sh", "-c", "sort in > out; chmod 750 out; mkdir -p sub; cp in sub/copy; ln -sf in l"];
    project.step("first", &line, Runs);
    let remove = || {
        fs::remove_dir_all(project.path("sub")).expect("removed");
        fs::remove_file(project.path("l")).expect("removed");
        fs::remove_file(project.path("out")).expect("removed");
    };
    remove();
    project.step("its files are gone", &line, Remembered);
    assert_eq!(fs::read_to_string(project.path("out")).expect("restored"), "a\nb\n");
    assert_eq!(fs::read_to_string(project.path("sub/copy")).expect("restored"), "b\na\n");
    let mode = fs::metadata(project.path("out")).expect("restored").permissions();
    assert_eq!(std::os::unix::fs::PermissionsExt::mode(&mode) & 0o777, 0o750);
    remove();
    project.write("out", "written by hand");
    project.step("somebody else wrote its file", &line, Runs);
    assert_eq!(fs::read_to_string(project.path("out")).expect("made"), "a\nb\n");
}

#[test]
fn a_folder_that_was_replaced_as_a_whole_comes_back_whole() {
    let project = Project::new();
    project.write("out/old", "1");
    project.write("in", "2");
    let script = "mkdir tmp; cp in tmp/new; ln -s in tmp/link; rm -r out; mv tmp out";
    project.step("first", &["sh", "-c", script], Runs);
    fs::remove_dir_all(project.path("out")).expect("removed");
    project.write("out/old", "1");
    project.step("again", &["sh", "-c", script], Remembered);
    assert_eq!(fs::read_to_string(project.path("out/new")).expect("it is back"), "2");
    assert_eq!(fs::read_link(project.path("out/link")).expect("it is back").to_str(), Some("in"));
    assert!(fs::metadata(project.path("out/old")).is_err(), "it is gone again");
}

#[test]
fn a_file_may_become_a_folder_and_a_folder_a_file() {
    let project = Project::new();
    for (script, made) in
        [("rm out; mkdir out; echo x > out/a", "out/a"), ("rm -r out; echo x > out", "out")]
    {
        let before = || {
            drop(fs::remove_file(project.path("out")));
            drop(fs::remove_dir_all(project.path("out")));
            project.write(if made == "out" { "out/b" } else { "out" }, "before");
        };
        before();
        project.step(script, &["sh", "-c", script], Runs);
        before();
        project.step(script, &["sh", "-c", script], Remembered);
        assert_eq!(fs::read_to_string(project.path(made)).expect("a file"), "x\n");
    }
}

#[test]
fn whether_there_was_something_to_remove_or_to_replace_counts() {
    let project = Project::new();
    project.write("in", "");
    for script in
        ["rm x 2>/dev/null && echo removed; true", "ln in x 2>/dev/null || echo locked; rm -f x"]
    {
        let line = ["sh", "-c", script];
        let first = project.step("nothing is there", &line, Runs);
        project.step("again", &line, Remembered);
        project.write("x", "");
        assert_ne!(project.step("something is there", &line, Runs), first, "{script}");
        project.step("it is gone again", &line, Remembered);
    }
}

#[test]
fn what_a_script_finds_of_its_last_run_counts() {
    let project = Project::new();
    let step = |script: &str, then| project.step(script, &["sh", "-c", script], then);
    let script = "mkdir made && echo made";
    assert_eq!(step(script, Runs), "made\n");
    assert_eq!(project.step_to(1, script, &["sh", "-c", script], IsNotKept), "");
    let script = "[ -e mark ] || echo first; : > mark";
    assert_eq!(step(script, Runs), "first\n");
    assert_eq!(step(script, Runs), "");
    assert_eq!(step(script, Remembered), "");
    // Nobody else sees these.
    let script = "d=$(mktemp -d) && mkdir $d/a && echo a > $d/a/b && ls $d/a && rm -r $d";
    step(script, Runs);
    step(script, Remembered);
    // Without a look at what was there.
    step("echo b > out", Runs);
    step("echo b > out", Remembered);
    // A listing shows the file of the last run.
    let script = "ls | grep listed; echo a > listed";
    assert_eq!(step(script, Runs), "");
    assert_eq!(step(script, Runs), "listed\n");
    assert_eq!(step(script, Remembered), "listed\n");
    // A mode is set on what is there.
    project.write("file", "one");
    step("chmod 600 file", Runs);
    project.write("file", "two");
    step("chmod 600 file", Runs);
    assert_eq!(fs::read_to_string(project.path("file")).expect("a file"), "two");
}

/// Changes files between two runs.
type Edit<'a> = &'a dyn Fn();

#[test]
fn a_change_that_fails_changes_nothing() {
    let project = Project::new();
    let lock = project.folder.path("lock");
    let locks = format!("mkdir {lock} 2>&1 || echo locked; rmdir {lock}/x 2>/dev/null; true");
    let make = |name: &str| fs::create_dir(project.path(name)).expect("made");
    // Each command is run, something is edited, and what it prints then is another thing.
    let cases: [(&str, Edit<'_>, Edit<'_>); 9] = [
        (
            r#"perl -e 'mkdir "folder"; rename("folder", "file") or print "failed"'"#,
            &|| project.write("file", ""),
            &|| fs::remove_file(project.path("file")).expect("removed"),
        ),
        (
            r#"perl -e 'rename("new", "conf"); open F, "conf"; print <F>'"#,
            &|| project.write("conf", "one"),
            &|| project.write("conf", "two"),
        ),
        ("echo x 2>&1 >out/f || echo failed", &|| {}, &|| make("out")),
        ("mkdir a/b 2>&1 || echo failed", &|| {}, &|| make("a")),
        ("ln conf other 2>/dev/null || cat other", &|| project.write("other", "one"), &|| {
            project.write("other", "two")
        }),
        ("rmdir full 2>/dev/null || echo full", &|| project.write("full/f", ""), &|| {
            fs::remove_file(project.path("full/f")).expect("removed")
        }),
        (
            r#"perl -e 'print -e "done/ready" ? "cached" : "building"; mkdir "new";
               mkdir "new/ready"; rename("new", "done")'"#,
            &|| {},
            &|| {},
        ),
        (
            r#"perl -e 'symlink(".", "l"); print rename("l", "to") ? "ok" : "failed"; unlink "l"'"#,
            &|| make("to"),
            &|| fs::remove_dir(project.path("to")).expect("removed"),
        ),
        (&locks, &|| fs::create_dir(&lock).expect("made"), &|| {
            fs::remove_dir(&lock).expect("removed")
        }),
    ];
    for (script, before, edit) in cases {
        let run = || {
            let output = project.evalmesh(&["run", "sh", "-c", script]);
            text(&output.stdout)
        };
        before();
        let first = run();
        edit();
        assert_ne!(run(), first, "{script}");
    }
}

/// Checks that an edit invalidates a recorded answer. Each case has three shell scripts: the setup,
/// the command, and an edit after which the command must print something else.
fn assert_invalidated(cases: &[[&str; 3]]) {
    let is_stale = |[setup, script, edit]: &&[&str; 3]| {
        let project = Project::new();
        let shell = |script: &str| {
            let status = project.command("sh", &project.path("")).args(["-ec", script]).status();
            assert!(status.expect("it runs").success(), "{script}");
        };
        shell(setup);
        let first = project.step(script, &["sh", "-c", script], Runs);
        shell(edit);
        let second = project.evalmesh(&["run", "sh", "-c", script]);
        !second.status.success() || text(&second.stdout) == first
    };
    let stale: Vec<_> = cases.iter().filter(is_stale).collect();
    assert!(stale.is_empty(), "{stale:#?}");
}

#[test]
fn the_component_before_dot_dot_is_an_input() {
    assert_invalidated(&[
        ["echo 1 > f", "cat d/../f; true", "mkdir d"],
        ["echo 1 > f; mkdir d", "cat d/../f; true", "rmdir d"],
        ["echo 1 > f; ln -s d/../f l", "cat l; true", "mkdir d"],
        ["echo 1 > f; ln -s d/../f l; mkdir d", "cat l; true", "rmdir d"],
        ["echo 1 > f; ln -s d l; mkdir d", "cat l/../f; true", "rmdir d"],
    ]);
}

#[test]
fn a_rejected_change_does_not_hide_later_reads() {
    assert_invalidated(&[
        ["", r#"perl -e 'link "missing", "../f"'; cat ../f; true"#, "echo 1 > ../f"],
        ["echo 1 > f", "rmdir f; cat f", "echo 2 > f"],
        ["mkdir d", "unlink d || echo failed", "rmdir d; touch d"],
        ["mkdir d", "echo > d || echo failed", "rmdir d"],
        // 513 is `O_WRONLY | O_TRUNC`.
        ["", r#"perl -e 'sysopen F, "f", 513 or print "failed"'"#, "touch f"],
        ["echo 1 > f", "mkdir f; cat f", "echo 2 > f"],
        // 193 is `O_WRONLY | O_CREAT | O_EXCL`.
        ["echo 1 > f", r#"perl -e 'sysopen F, "f", 193'; cat f"#, "echo 2 > f"],
        [r#"echo 'checks = ["sh"]' > evalmesh.toml; touch a b"#, "mv -n a b; cat b", "echo 2 > b"],
    ]);
}

#[test]
fn removing_or_replacing_a_directory_depends_on_it_being_empty() {
    let replace = r#"perl -e 'mkdir "new"; rename "new", "d" or print "failed"'"#;
    assert_invalidated(&[
        ["mkdir d", replace, "touch d/f"],
        ["", replace, "touch d/f"],
        ["mkdir d", "rmdir d || echo failed", "mkdir d; touch d/f"],
    ]);
}

#[test]
fn a_command_runs_if_the_directory_of_its_output_is_gone() {
    assert_invalidated(&[["mkdir d", "echo > d/f || echo failed", "rm -r d"]]);
}

#[test]
fn an_edit_by_another_process_is_noticed_although_the_command_overwrites_it() {
    let project = Project::new();
    project.write("evalmesh.toml", r#"ignore = ["go"]"#);
    project.write("f", "one\n");
    let script = "cat f; until [ -e go ]; do sleep 0.01; done; cat f; echo one > f";
    let mut command = project.command(env!("CARGO_BIN_EXE_evalmesh"), &project.path(""));
    let mut child = command.args(["run", "--verbose", "sh", "-c", script]).spawn().expect("runs");
    child.stdout.as_mut().expect("a pipe").read_exact(&mut [0; 4]).expect("the first line");
    project.write("f", "two\n");
    project.write("go", "");
    let told = text(&child.wait_with_output().expect("it ends").stderr);
    assert!(told.contains("f changed while it ran"), "{told}");
}

#[test]
fn cargo_depends_on_git_also_when_a_script_makes_it_package() {
    let setup = "cargo init -q --lib --name small --vcs none; cargo generate-lockfile -q; \
                 echo target > .gitignore; git init -q; git add .; \
                 git -c user.name=me -c user.email=me commit -qm all";
    let script = "cargo package -q --list || echo dirty";
    assert_invalidated(&[[setup, script, "git rm -q --cached src/lib.rs"]]);
}

#[test]
fn a_listing_depends_on_the_name_of_a_scratch_file_being_free() {
    assert_invalidated(&[["", "ls; echo > tmp; rm tmp", "touch tmp"]]);
}

#[test]
fn removing_a_directory_keeps_no_answer_from_being_recorded() {
    let project = Project::new();
    project.write("src/f", "");
    for script in ["rmdir d; echo a > out", "rmdir d; ln -s src d; echo b > out"] {
        fs::create_dir(project.path("d")).expect("made");
        project.step(script, &["sh", "-c", script], Runs);
        project.script("its output is used", "cat out", Runs);
    }
}

#[test]
fn a_directory_that_a_command_left_among_temporary_files_must_still_be_there() {
    let project = Project::new();
    let dir = project.folder.path("left");
    for _ in 0..2 {
        project.step("it is missing", &["mkdir", &dir], Runs);
        fs::remove_dir(&dir).expect("it was made");
    }
}

#[test]
fn a_replay_does_not_undo_what_another_command_did_to_its_output() {
    let (project, line) = (Project::new(), ["sh", "-c", "echo secret > out"]);
    project.step("first", &line, Runs);
    project.step("its output is made private", &["chmod", "600", "out"], Runs);
    project.step("again", &line, Runs);
    let mode = fs::metadata(project.path("out")).expect("a file").permissions();
    assert_eq!(std::os::unix::fs::PermissionsExt::mode(&mode) & 0o777, 0o600);
}

#[test]
fn a_file_that_is_overwritten_and_removed_does_not_survive_a_replay() {
    let (project, line) = (Project::new(), ["sh", "-c", "echo > scratch; rm scratch"]);
    project.step("first", &line, Runs);
    project.step("again", &line, Remembered);
    project.write("scratch", "old");
    project.step("it is there", &line, Runs);
    project.by_hand("test ! -e scratch");
}

#[test]
fn a_name_that_is_taken_for_a_while_must_be_free() {
    let (project, script) = (Project::new(), "ln -s a lock && rm lock && echo free; true");
    project.script("first", script, Runs);
    project.script("again", script, Remembered);
    project.write("lock", "");
    project.script("it is taken", script, Runs);
}
