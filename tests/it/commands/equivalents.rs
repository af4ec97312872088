//! Differences that cannot change an answer, each beside the nearest one that can.

use super::*;

const COMMIT: &str = "git init -q; git add .; git -c user.name=me -c user.email=me commit -qm all";

#[test]
fn a_stamp_whose_job_may_have_skipped_work_has_no_origin() {
    let project = Project::new();
    let rules = "all: out\n\t$(if $(wildcard all),,cat out;) touch all\nout: in\n\tcp in out\n";
    project.write("Makefile", rules);
    for (content, then) in [(1, Runs), (2, RunsInDoubt), (3, RunsInDoubt)] {
        project.by_hand(&format!("sleep 0.05; echo {content} > in"));
        project.step("after an edit", &["make"], then);
    }
}

#[test]
fn a_generated_build_script_is_current_until_its_source_changes() {
    if !has_tool("ninja") {
        return;
    }
    let (project, ninja) = (Project::new(), ["ninja", "-C", "build"]);
    let rules = "rule cp\n command = cp $in $out\n generator = 1\n\
                 build build.ninja: cp ../rules\nbuild out: cp ../in\n";
    project.write("rules", rules);
    project.by_hand("echo > in; mkdir build; cp rules build/build.ninja");
    project.step("generated unobserved", &ninja, RunsInDoubt);
    let generate = || {
        project.by_hand("rm -r build; mkdir build");
        project.step("generate", &["--fresh", "cp", "rules", "build/build.ninja"], Runs);
    };
    generate();
    project.step("generated under evalmesh", &ninja, Runs);
    project.step("nothing to do", &ninja, Runs);
    project.step("again", &ninja, Remembered);
    project.by_hand("touch rules");
    project.step("ninja generates it again", &ninja, Runs);
    generate();
    project.by_hand("sleep 0.05; echo >> rules; touch -d 2020-01-01 rules");
    project.step("ninja misses the older source", &ninja, RunsInDoubt);
}

/// Runs a command with one `EDITOR`, and expects `then` with another.
fn with_other_editor(project: &Project, name: &str, line: &[&str], then: Then) {
    for (editor, then) in [("vi", Runs), ("ed", then)] {
        expect(project.run_in(&project.path(""), line).env("EDITOR", editor), name, then, 0);
    }
}

#[test]
fn a_variable_in_a_comment_of_a_makefile_is_not_read() {
    let project = Project::new();
    for (rules, then) in [
        ("# EDITOR\nall: ; @true\n", Remembered),
        ("#EDITOR\nall: ; @echo $($(subst #,,$(word 1,$(file <Makefile))))\n", Runs),
        ("define A\n# $(EDITOR)\nendef\nall: ; @echo '$(A)'\n", Runs),
        ("all:\n\t@echo '\\\n# $(EDITOR)'\n", Runs),
        ("#EDITOR\nall: ; @head -1 Makefile | cut -c2- | xargs printenv\n", Runs),
    ] {
        project.write("Makefile", rules);
        with_other_editor(&project, rules, &["make"], then);
    }
}

#[test]
fn a_file_behind_a_link_is_searched_only_if_it_was_read() {
    let project = Project::new();
    project.by_hand("echo 'echo $EDITOR' > ../script; ln -s ../script link");
    with_other_editor(&project, "examined", &["ls", "-L", "link"], Remembered);
    with_other_editor(&project, "read", &["sh", "link"], Runs);
}

#[test]
fn uv_shares_a_native_tool_among_checkouts_that_have_installed_themselves() {
    let (project, url) = (Project::new(), ".venv/site-packages/p.dist-info/direct_url.json");
    project.write("uv", &format!("#!/bin/sh\nread line < {url}\n"));
    project.write(url, "");
    project.by_hand(&format!("chmod +x uv; echo file://$PWD > {url}; cp -r . ../a; cp -r . ../b"));
    project.by_hand(&format!("cd ../a; echo file://$PWD > {url}"));
    for (folder, then) in [("work", Runs), ("a", Remembered), ("b", Runs)] {
        project.step_in(&project.folder.path(folder), folder, &["./uv", "run", "ruff"], then);
    }
}

#[test]
fn the_index_counts_by_its_entries_where_git_refreshes_it() {
    let project = Project::new();
    project.write("evalmesh.toml", "checks = ['sh']");
    project.by_hand(&format!("echo 1 > a; {COMMIT}; touch -d 2020-01-01 a"));
    let (refreshing, plumbing) = ("git describe --dirty --always; git status -s", "git diff-files");
    project.script("first", refreshing, Runs);
    project.by_hand("touch -d 2021-01-01 a");
    project.script("it reports the time", plumbing, Runs);
    project.by_hand("git status");
    project.script("it reports nothing", plumbing, Runs);
    project.script("other times", refreshing, Remembered);
    for change in ["echo 2 > a", "git update-index --assume-unchanged a", "git rm --cached a"] {
        project.by_hand(&format!("{change}; touch -d 2022-01-01 a"));
        project.script(change, refreshing, Runs);
    }
}

#[test]
fn a_walk_through_git_depends_on_the_names_that_it_looks_for() {
    let project = Project::new();
    // Code of the project that names `.git` would depend on its type.
    project.write("gofmt", "#!/bin/sh\necho .'git'/*/*/*.go\n");
    project.by_hand(&format!("chmod +x gofmt; {COMMIT}; git worktree add -q ../tree"));
    project.step_in(&project.folder.path("tree"), "a worktree", &["sh", "-c", "./gofmt"], Runs);
    project.by_hand(&format!("echo > new; {COMMIT}"));
    project.script("a commit", "./gofmt", Remembered);
    project.by_hand("git branch fix.go");
    project.script("a branch that looks like a source", "./gofmt", Runs);
}

#[test]
fn the_make_of_a_linker_does_not_depend_on_other_temporary_files() {
    let project = Project::new();
    project.write("a.c", "int one(void) { return 0; }\nint main(void) { return one(); }\n");
    project.write("Makefile", "all: ; @echo $(wildcard $(TMPDIR)/*)\n");
    project.by_hand("mkdir ../tmp");
    let link = ["gcc", "-flto=2", "-flto-partition=max", "a.c"];
    for (line, then) in [(&link[..], Remembered), (&["make"], Runs)] {
        for then in [Runs, then] {
            project.by_hand("rm -f a.out; mktemp -p ../tmp");
            let mut command = project.run_in(&project.path(""), line);
            expect(command.env("TMPDIR", project.folder.path("tmp")), line[0], then, 0);
        }
    }
}

#[test]
fn the_index_is_a_source_of_what_a_job_makes_from_it() {
    let project = Project::new();
    project.write("Makefile", "test: out ; cat out\nout: ; git describe --dirty --always > out\n");
    project.by_hand(&format!("echo > a; {COMMIT}"));
    project.step("first", &["make", "test"], Runs);
    project.by_hand("git rm --cached a");
    project.step("make keeps the old description", &["make", "test"], RunsInDoubt);
}
