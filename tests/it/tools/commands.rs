//! A tool depends on what its child processes read.

use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;

use evalmesh::tools::{Forget, Miss};

use super::*;

/// A tool that runs its arguments as a command. Those like `A=b` before it are variables.
type Runner = Tool<Vec<String>, (i32, String, String), ToolError>;

fn runner(host: &Host, dir: &Path) -> Runner {
    let tool = host.tool("run", 1, async |call: Call, words: Vec<String>| {
        let variables: Vec<_> = words.iter().map_while(|word| word.split_once('=')).collect();
        let argv = &words[variables.len()..];
        let mut command = call.command(&argv[0]).args(&argv[1..]);
        for (name, value) in variables {
            command = command.env(name, value);
        }
        let output = command.output().await?;
        let (stdout, stderr) = (crate::cli::text(&output.stdout), crate::cli::text(&output.stderr));
        Ok((output.status.into_raw(), stdout, stderr))
    });
    tool.in_dir(dir)
}

struct Project {
    dir: TempDir,
    tool: Runner,
}

impl Project {
    fn new(host: &Host, files: &[(&str, &str)]) -> Self {
        let dir = tempfile::tempdir().expect("a folder");
        let project = Self { tool: runner(host, dir.path()), dir };
        for (name, text) in files {
            project.write(name, text);
        }
        project
    }

    fn write(&self, name: &str, text: &str) {
        let path = self.dir.path().join(name);
        fs::create_dir_all(path.parent().expect("below the folder")).expect("made");
        fs::write(path, text).expect("written");
    }

    async fn call(&self, line: &[&str]) -> Called<(i32, String, String)> {
        self.tool.call(&words(line)).await.expect("an answer")
    }

    /// What a script prints, and whether the tool ran.
    async fn sh(&self, script: &str) -> (String, bool) {
        let called = self.call(&["sh", "-c", script]).await;
        (called.value.1.trim().to_owned(), called.origin == Origin::Computed)
    }

    /// Whether a command passes, and whether the tool ran.
    async fn passes(&self, line: &[&str]) -> (bool, bool) {
        let called = self.call(line).await;
        println!("{line:?}: {called:?}");
        (called.value.0 == 0, called.origin == Origin::Computed)
    }
}

fn words(line: &[&str]) -> Vec<String> {
    line.iter().map(|word| (*word).to_owned()).collect()
}

fn in_memory() -> Host {
    Node::builder().start().expect("a node in memory").into()
}

/// Prints other text at each real run.
const RANDOM: &str = "od -An -N8 -tx8 /dev/urandom";

#[tokio::test]
async fn what_a_command_read_counts_for_its_tool() {
    let host = in_memory();
    let project = Project::new(&host, &[("a", "one")]);
    assert_eq!(project.sh("cat a").await, ran("one"));
    assert_eq!(project.sh("cat a").await, hit("one"));
    project.write("a", "two");
    let missed = project.tool.lookup(&words(&["sh", "-c", "cat a"])).await;
    let Err(ToolFailure::Missing(Miss::RootsDiffer(nearest))) = missed else {
        panic!("{missed:?}")
    };
    assert_eq!(nearest.differs, ["a"]);
    assert_eq!(project.sh("cat a").await, ran("two"));
    project.write("a", "one");
    project.write("unread", "");
    assert_eq!(project.sh("cat a").await, hit("one"));
    assert_eq!(Project::new(&host, &[("a", "two")]).sh("cat a").await, hit("two"), "another copy");
    host.forget(Forget::path_in(project.dir.path(), "a").expect("inside")).await.expect("done");
    assert_eq!(project.sh("cat a").await, ran("one"));
}

#[tokio::test]
async fn listings_settings_and_files_elsewhere_count_too() {
    let host = in_memory();
    let (project, other) =
        (Project::new(&host, &[("d/a", "")]), Project::new(&host, &[("x", "1")]));
    let script = format!("ls d; cat {}/x", other.dir.path().display());
    assert_eq!(project.sh(&script).await, ran("a\n1"));
    assert_eq!(project.sh(&script).await, hit("a\n1"));
    other.write("x", "2");
    let missed = project.tool.lookup(&words(&["sh", "-c", &script])).await.expect_err("a miss");
    assert!(missed.to_string().ends_with("an input or variable of a command"), "{missed}");
    assert_eq!(project.sh(&script).await, ran("a\n2"));
    project.write("d/b", "");
    assert_eq!(project.sh(&script).await, ran("a\nb\n2"));
    assert_eq!(project.sh("echo ${HOME:+set}").await, ran("set"));
    project.write("evalmesh.toml", "without_variables = ['HOME']");
    assert_eq!(project.sh("echo ${HOME:+set}").await, ran(""));
    project.write("evalmesh.toml", "what");
    let failed = project.tool.call(&words(&["true"])).await.expect_err("bad settings");
    assert!(failed.to_string().contains("evalmesh.toml, line 1"), "{failed}");
}

#[tokio::test]
async fn an_answer_with_the_path_of_its_folder_holds_only_there() {
    let host = in_memory();
    let [here, there] = [(); 2].map(|()| Project::new(&host, &[("a", "1")]));
    for project in [&here, &there] {
        let path = project.dir.path().canonicalize().expect("it exists").display().to_string();
        assert_eq!(project.sh("pwd").await, ran(&path));
        assert_eq!(project.sh("pwd").await, hit(&path));
    }
    let script = format!("cat {}/a", here.dir.path().display());
    assert_eq!(here.sh(&script).await, ran("1"));
    here.write("a", "2");
    assert_eq!(there.sh(&script).await, ran("2"));
}

#[tokio::test]
async fn the_files_of_a_command_are_there_after_every_call() {
    let project = Project::new(&in_memory(), &[]);
    let (script, out) = (format!("{RANDOM} > out"), project.dir.path().join("out"));
    assert_eq!(project.sh(&script).await, ran(""));
    assert_eq!(project.sh(&script).await, hit(""));
    let first = fs::read(&out).expect("written");
    fs::remove_file(&out).expect("removed");
    assert_eq!(project.sh(&script).await, ran(""));
    assert_eq!(fs::read(&out).expect("restored"), first, "the command was replayed");
    assert_eq!(project.sh(&script).await, hit(""));
}

#[tokio::test]
async fn a_tool_is_not_cached_unless_its_command_is() {
    let project = Project::new(&in_memory(), &[]);
    let server = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let connect = format!(": > /dev/tcp/127.0.0.1/{}", server.local_addr().expect("bound").port());
    for _ in 0..3 {
        assert_eq!(project.passes(&["bash", "-c", &connect]).await, (true, true));
        let killed = project.call(&["sh", "-c", "kill -9 $$"]).await;
        assert_eq!((killed.value.0, killed.id), (9, None));
        let missing = project.tool.call(&words(&["./later"])).await.expect_err("no program");
        assert!(missing.to_string().contains("No such file"), "{missing}");
    }
    project.write("later", "#!/bin/sh\necho out; echo error >&2; exit 3");
    let executable = fs::Permissions::from_mode(0o755);
    fs::set_permissions(project.dir.path().join("later"), executable).expect("set");
    // A failure is cached once it has repeated.
    for has_run in [true, true, false] {
        let called = project.call(&["./later"]).await;
        assert_eq!(called.value, (3 << 8, "out\n".to_owned(), "error\n".to_owned()));
        assert_eq!(called.origin == Origin::Computed, has_run);
    }
}

#[tokio::test]
async fn a_command_really_runs_for_a_refresh_a_sample_and_a_tool_with_effects() {
    let project = Project::new(&in_memory(), &[]);
    let (tool, line) = (&project.tool, words(&["sh", "-c", RANDOM]));
    let mut seen = std::collections::BTreeSet::new();
    for tool in [
        tool.clone(),
        tool.with(Policy::WriteOnly),
        tool.with(Policy::Disabled),
        tool.sample(1),
        tool.clone().volatile(),
        tool.clone().effectful(),
    ] {
        assert!(seen.insert(tool.call(&line).await.expect("an answer").value));
    }
}

#[tokio::test]
async fn a_failure_of_its_command_ends_the_answer_of_a_tool() {
    let line = ["sh", "-c", "cat source; . ./state"];
    // In a namespace, the pass is out of the failure's sight.
    for is_seen in [true, false] {
        let host = in_memory();
        let own = if is_seen { host.clone() } else { host.scope("own".parse().expect("a name")) };
        let files = [("evalmesh.toml", "ignore = ['state']"), ("state", "true")];
        let project = Project::new(&own, &files);
        for version in ["1", "2"] {
            project.write("source", version);
            assert_eq!(project.passes(&line).await, (true, true));
        }
        project.write("state", "exit 1");
        let fresh = runner(&host, project.dir.path()).with(Policy::WriteOnly);
        assert_ne!(fresh.call(&words(&line)).await.expect("an answer").value.0, 0);
        project.write("state", "true");
        assert_eq!(project.passes(&line).await, (true, true), "{is_seen}");
        // That call has changed one of its own dependencies, so it was not cached.
        project.call(&line).await;
        assert_eq!(project.passes(&line).await, (true, is_seen), "flaky, or cached again");
        project.write("source", "1");
        assert_eq!(project.passes(&line).await, (true, false), "{is_seen}");
    }
}

#[tokio::test]
async fn given_variables_count_and_a_given_path_finds_the_program() {
    let project = Project::new(&in_memory(), &[("term.sh", "echo $TERM")]);
    for term in ["a", "b"] {
        let called = project.call(&[&format!("TERM={term}"), "sh", "term.sh"]).await;
        assert_eq!(called.value.1.trim(), term);
    }
    let path = format!("PATH={}/bin:/usr/bin:/bin", project.dir.path().display());
    let line = [&*path, "sh", "-c", "uname"];
    assert_eq!(project.passes(&line).await, (true, true));
    assert_eq!(project.passes(&line).await, (true, false));
    fs::create_dir(project.dir.path().join("bin")).expect("made");
    std::os::unix::fs::symlink("/bin/false", project.dir.path().join("bin/uname")).expect("made");
    assert_eq!(project.passes(&line).await, (false, true));
}

#[tokio::test]
async fn all_processes_of_a_command_end_when_its_caller_gives_up() {
    let project = Project::new(&in_memory(), &[]);
    let pid = project.dir.path().join("pid");
    let wait = async |holds: &dyn Fn() -> bool| {
        while !holds() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let has_started = || fs::read_to_string(&pid).is_ok_and(|pid| pid.ends_with('\n'));
    tokio::select! {
        _ = project.sh("trap '' TERM; sleep 600 & echo $! > pid; wait") => panic!("it sleeps"),
        () = wait(&has_started) => {}
    }
    let process = Path::new("/proc").join(fs::read_to_string(&pid).expect("written").trim());
    let ended = tokio::time::timeout(Duration::from_mins(1), wait(&|| !process.exists())).await;
    ended.expect("the grandchild is killed");
}

#[tokio::test]
async fn the_process_gets_no_signal_handler() {
    let project = Project::new(&in_memory(), &[]);
    // The handler of the shell makes the observer trace it.
    let script = "trap : INT; grep TracerPid /proc/$$/status; grep SigCgt /proc/$0/status";
    let called = project.call(&["sh", "-c", script, &std::process::id().to_string()]).await;
    let (tracer, handled) = called.value.1.trim().split_once('\n').expect("two lines");
    assert!(!cfg!(target_arch = "x86_64") || tracer != "TracerPid:\t0");
    let handled = u64::from_str_radix(&handled["SigCgt:\t".len()..], 16).expect("a mask");
    for signal in [libc::SIGHUP, libc::SIGQUIT, libc::SIGUSR1, libc::SIGURG] {
        assert_eq!(handled & 1 << (signal - 1), 0, "signal {signal}");
    }
}

/// The `pytest` of a virtual environment that the tests keep.
fn pytest() -> Option<String> {
    let venv = crate::python::environment(&["pytest==8.4.2"])?;
    Some(venv.join("bin/pytest").display().to_string())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn cargo_and_pytest_run_side_by_side_and_miss_once_their_code_breaks() {
    let Some(pytest) = pytest() else { return crate::support::skip("pytest is not available") };
    let data = tempfile::tempdir().expect("a folder");
    let (owner, client) = (Node::open(data.path()).await, Node::open(data.path()).await);
    let (owner, client) = (owner.expect("a node"), client.expect("its client"));
    let mut sessions = tokio::task::JoinSet::new();
    for (number, host) in [&owner, &client].into_iter().enumerate() {
        let name = format!("p{number}");
        let manifest = format!("[package]\nname = '{name}'\nedition = '2024'\n[workspace]");
        let lib = "mod code; #[test] fn it() { assert_eq!(code::SUM, 5) }";
        let rust = Project::new(host, &[("Cargo.toml", &manifest), ("src/lib.rs", lib)]);
        let test = format!("import code_{number} as code\ndef test_it(): assert code.SUM == 5");
        let python = Project::new(host, &[("test_it.py", &test)]);
        let cargo = ["CARGO_TARGET_DIR=target", "cargo", "test", "--offline", "--lib", "-p", &name];
        for (project, line, file, code) in [
            (rust, words(&cargo), "src/code.rs".to_owned(), "pub const SUM: u8 = 2 + 3;"),
            (python, words(&[&pytest, "-q"]), format!("code_{number}.py"), "SUM = 2 + 3"),
        ] {
            sessions.spawn(async move {
                let line: Vec<_> = line.iter().map(String::as_str).collect();
                project.write(&file, code);
                assert_eq!(project.passes(&line).await, (true, true));
                assert_eq!(project.passes(&line).await, (true, false));
                project.write(&file, &code.replace('3', "30"));
                assert_eq!(project.passes(&line).await, (false, true));
                project.write(&file, code);
                assert_eq!(project.passes(&line).await, (true, false));
            });
        }
    }
    sessions.join_all().await;
    client.close().await;
    owner.close().await;
}

#[tokio::test]
async fn a_tool_with_a_command_is_a_hit_on_its_tape() {
    let (host, tapes) = (in_memory(), tempfile::tempdir().expect("a folder"));
    let project = Project::new(&host.tape(tapes.path().join("tape")), &[("a", "one")]);
    assert_eq!(project.sh("cat a").await, ran("one"));
    assert_eq!(project.sh("cat a").await, hit("one"));
    project.write("a", "two");
    assert_eq!(project.sh("cat a").await, ran("two"));
}

#[tokio::test]
async fn a_replayed_command_expires_before_the_tool_that_has_replayed_it() {
    let node = Node::builder().start().unwrap();
    let mut project = Project::new(&node.clone().into(), &[]);
    let (script, minute) = ("date +%N", Duration::from_mins(1));
    project.tool = project.tool.max_age(10 * minute);
    let (first, _) = project.sh(script).await;
    node.advance_clock(8 * minute);
    project.tool.forget(&words(&["sh", "-c", script])).await.unwrap();
    assert_eq!(project.sh(script).await, (first.clone(), true));
    assert_eq!(project.sh(script).await, (first.clone(), false));
    node.advance_clock(4 * minute);
    assert_ne!(project.sh(script).await.0, first);
}

#[tokio::test]
async fn a_pattern_may_begin_with_the_current_directory_but_not_with_the_root() {
    let (host, dir) = (in_memory(), tempfile::tempdir().unwrap());
    fs::write(dir.path().join("a.py"), "").unwrap();
    let list = async |call: Call, pattern: String| Ok::<_, ToolError>(call.glob(&pattern).await?);
    let list = host.tool("list", 1, list).in_dir(dir.path());
    assert_eq!(list.call(&"./*.py".to_owned()).await.unwrap().value, ["a.py"]);
    assert!(list.call(&"/*".to_owned()).await.is_err());
}
