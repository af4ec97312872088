//! Parts: compilers, tests and nested runs that are cached on their own.

use super::*;

const EVALMESH: &str = env!("CARGO_BIN_EXE_evalmesh");

/// What a command printed, and what became of its parts.
struct Run {
    out: String,
    told: String,
    /// How many ran, and how many were cached.
    parts: (u32, u32),
}

impl Project {
    fn with_parts_in(&self, folder: &str, line: &[&str], then: Then, status: i32) -> Run {
        let mut command = self.run_in(&self.folder.path(folder), line);
        let output = command.env("EVALMESH", EVALMESH).output().expect("it runs");
        let (out, told) = (check(&output, &line.join(" "), then, status), text(&output.stderr));
        let mut counts = told.split("evalmesh: parts: ").skip(1).flat_map(str::split_whitespace);
        let mut count = |skipped| counts.nth(skipped).map_or(0, |it| it.parse().expect("a number"));
        Run { parts: (count(0), count(1)), out, told }
    }

    /// Runs a script in which `part` is a nested run of another one. Its line is a new one each
    /// time, so that the whole never hits.
    fn nesting(&self, options: &[&str], script: &str, then: Then, status: i32) -> Run {
        let time = std::time::UNIX_EPOCH.elapsed().expect("a time");
        let script = format!("part() {{ \"$EVALMESH\" run sh -c \"$1\"; }}; {script} # {time:?}");
        self.with_parts_in("work", &[options, &["sh", "-c", &script]].concat(), then, status)
    }

    fn read(&self, name: &str) -> Vec<u8> {
        fs::read(self.folder.path(name)).expect("a file")
    }
}

#[cfg(target_arch = "x86_64")]
#[test]
fn after_an_edit_only_that_file_is_compiled_again() {
    let project = Project::new();
    let rules = "CFLAGS = -MMD -Wall -I$(CURDIR)/include\ntest: app\n\t./app\n\
                 app: main.o a.o b.o\n\tcc -o $@ $^\n-include *.d\n";
    project.write("Makefile", rules);
    project.write("include/n.h", "#define N 1\n");
    project.write("a.c", "#include <n.h>\nint a(void) { int unused; return N; }\n");
    project.write("b.c", "int b(void) { return 2; }\n");
    let main = "int a(), b(), printf(const char *, ...); int main() { printf(\"%d\", a() + b()); }";
    project.write("main.c", main);
    project.by_hand("cp -r . ../copy");
    let make = |folder, then| project.with_parts_in(folder, &["make", "-sj2", "test"], then, 0);
    assert_eq!(make("work", Runs).parts, (4, 0));

    project.by_hand("cd ../copy; sed -i s/2/3/ b.c");
    let edited = make("copy", Runs);
    assert_eq!((&*edited.out, edited.parts), ("4", (2, 2)));
    assert!(edited.told.contains("unused"), "warnings are replayed: {}", edited.told);
    let restored = ["copy/a.d", "copy/a.o", "copy/app"].map(|name| project.read(name));
    project.by_hand("cd ../copy; make -q app; rm *.o *.d app; make -s app");
    assert_eq!(restored, ["copy/a.d", "copy/a.o", "copy/app"].map(|name| project.read(name)));

    // Only a part that hit has named the header to the whole.
    project.by_hand("cd ../copy; rm *.o *.d app; echo '#define N 5' > include/n.h");
    let edited = make("copy", Runs);
    assert_eq!((&*edited.out, edited.parts), ("8", (2, 2)));
    // What was restored has a known origin, which shows that make is misled.
    project.by_hand("cd ../copy; sed -i s/3/4/ b.c; touch -d 2000-01-01 b.c");
    assert!(make("copy", RunsInDoubt).told.contains("was built before b.c changed"));
}

#[cfg(target_arch = "x86_64")]
#[test]
fn an_object_is_shared_only_if_it_is_the_same_in_another_checkout() {
    let project = Project::new();
    project.write("plain.c", "int f(void) { return 1; }\n");
    project.write("size.c", "int f(void) { return sizeof(NAME); }\n");
    project.write("file.c", "int f(void) { return sizeof(__FILE__); }\n");
    project.write("time.c", "const char *time = __TIME__;\n");
    project.by_hand("cp -r . ../other-copy");
    for (args, is_shared) in [
        ("$PWD/plain.c", true),
        ("-g -gz plain.c", false),
        ("-g -ffile-prefix-map=$PWD=. $PWD/file.c", true),
        ("-DNAME=\\\"$PWD\\\" size.c", false),
        ("file.c", true),
        ("$PWD/file.c", false),
        ("time.c", false),
    ] {
        let parts = ["work", "other-copy"].map(|folder| {
            let script = format!("cc -c {args} -o x.o; true # {folder}");
            let then = if args == "time.c" { IsNotKept } else { Runs };
            project.with_parts_in(folder, &["sh", "-c", &script], then, 0).parts
        });
        assert_eq!(parts, [(1, 0), if is_shared { (0, 1) } else { (1, 0) }], "{args}");
        let restored = project.read("other-copy/x.o");
        project.by_hand(&format!("cd ../other-copy; cc -c {args} -o x.o"));
        assert!(!is_shared || restored == project.read("other-copy/x.o"), "{args}");
    }
}

#[cfg(target_arch = "x86_64")]
#[test]
fn cargo_runs_only_the_compilers_scripts_and_tests_that_an_edit_touched() {
    let project = Project::new();
    let package = |name| format!("[package]\nname = '{name}'\nedition = '2021'\n");
    let rest =
        "[lib]\ntest = false\ndoctest = false\n[profile.dev]\ndebug = false\nincremental = false";
    project.write("Cargo.toml", &(package("app") + rest));
    let pause = "std::thread::sleep(std::time::Duration::from_millis(50))";
    let script = "println!(\"cargo::rerun-if-changed=build.rs\\ncargo::rustc-env=N=1\")";
    project.write("build.rs", &format!("fn main() {{ {pause}; {script} }}"));
    project.write("src/lib.rs", "pub const N: &str = env!(\"N\");");
    for (name, value) in [
        ("data", "std::fs::read_to_string(\"n\").unwrap()"),
        ("user", "std::env::var(\"EDITOR\").unwrap_or_default()"),
    ] {
        let test = format!("#[test] fn t() {{ {pause}; assert_eq!({value}, app::N) }}");
        project.write(&format!("tests/{name}.rs"), &test);
    }
    project.write("n", "1");
    project.by_hand("cp -r . ../copy; echo '// edit' >> ../copy/tests/data.rs");
    let test = |folder, user, then, status| {
        let line = ["env", user, "cargo", "test", "--quiet", "--no-fail-fast"];
        project.with_parts_in(folder, &line, then, status).parts
    };
    assert_eq!(test("work", "EDITOR=1", Runs, 0), (7, 0));
    // The project's own code may know its checkout.
    assert_eq!(test("copy", "EDITOR=1", Runs, 0), (7, 0));
    // After a comment, a test is compiled to the same bytes.
    project.by_hand("cd ../copy; rm -r target; echo '// edit' >> tests/data.rs");
    assert_eq!(test("copy", "EDITOR=1", Runs, 0), (1, 6));
    project.by_hand("cd ../copy; cargo test --no-run 2>&1 | (! grep Compiling)");
    assert_eq!(test("copy", "EDITOR=2", IsNotKept, 101), (2, 0));
    for (editor, then, status) in [("EDITOR=1", Runs, 0), ("EDITOR=2", IsNotKept, 101)] {
        let line = ["env", editor, "cargo", "test", "--target-dir=../outside", "--test=user"];
        project.with_parts_in("work", &line, then, status);
    }
    project.by_hand("printf 2 > ../copy/n");
    for then in [IsNotKept, Runs] {
        assert_eq!(test("copy", "EDITOR=1", then, 101), (1, 1), "a failed test runs again");
    }
}

#[test]
fn a_nested_run_hands_its_inputs_and_files_up() {
    let project = Project::new();
    project.write("a", "1");
    project.write("b", "2");
    let script =
        "for f in a b; do \"$EVALMESH\" run sh -c \"mkdir -p $f.d; cp $f $f.d; cat $f\"; done";
    let step = |then, expected: &str, parts| {
        project.by_hand("rm -rf a.d b.d");
        let run = project.with_parts_in("work", &["sh", "-c", script], then, 0);
        assert_eq!((&*run.out, run.parts), (expected, parts));
        assert_eq!(
            text(&["work/a.d/a", "work/b.d/b"].map(|it| project.read(it)).concat()),
            expected
        );
    };
    step(Runs, "12", (2, 0));
    project.write("b", "3");
    step(Runs, "13", (1, 1));
    step(Remembered, "13", (0, 0));
    project.write("a", "4");
    step(Runs, "43", (1, 1));
    let mut forget = project.run_in(&project.path(""), &["--forget", "sh", "-c", script]);
    project.by_hand("rm -rf a.d b.d");
    assert!(forget.env("EVALMESH", EVALMESH).output().expect("it runs").status.success());
    step(Runs, "43", (2, 0));
}

#[test]
fn options_of_the_whole_reach_its_parts() {
    let project = Project::new();
    for (options, parts) in [
        (&[][..], (1, 0)),
        (&[], (0, 1)),
        (&["--fresh"], (1, 0)),
        (&["--verify", "100"], (1, 0)),
        (&["--local"], (1, 0)),
        (&["--local"], (0, 1)),
        (&["--max-age", "0s"], (1, 0)),
        (&["--no-parts"], (0, 0)),
    ] {
        let run = project.nesting(options, "part 'echo 1'", Runs, 0);
        assert_eq!((&*run.out, run.parts), ("1\n", parts), "{options:?}");
    }
}

#[test]
fn a_part_that_depends_on_the_processes_around_it_runs_each_time() {
    let project = Project::new();
    let wait = |name| format!("until [ -e {name} ]; do sleep 0.01; done");
    let (for_a, for_b) = (wait("a"), wait("b"));
    let endless = "\"$EVALMESH\" run sh -c ': > a; exec sleep 999'";
    for (script, expected) in [
        ("echo 1 | part cat".to_owned(), "1\n"),
        ("echo 1 > in; part cat < in".to_owned(), "1\n"),
        ("part 'echo 1 >&5' 5>&1".to_owned(), "1\n"),
        ("part 'echo 1; exit 3'; echo $?".to_owned(), "1\n3\n"),
        ("part 'kill -9 $$'; echo $?".to_owned(), "137\n"),
        ("sleep 99 & echo $! > pid; part 'kill $(cat pid)'; wait; echo 1".to_owned(), "1\n"),
        (format!("{{ part '({for_a}; echo 2) & echo 1'; : > a; }} | cat"), "1\n2\n"),
        // One output of two parts.
        (
            format!(
                "part 'echo 1 > o; : > a; {for_b}' & part '{for_a}; echo 2 > o; : > b'; wait; cat o"
            ),
            "2\n",
        ),
        // Killing the stand-in ends the part, which closes the pipe.
        (format!("{{ {endless} & {for_a}; kill -9 $!; }} | cat; echo 1"), "1\n"),
    ] {
        for _ in 0..2 {
            project.by_hand("rm -f a b o in");
            let run = project.nesting(&[], &script, Runs, 0);
            assert_eq!((&*run.out, run.parts.1), (expected, 0), "{script}: {}", run.told);
        }
    }
}

#[test]
fn a_part_whose_output_another_process_overwrites_is_not_kept() {
    let project = Project::new();
    project.write("evalmesh.toml", "ignore = ['a', 'b']");
    let part = "part 'echo 1 > o; : > a; until [ -e b ]; do sleep 0.01; done'";
    let disturbed =
        format!("{part} & until [ -e a ]; do sleep 0.01; done; echo 2 > o; : > b; wait");
    assert!(project.nesting(&[], &disturbed, Runs, 0).told.contains("o changed while it ran"));
    assert_eq!(project.nesting(&[], &format!("rm o; {part}; cat o"), Runs, 0).out, "1\n");
}

#[test]
fn parts_run_when_the_node_has_died() {
    let project = Project::new();
    project.nesting(&[], "part 'echo 1'; part 'echo 2'", Runs, 0);
    let node = text(&project.read("data/lock"));
    let script = format!("part 'echo 1'; kill -9 {}; part 'echo 2'; part 'exit 3'", node.trim());
    assert_eq!(project.nesting(&[], &script, IsNotKept, 3).out, "1\n2\n");
}

#[test]
fn other_jobs_go_on_during_a_lookup_and_may_outdate_its_answer() {
    let project = Project::new();
    project.write("a", "old");
    let job = "\"$EVALMESH\" run cat a &";
    project.nesting(&[], &format!("{job} wait"), Runs, 0);
    let node = text(&project.read("data/lock"));
    // The lookup ends, and `a` is written, before the part can ask for the result.
    let script = |content| {
        format!(
            "node={node}\n kill -STOP $node; {job} sleep 1; kill -STOP $!; kill -CONT $node; sleep 1
            printf {content} > a; kill -CONT $!; wait"
        )
    };
    for (content, parts) in [("old", (0, 1)), ("new", (1, 0))] {
        let run = project.nesting(&[], &script(content), IsNotKept, 0);
        assert_eq!((&*run.out, run.parts), (content, parts), "{}", run.told);
    }
}

#[cfg(target_arch = "x86_64")]
#[test]
fn a_compiler_depends_on_unlisted_variables_only_if_it_starts_another_program() {
    let project = Project::new();
    project.write("a.c", "int a;\n");
    project.write("../bin/as", "#!/bin/sh\nexec /usr/bin/as --defsym n=$TICKET \"$@\"\n");
    project.by_hand("chmod +x ../bin/as");
    let with_script = format!("PATH={}:$PATH TICKET", project.folder.path("bin"));
    for (name, second) in [("TICKET", (0, 1)), ("CPATH", (1, 0)), (&with_script, (1, 0))] {
        let compile =
            |value| project.nesting(&[], &format!("{name}={value} cc -c a.c; :"), Runs, 0);
        assert_eq!([1, 2, 1].map(|it| compile(it).parts), [(1, 0), second, (0, 1)], "{name}");
    }
}

#[cfg(target_arch = "x86_64")]
#[test]
fn a_compiler_depends_on_the_terminal_only_if_it_prints_a_message() {
    let project = Project::new();
    project.write("Cargo.toml", "[package]\nname = 'p'\nedition = '2021'\n[workspace]\n");
    let script = "cc -c a.c; cargo build --release; :";
    for (c, rust, cached) in [("int a;", "pub fn f() {}", 2), ("#warning a", "fn f() {}", 0)] {
        project.write("a.c", c);
        project.write("src/lib.rs", rust);
        assert_eq!(project.nesting(&[], script, Runs, 0).parts, (2, 0));
        for columns in [80, 120] {
            project.by_hand("rm -r a.o target");
            let script = format!("EVALMESH={EVALMESH}; export EVALMESH; {script} {columns}");
            let out = project.terminal_output(columns, "xterm", &["-v", "sh", "-c", &script]);
            assert!(out.contains(&format!(" ran, {cached} cached")), "{c}: {out}");
        }
    }
}
