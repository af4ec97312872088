//! What `--explain` and `saved` say, and what is said when there is no node.

use super::*;

impl Project {
    fn why(&self, variables: &[(&str, &str)], line: &[&str]) -> String {
        let mut command = self.run_in(&self.path(""), &[&["--explain"], line].concat());
        text(&command.envs(variables.iter().copied()).output().expect("it runs").stdout)
    }
}

#[test]
fn a_miss_is_explained_by_names_and_never_by_values() {
    let project = Project::new();
    project.write("dir/old", "");
    project.write("script", "ls dir; cat a; : $EDITOR");
    project.write("a", "");
    project.by_hand("mkdir ../bin; ln -s /bin/true ../bin/cat");
    let line = ["sh", "script"];
    project.step("first", &line, Runs);
    assert!(project.why(&[], &line).starts_with("its inputs are the same"));
    let path = format!("{}:{}", project.folder.path("bin"), std::env::var("PATH").expect("set"));
    for (variable, expected) in [
        (("MODE", "hunter2"), "it ran with other variables: MODE\nhint: `evalmesh init`"),
        (("EDITOR", "hunter2"), "variable EDITOR differs\n"),
        (("PATH", &path), "where the PATH finds cat differs\n"),
    ] {
        let told = project.why(&[variable], &line);
        assert!(told.starts_with(expected) && !told.contains("hunter2"), "{told}");
    }
    assert_eq!(project.why(&[("TZ", "UTC-3")], &line), "it ran with other variables: TZ\n");
    project.write("a", "edited");
    assert!(project.why(&[], &line).starts_with("a differs\nhint: `ignore`"));
    project.by_hand("mv dir/old dir/new");
    assert_eq!(project.why(&[], &line), "a differs\ndir differs in new, old\n");
}

#[test]
fn a_failure_explains_a_miss_only_on_its_own_files() {
    let (project, line) = (Project::new(), ["grep", "-q", "ok", "a"]);
    project.write("a", "ok");
    project.step("first", &line, Runs);
    project.write("a", "no");
    project.step_to(1, "broken", &line, IsNotKept);
    assert!(project.why(&[], &line).starts_with("its last run was not cached: a failure"));
    project.write("a", "ok again");
    let told = project.why(&[], &line);
    assert!(told.starts_with("a differs") && !told.contains("failure"), "{told}");
}

#[test]
fn a_failure_is_not_blamed_on_the_variables_of_the_shell() {
    let project = Project::new();
    project.write("evalmesh.toml", "variables = ['PATH', 'HOME', 'CARGO*', 'RUST*', 'TMPDIR']");
    let mut command = project.run_in(&project.path(""), &["false"]);
    command.envs([("PWD", "/"), ("SHLVL", "1"), ("MODE", "1")]);
    let told = text(&command.output().expect("it runs").stderr);
    assert!(told.contains("MODE") && !told.contains("PWD") && !told.contains("SHLVL"), "{told}");
}

#[test]
fn a_cache_that_differs_and_a_run_that_was_not_kept_are_named() {
    let project = Project::new();
    project.write("evalmesh.toml", "scratch = ['cache']");
    let line = ["sh", "-c", "mkdir -p cache; echo > cache/built"];
    project.step("first", &line, Runs);
    project.by_hand("rm cache/built");
    assert!(project.why(&[], &line).contains("cache/built differs"));
    let line = ["sh", "-c", "echo > .git/log"];
    project.step("first", &line, IsNotKept);
    let told = project.why(&[], &line);
    assert!(told.contains("was not cached: it changed") && told.contains("`scratch`"), "{told}");
}

#[test]
fn time_in_a_compiler_is_saved_only_where_nothing_was_built() {
    let project = Project::new();
    project.write("evalmesh.toml", "[[profile]]\nprograms = ['sleep']\ncompiles = true");
    project.by_hand("cp -r . ../copy");
    let line = ["sh", "-c", "sleep 3; cat evalmesh.toml"];
    let saved = || {
        let json = project.evalmesh(&["saved", "--json"]).stdout;
        let json: serde_json::Value = serde_json::from_slice(&json).expect("JSON");
        (json["commands"][0]["hits"].as_u64(), json["saved_ms"].as_u64().expect("a number"))
    };
    assert_eq!(saved(), (None, 0));
    project.step("first", &line, Runs);
    project.step("again", &line, Remembered);
    let warm = saved();
    project.step_in(&project.folder.path("copy"), "in a copy", &line, Remembered);
    let both = saved();
    assert!((warm.0, both.0) == (Some(1), Some(2)) && both.1 > 2 * warm.1, "{warm:?} {both:?}");
}

#[test]
fn a_node_that_cannot_be_reached_is_said_once() {
    let project = Project::new();
    let told = || {
        let output = project.evalmesh(&["run", "--no-daemon", "echo", "ran"]);
        assert_eq!(text(&output.stdout), "ran\n");
        text(&output.stderr).matches("not cached").count()
    };
    for _ in 0..2 {
        assert!(project.evalmesh(&["run", "true"]).status.success());
        project.evalmesh(&["stop"]);
        assert_eq!([told(), told()], [1, 0]);
    }
}

#[test]
fn a_line_break_in_a_files_name_does_not_break_the_message() {
    let project = Project::new();
    let output = project.evalmesh(&["run", "--verbose", "touch", ".git/a\nb"]);
    assert!(text(&output.stderr).ends_with(".git/a\\u000ab\n"), "{output:?}");
}
