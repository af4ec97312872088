//! `evalmesh wrap` in a shell.

use super::*;

impl Project {
    /// Runs a script in a shell that has wrapped these tools. Returns its stdout and stderr.
    fn wrapped(&self, shell: &str, tools: &str, script: &str) -> (String, String) {
        let script = format!("eval \"$(\"$0\" wrap {tools} 2>/dev/null)\"\n{script}");
        let mut command = self.command(shell, &self.path(""));
        let output = command.args(["-ec", &script, env!("CARGO_BIN_EXE_evalmesh")]).output();
        let output = output.expect("it runs");
        assert!(output.status.success(), "{output:?}");
        (text(&output.stdout), text(&output.stderr))
    }
}

#[test]
fn a_tool_stays_wrapped_after_a_virtual_environment_is_activated() {
    for shell in ["bash", "sh"] {
        let mut project = Project::new();
        project.data = project.folder.path("it's $a \"b\"");
        project.write("../venv/bin/pytest", "#!/bin/sh\ndate +%N\n");
        project.by_hand("chmod +x ../venv/bin/pytest");
        let script = "PATH=$(dirname $PWD)/venv/bin:$PATH; pytest; pytest; \"$0\" wrap --list
                      (unset EVALMESH_WRAPPED; \"$0\" wrap --list > /dev/null)
                      \"$0\" wrap --remove pytest; pytest";
        let (out, told) = project.wrapped(shell, "pytest", script);
        let [first, second, listed, unwrapped] = out.lines().collect::<Vec<_>>()[..] else {
            panic!("{out}")
        };
        assert!(first == second && listed == "pytest" && unwrapped != first, "{out}");
        assert!(told.starts_with("pytest: in effect in this shell"), "{told}");
        assert!(told.contains("venv/bin/pytest comes first"), "{told}");
    }
}

#[test]
fn a_wrapped_build_gives_its_files_a_known_origin() {
    let project = Project::new();
    project.write("Makefile", "all: app\ntest: app\n\t./app\napp: main.c\n\tcc -o app main.c\n");
    project.write("main.c", "int main(void) { return 0; }\n");
    let line = ["make", "-s", "test"];
    project.by_hand("make -s");
    project.step("after a bare build", &line, RunsInDoubt);
    assert_eq!(project.wrapped("sh", "make", "rm app; make").0, "cc -o app main.c\n");
    project.step("after a wrapped build", &line, Runs);
}

#[test]
fn a_wrapped_tool_that_is_not_installed_is_not_found() {
    let (_, told) = Project::new().wrapped("sh", "no_such_tool", "no_such_tool || [ $? = 127 ]");
    assert!(told.contains("there is no program no_such_tool"), "{told}");
}
