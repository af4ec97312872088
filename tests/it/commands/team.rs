//! `evalmesh init`, and commands under its list of variables.

use super::*;

#[test]
fn init_lists_the_variables_of_the_projects_tools_and_files() {
    let project = Project::new();
    project.write("Cargo.toml", "");
    project.write("src/lib.rs", "fn f() { std::env::var(\"DATABASE_URL\"); LIMIT }");
    project.write("Makefile", "OBJECTS = a.o\nMODE ?= fast\nall: $(OBJECTS) $(MODE)\n");
    project.write("README.md", "export EXAMPLE=$EXAMPLE");
    assert!(project.evalmesh(&["init"]).status.success());
    let written = fs::read_to_string(project.path("evalmesh.toml")).expect("a file");
    let is_listed = |name: &&str| written.contains(&format!("\"{name}\","));
    assert!(
        ["PATH", "RUSTFLAGS", "CFLAGS", "DATABASE_URL", "MODE"].iter().all(is_listed),
        "{written}"
    );
    assert!(!["NODE_ENV", "LIMIT", "OBJECTS", "EXAMPLE"].iter().any(is_listed), "{written}");
    let again = project.evalmesh(&["init"]);
    assert!(again.status.code() == Some(1) && text(&again.stderr).contains("hint"), "{again:?}");
    assert_eq!(fs::read_to_string(project.path("evalmesh.toml")).expect("a file"), written);
}

#[test]
fn init_keeps_the_settings_that_there_are() {
    let project = Project::new();
    let old = "# ours\r\nignore = ['log']\r\n[inputs]\r\ncheck = ['src']";
    project.write("evalmesh.toml", &format!("\u{feff}{old}"));
    assert!(project.evalmesh(&["init"]).status.success());
    assert!(fs::read_to_string(project.path("evalmesh.toml")).expect("a file").ends_with(old));
    project.step("it is valid", &["true"], Runs);
    project.write("evalmesh.toml", "ignore = 1");
    assert_eq!(project.evalmesh(&["init"]).status.code(), Some(10));
    assert_eq!(fs::read_to_string(project.path("evalmesh.toml")).expect("a file"), "ignore = 1");
}

#[test]
fn commands_get_only_the_listed_variables_and_a_failure_says_so() {
    let project = Project::new();
    project.write("evalmesh.toml", "variables = ['PATH', 'APP_*']");
    let run = |variables: &[(&str, &str)], line: &[&str]| {
        let mut command = project.run_in(&project.path(""), line);
        command.envs(variables.iter().copied()).output().expect("it runs")
    };
    let line = ["sh", "-c", "echo $APP_MODE-$OTHER"];
    for (mode, other, then) in [("a", "1", Runs), ("a", "2", Remembered), ("b", "2", Runs)] {
        let output = run(&[("APP_MODE", mode), ("OTHER", other)], &line);
        assert_eq!(check(&output, mode, then, 0), format!("{mode}-\n"));
        assert!(text(&output.stderr).contains("does not list them: OTHER\n"));
    }
    let told = text(&run(&[("OTHER", "1")], &["false"]).stderr);
    assert!(told.contains("variables were withheld") && told.contains("OTHER"), "{told}");
    // A command gets the same variables if there is no node.
    project.evalmesh(&["stop"]);
    assert_eq!(text(&run(&[("OTHER", "1"), ("EVALMESH_NO_DAEMON", "1")], &line).stdout), "-\n");
}
