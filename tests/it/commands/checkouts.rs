//! Other checkouts of the same files: what may differ between them, and what not.

use super::*;

const UNITTEST: [&str; 4] = ["python3", "-m", "unittest", "-q"];

impl Project {
    /// Commits all files, and makes a worktree of them at a path beside the project.
    fn worktree(&self, name: &str) -> String {
        self.by_hand(&format!(
            "git init -q; git add .; git -c user.name=me -c user.email=me commit -qm all
             git worktree add -q --detach ../{name}"
        ));
        self.folder.path(name)
    }
}

/// A project with one Python test, which has this body.
fn with_test(body: &str) -> Project {
    let project = Project::new();
    let test = format!(
        "import os, unittest\nclass T(unittest.TestCase):\n    def test(self):\n        {body}\n"
    );
    project.write("test_a.py", &test);
    project.write("README.md", "text");
    project.write(".gitignore", "__pycache__\n.venv\n");
    project
}

#[test]
fn a_worktree_equals_a_clone_unless_the_code_tells_them_apart() {
    for (body, then) in [
        ("print(1)", Remembered),
        ("print(os.path.isdir('.git'))", Runs),
        ("os.system('find . -maxdepth 1 -type d | wc -l')", Runs),
    ] {
        let project = with_test(body);
        let tree = project.worktree("deeper/by/two");
        project.step(body, &UNITTEST, Runs);
        project.step_in(&tree, body, &UNITTEST, then);
    }
}

#[test]
fn a_document_counts_by_its_type_unless_the_code_may_measure_it() {
    for (body, then) in [
        ("print(1)", Remembered),
        ("print(os.stat('README.md')[6])", Runs),
        ("print([os.path.getsize(name) for name in os.listdir() if name[0] == 'R'])", Runs),
        ("os.system('stat -c %s R*')", Runs),
    ] {
        let project = with_test(body);
        project.step(body, &UNITTEST, Runs);
        project.write("README.md", "a longer text");
        project.step(body, &UNITTEST, then);
        project.by_hand("rm README.md; mkdir README.md");
        project.step("it is a folder", &UNITTEST, Runs);
    }
}

#[test]
fn virtual_environments_are_equal_if_each_leads_to_its_own_checkout() {
    let project = Project::new();
    project.write("src/m.py", "N = 1");
    project.write(".gitignore", "__pycache__\n.venv\n");
    let tree = project.worktree("tree");
    let install = |folder: &str, source: &str| {
        project.by_hand(&format!(
            "cd {folder}; python3 -m venv --without-pip .venv
             echo {source}/src > \"$(echo .venv/lib/python3*/site-packages)/m.pth\"
             printf '#!%s\\nimport m; print(m.N)\\n' $PWD/.venv/bin/python > .venv/bin/pytest
             chmod +x .venv/bin/pytest"
        ));
    };
    install(".", "$PWD");
    install(&tree, "$PWD");
    let (line, sum) = ([".venv/bin/pytest"], ["cksum", ".venv/bin/pytest"]);
    project.step("first", &line, Runs);
    project.step_in(&tree, "the worktree", &line, Remembered);
    assert_ne!(project.step("data", &sum, Runs), project.step_in(&tree, "data", &sum, Runs));
    install(&tree, &project.folder.path("work"));
    project.write("src/m.py", "N = 22");
    assert_eq!(project.step_in(&tree, "it leads to the other one", &line, RunsInDoubt), "22\n");
}

#[test]
fn a_search_through_all_parents_covers_those_of_a_deeper_checkout() {
    let project = Project::new();
    let script = "while [ ! -f settings ] && [ $PWD != / ]; do cd ..; done; cat settings || true";
    project.write("find.sh", script);
    project.write("evalmesh.toml", "checks = ['sh']");
    let deep = "a/b/c/d/e/f/g/h/i/j/k/l/m/n/o/p/q/r/s/t";
    project.by_hand(&format!("mkdir -p ../{deep}; cp -r . ../{deep}"));
    let (line, deep) = (["sh", "find.sh"], project.folder.path(deep));
    project.step("first", &line, Runs);
    project.step_in(&deep, "deeper", &line, Remembered);
    project.write("../a/settings", "found");
    assert_eq!(project.step_in(&deep, "a far parent has it", &line, Runs), "found");
}

#[test]
fn a_generated_lock_file_need_not_be_there_but_must_not_differ() {
    let (project, line) = (Project::new(), ["cargo", "test", "--quiet"]);
    let package = "[package]\nname = 'p'\nedition = '2021'\n[lib]\ndoctest = false\n[workspace]\n";
    project.write("Cargo.toml", package);
    project.write(".gitignore", "target\nCargo.lock\n");
    project.write("src/lib.rs", "");
    project.step("first", &line, Runs);
    project.write("src/lib.rs", "#[test] fn t() {}");
    project.step("an edit", &line, Runs);
    project.step("again", &line, Remembered);
    project.write("src/lib.rs", "#[test] fn u() {}");
    project.step("another edit", &line, Runs);
    let tree = project.worktree("tree");
    project.step_in(&tree, "without the lock file", &line, Remembered);
    project.by_hand("cmp Cargo.lock ../tree/Cargo.lock; echo broken > Cargo.lock");
    assert!(!project.ran(&line).1);
    project.step_to(101, "another lock file", &line, IsNotKept);
}

#[test]
fn a_script_shares_the_answer_of_its_checks_unless_it_uses_their_files() {
    let project = Project::new();
    project.write("Cargo.toml", "[package]\nname = 'p'\nedition = '2021'\n[workspace]\n");
    project.write("src/lib.rs", "");
    project.by_hand("cargo generate-lockfile -q");
    let tree = project.worktree("tree");
    for (script, then) in
        [("cargo check -q && echo ok", Remembered), ("cargo check -q; ls target", Runs)]
    {
        project.step(script, &["sh", "-c", script], Runs);
        project.step_in(&tree, script, &["sh", "-c", script], then);
    }
}

#[test]
fn an_environment_that_is_chosen_by_the_checkouts_path_is_not_shared() {
    let project = Project::new();
    project.write("../home/.cache/pypoetry/virtualenvs/p-1/lib/version", "1");
    project.write("poetry", "#!/bin/sh\ncat ~/.cache/pypoetry/virtualenvs/p-1/lib/version\n");
    project.by_hand("chmod +x poetry");
    let tree = project.worktree("tree");
    for (folder, then) in [(&project.path(""), Runs), (&tree, Runs), (&tree, Remembered)] {
        let mut command = project.run_in(folder, &["./poetry", "run", "pytest"]);
        expect(command.env("HOME", project.folder.path("home")), folder, then, 0);
    }
}

#[test]
fn a_check_may_take_a_random_name_in_the_temporary_folder_but_not_a_fixed_one() {
    let project = Project::new();
    project.write("evalmesh.toml", "checks = ['sh']");
    project.by_hand("mkdir ../tmp");
    for (name, then) in [("run-$(date +%s%N)", Remembered), ("marker", Runs)] {
        let script = format!("d=$TMPDIR/{name}; [ -e $d ] || mkdir $d");
        let mut command = project.run_in(&project.path(""), &["sh", "-c", &script]);
        expect(command.env("TMPDIR", project.folder.path("tmp")), name, Runs, 0);
        expect(&mut command, name, then, 0);
    }
}

#[test]
fn what_a_tool_installs_anew_is_no_input_but_the_rest_of_its_environment_is() {
    let project = Project::new();
    let tox = "#!/bin/sh\ncd .tox; mv app old; rm -r old; mkdir app; date +%N > app/a; cat library";
    project.write("tox", tox);
    project.write(".tox/library", "1");
    project.by_hand("chmod +x tox; mkdir .tox/app; echo > .tox/app/a");
    project.step("first", &["./tox"], Runs);
    project.by_hand("./tox");
    project.step("after a bare run", &["./tox"], Remembered);
    project.write(".tox/library", "2");
    assert_eq!(project.step("another library", &["./tox"], Runs), "2");
}

#[test]
fn a_packages_metadata_counts_by_its_headers() {
    let (project, name) = (Project::new(), "p-1.dist-info/METADATA");
    let line = ["python3", "-c", "import importlib.metadata as m; print(m.version('p'))"];
    for (version, readme, then) in [(1, "a", Runs), (1, "b", Remembered), (2, "b", Runs)] {
        project.write(name, &format!("Name: p\nVersion: {version}\n\n{readme}\n"));
        assert_eq!(project.step(readme, &line, then), format!("{version}\n"));
    }
}

#[test]
fn a_list_of_headers_is_no_input_but_the_headers_are() {
    let project = Project::new();
    let depend = "CMakeFiles/a.dir/depend.make";
    project.write("cmake", "#!/bin/sh\nmake -s\n");
    project.write("Makefile", &format!("include {depend}\nout:\n\tcat a.h | tee out\n"));
    project.write(depend, "");
    project.write("a.h", "1");
    project.by_hand("chmod +x cmake");
    project.step("first", &["./cmake"], Runs);
    project.write(depend, "out: a.h\n");
    project.step("another list", &["./cmake"], Remembered);
    project.write("a.h", "2");
    project.by_hand("rm out");
    assert_eq!(project.step("another header", &["./cmake"], Runs), "2");
}

#[test]
fn no_replay_prints_the_path_of_another_checkout() {
    let project = Project::new();
    project.write("evalmesh.toml", "checks = ['sh']");
    let tree = project.worktree("tree");
    for (before, then) in [("..F.", Remembered), ("word", Runs)] {
        let line = ["sh", "-c", &format!("echo {before}$(pwd)/a")];
        project.step(before, &line, Runs);
        assert_eq!(project.step_in(&tree, before, &line, then), format!("{before}{tree}/a\n"));
    }
}
