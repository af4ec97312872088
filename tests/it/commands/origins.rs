//! Generated files of unknown or foreign origin, and commands that are run for what they leave.

use super::*;

const CARGO_TEST: [&str; 3] = ["cargo", "test", "--quiet"];
const MAKE_TEST: [&str; 3] = ["make", "-s", "test"];
const GIT: &str = "git -c user.name=me -c user.email=me";

/// A library whose test passes while `n` returns 1. `../red.rs` is an older, failing version.
fn library() -> Project {
    let project = Project::new();
    let package = "[package]\nname = 'p'\nedition = '2021'\n[lib]\ndoctest = false\n[workspace]\n";
    project.write("Cargo.toml", package);
    project.write("src/lib.rs", "fn n() -> u8 { 1 }\n#[test] fn t() { assert_eq!(n(), 1) }\n");
    project.by_hand("sed 's/{ 1 }/{ 2 }/' src/lib.rs > ../red.rs; touch -d 2020-01-01 ../red.rs");
    project.by_hand("cargo generate-lockfile -q; echo target > .gitignore; git init -q");
    project.by_hand(&format!("git add .; {GIT} commit -qm all"));
    project
}

/// A C program that exits with `N` of a header which the makefile does not name.
fn program() -> Project {
    let project = Project::new();
    project.write("Makefile", "test: app\n\t./app\napp: main.c\n\t$(CC) $(CFLAGS) -o app main.c\n");
    project.write("main.c", "#include \"n.h\"\nint main(void) { return N; }\n");
    project.write("n.h", "#ifndef N\n#define N 0\n#endif\n");
    project
}

#[test]
fn an_old_target_gives_no_answer_that_is_green_or_shared() {
    let project = library();
    project.by_hand("cargo test -q; mv ../red.rs src/lib.rs");
    project.step("cargo misses the older file", &CARGO_TEST, RunsInDoubt);
    project.step("again", &CARGO_TEST, Remembered);
    let (told, is_green) = project.ran(&CARGO_TEST);
    assert!(!is_green && told.contains("the origin of target/"), "{told}");
    project.by_hand("mkdir ../clone; cp -r .git .gitignore Cargo.* src ../clone");
    let mut in_clone = project.run_in(&project.folder.path("clone"), &CARGO_TEST);
    expect(&mut in_clone, "a clone", IsNotKept, 101);
    project.by_hand("touch src/lib.rs");
    let output = project.evalmesh(&[&["run"], &CARGO_TEST[..]].concat());
    assert_eq!(output.status.code(), Some(101), "touch cures it");
}

#[test]
fn an_older_source_is_noticed_in_a_target_of_known_origin() {
    let project = library();
    project.step("first", &CARGO_TEST, Runs);
    project.by_hand("mv ../red.rs src/lib.rs");
    project.step("cargo misses the older file", &CARGO_TEST, RunsInDoubt);
    assert!(project.ran(&CARGO_TEST).0.contains("was built before src/lib.rs changed"));
}

#[test]
fn a_target_that_worktrees_share_is_cured_by_cleaning() {
    let project = library();
    project.by_hand("git worktree add -q --detach ../tree; mv ../red.rs ../tree/src/lib.rs");
    let (tree, target) = (project.folder.path("tree"), project.folder.path("shared"));
    let step = |folder: &str, name, then, status| {
        let mut command = project.run_in(folder, &CARGO_TEST);
        expect(command.env("CARGO_TARGET_DIR", &target), name, then, status);
    };
    step(&project.path(""), "the main checkout", Runs, 0);
    step(&tree, "cargo runs the other one's tests", RunsInDoubt, 0);
    fs::remove_dir_all(&target).expect("removed");
    step(&tree, "after cleaning", IsNotKept, 101);
}

#[test]
fn cargo_builds_the_test_that_it_names() {
    let (project, line) = (library(), ["cargo", "test", "--quiet", "--no-run"]);
    project.step("first", &line, Runs);
    project.by_hand("rm -r target");
    project.step("its files are gone", &line, Runs);
    project.step("they are as it left them", &line, Remembered);
}

#[test]
fn touch_makes_make_rebuild_what_was_built_unobserved() {
    let project = program();
    project.by_hand("make -s app; touch -d 2020-01-01 main.c; touch -d 2021-01-01 app");
    project.step("first", &MAKE_TEST, RunsInDoubt);
    project.write("n.h", "#define N 1\n");
    project.step("make does not know the header", &MAKE_TEST, Remembered);
    assert!(!project.ran(&MAKE_TEST).1);
    project.by_hand("touch main.c");
    project.step_to(2, "the usual cure", &MAKE_TEST, IsNotKept);
}

#[test]
fn a_generated_text_file_of_unknown_origin_is_noticed() {
    for rules in ["out: in\n\tcp in out\n", "OUT = out\n$(OUT): in\n\tcp in out\n"] {
        let project = Project::new();
        project.write("Makefile", &format!("test: out\n\tcat out\n{rules}"));
        project.by_hand("echo old > out; echo new > in; touch -d 2020-01-01 in");
        assert_eq!(project.step(rules, &MAKE_TEST, RunsInDoubt), "old\n");
    }
}

#[test]
fn what_was_built_with_other_flags_or_headers_is_not_green() {
    let project = program();
    project.write("n.h", "#ifndef N\n#define N 1\n#endif\n");
    project.step("other flags", &["make", "-s", "app", "CFLAGS=-DN=0"], Runs);
    project.step("make keeps that program", &MAKE_TEST, RunsInDoubt);
    project.by_hand("rm app; echo '#define N 0' > n.h");
    project.step("a clean build", &MAKE_TEST, Runs);
    assert!(project.ran(&MAKE_TEST).1);
    project.write("n.h", "#define N 1\n");
    project.step("make does not know the header", &MAKE_TEST, RunsInDoubt);
}

#[test]
fn each_object_depends_on_its_own_source_and_the_cold_build_stays_known() {
    let project = Project::new();
    project.write("Makefile", "all: a.o b.o\n\tcat a.o b.o > all\n%.o: %.c\n\tcp $< $@\n");
    project.by_hand("echo a > a.c; echo b > b.c; cp -r . ../clone; cp -r . ../later");
    project.step("cold", &["make"], Runs);
    let clone = project.folder.path("clone");
    project.step_in(&clone, "a clone", &["make"], Remembered);
    project.by_hand("cd ../clone; make -q; sleep 0.05; echo edited > a.c");
    project.step_in(&clone, "restored files have an origin", &["make"], Runs);
    project.step_in(&project.folder.path("later"), "a later clone", &["make"], Remembered);
}

#[test]
fn a_file_that_is_no_longer_read_is_no_input() {
    let project = Project::new();
    project.by_hand("echo a > which; echo 1 > a; echo 2 > b");
    let script = "cat $(cat which)";
    project.script("it reads a", script, Runs);
    project.write("which", "b");
    project.script("it reads b", script, Runs);
    project.write("a", "edited");
    project.script("a is edited", script, Remembered);
}

#[test]
fn bytecode_that_python_takes_for_current_by_mistake_is_noticed() {
    let (project, line) = (Project::new(), ["python3", "-c", "import m; print(m.N)"]);
    project.write("evalmesh.toml", "checks = ['python3']");
    project.by_hand("echo N = 1 > m.py; touch -d 2020-01-01 m.py; python3 -c 'import m'");
    project.step("it was compiled unobserved", &line, Runs);
    project.by_hand("echo N = 2 > m.py; touch -d 2020-01-01 m.py");
    assert_eq!(project.step("the same size and time", &line, RunsInDoubt), "1\n");
    project.by_hand("touch m.py");
    assert_eq!(project.step("touched", &line, Runs), "2\n");
}

#[test]
fn an_option_that_asks_to_run_counts_anywhere_in_the_process_tree() {
    let project = Project::new();
    project.write("go", "#!/bin/sh\n");
    project.write("pytest", "#!/bin/sh\nread line < pytest.ini\n");
    project.by_hand("chmod +x go pytest; echo > pytest.ini");
    project.script("no option", "./go test; ./pytest", Runs);
    for script in ["./go test -count=1", "GOFLAGS=-count=1 ./go test", "./pytest --lf"] {
        project.script("first", script, IsNotKept);
        project.script("again", script, IsNotKept);
        assert!(project.ran(&["sh", "-c", script]).1, "{script}");
    }
    project.write("pytest.ini", "[pytest]\naddopts = --lf\n");
    project.script("in its settings", "./pytest", IsNotKept);
}

#[test]
fn a_replay_leaves_no_list_of_failures_of_another_run() {
    let (project, list) = (Project::new(), ".pytest_cache/v/cache/lastfailed");
    project.write("pytest", &format!("#!/bin/sh\necho b > {list}\n"));
    project.write(list, "");
    project.by_hand("chmod +x pytest");
    project.step("first", &["./pytest"], Runs);
    project.step("again", &["./pytest"], Remembered);
    assert_eq!(fs::read_to_string(project.path(list)).expect("it is kept"), "b\n");
    project.write(list, "a\n");
    project.step("after another run", &["./pytest"], Remembered);
    assert!(!fs::exists(project.path(list)).expect("a folder"));
}

#[test]
fn code_from_another_checkout_is_warned_of_and_not_green() {
    let project = Project::new();
    project.write("src/m.sh", "true\n");
    project.write("test", &format!(". {}\n", project.path("src/m.sh")));
    project.by_hand(&format!("git init -q; git add .; {GIT} commit -qm all"));
    project.by_hand("git worktree add -q --detach ../tree; git clone -q . ../clone");
    project.step("the main checkout", &["sh", "test"], Runs);
    for other in ["tree", "clone"].map(|name| project.folder.path(name)) {
        let evalmesh = |verb| {
            let mut command = project.command(env!("CARGO_BIN_EXE_evalmesh"), &other);
            command.args([verb, "sh", "test"]).output().expect("it runs")
        };
        for _ in 0..2 {
            assert!(text(&evalmesh("run").stderr).contains("m.sh, which is in another checkout"));
        }
        assert_eq!(evalmesh("ran").status.code(), Some(1));
    }
}
