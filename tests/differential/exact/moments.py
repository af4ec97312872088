"""Something differs only for a moment, or only in the process of evalmesh itself."""

from .processes import PRINTS_TRACER
from .support import Case, crate, needs, sh

# It starts no process between its two looks, and fails if they are equal.
LOOKS_TWICE = """#include <stdio.h>\n#include <sys/stat.h>\n#include <unistd.h>
static int mode(char *path) { struct stat it = {0}; stat(path, &it); return it.st_mode; }
static void wait_at(char *gate) {
    dprintf(1, "paused %s\\n", gate + sizeof "gates");
    while (access(gate, F_OK)) usleep(20000);
}
int main(int count, char **args) {
    int first = mode(args[1]);
    wait_at("gates/before");
    int second = mode(args[1]);
    wait_at("gates/after");
    return first == second;
}
"""
STARTS_APP = """use std::process::Command;
#[test] fn has_feature() {
    Command::new("./pause").arg("before").status().unwrap();
    let status = Command::new(env!("CARGO_BIN_EXE_app")).status().unwrap();
    Command::new("./pause").arg("after").status().unwrap();
    assert!(status.success());
}"""


class Moments(Case):
    def check_undone(self, command, change, undo):
        self.passes(command, meanwhile={"before": lambda: self.prepare(change),
                                        "after": lambda: self.prepare(undo)})
        self.assert_fails_as_bare(command)

    @needs("cc")
    def test_one_process_looks_twice(self):
        for number, (path, change, undo) in enumerate([
            ("real", "mv real away", "mv away real"),
            ("link/file", "mv real away", "mv away real"),
            ("real/", "chmod 700 real", "chmod 755 real"),
        ]):
            with self.subTest(path):
                self.checkout({"look.c": LOOKS_TWICE, "real/file": ""}, str(number))
                self.prepare("cc look.c -o look && chmod 755 real && ln -s real link")
                self.check_undone(f"./look {path}", change, undo)

    @needs("cargo")
    def test_another_build_swaps_a_program_and_swaps_it_back(self):
        main = 'fn main() { assert!(cfg!(feature = "x")) }'
        files = {"src/main.rs": main, "tests/it.rs": STARTS_APP}
        self.checkout(crate(files, "[features]\nx = []\n"))
        for command in ["build --features x", "test --no-run", "build"]:
            self.passes(f"cargo {command}")
        self.check_undone("cargo test -q", "cargo build --features x", "cargo build")

    @needs("cargo")
    def test_a_built_source_is_saved_while_its_tests_run(self):
        test = '#[test] fn a() { std::process::Command::new("./pause").arg("a").status(); }'
        for name, build in [("observed", self.passes), ("bare", self.prepare)]:
            with self.subTest(name):
                self.checkout(crate({"src/lib.rs": test}), name)
                # rustdoc reads the source after it was saved.
                self.prepare("sed -i /doctest/d Cargo.toml")
                build("cargo test --no-run")
                done = self.passes("cargo test -q", meanwhile={
                    "a": lambda: self.write({"src/lib.rs": "#[test] fn a() { panic!() }"}),
                })
                self.assertRegex(done.stderr, "not cached.*lib.rs")
                self.assert_fails_as_bare("cargo test -q")

    @needs("cargo", "make", "cc")
    def test_the_command_changes_what_its_tool_has_examined(self):
        for number, (build, check, change) in enumerate([
            ("cargo check", "cargo check", "cp title src/lib.rs"),
            ("make a", "make a", "cp title a.c"),
            ("make list", "make list && ! grep bad list", "echo > src/bad"),
        ]):
            with self.subTest(change):
                makefile = f"test:\n\t{check}\n\t{change}\nlist: src\n\tls src > list\n"
                files = {"src/lib.rs": "", "a.c": "int main() {}", "Makefile": makefile}
                self.checkout(crate(files), str(number))
                self.passes(build)
                self.passes("make test")
                self.assert_fails_as_bare("make test")

    @needs("cargo")
    def test_cargo_goes_by_the_time_of_a_path_that_is_no_input(self):
        for number, path in enumerate([".git/HEAD", "assets"]):
            with self.subTest(path):
                script = f"""fn main() {{ println!("cargo:rerun-if-changed={path}");
                    assert!(std::fs::metadata("gates/bad").is_err()) }}"""
                files = {"build.rs": script, "src/lib.rs": "", "assets/a": ""}
                self.checkout(crate(files), str(number))
                self.prepare("cargo check")
                self.passes("cargo check")
                self.assertTrue(self.passes("cargo check").is_replayed)
                self.prepare(f"touch gates/bad {path}")
                self.assert_fails_as_bare("cargo check")

    @needs("cargo", "make")
    def test_a_stamp_stands_for_a_build_of_cargo(self):
        for number, stamp in enumerate(["echo > $@", "mkdir $@"]):
            makefile = f"test: stamp\n\ttarget/debug/app\nstamp:\n\tcargo build -q\n\t{stamp}\n"
            for name in [f"first{number}", f"second{number}"]:
                self.checkout(crate({"src/main.rs": "fn main() {}", "Makefile": makefile}), name)
                self.assert_passes_as_bare("make test")

    @needs("cargo")
    def test_a_failure_ends_with_the_damaged_build(self):
        self.checkout(crate({"src/lib.rs": ""}))
        self.passes("cargo test")
        self.prepare("truncate -s 0 target/debug/incremental/*/*/*.o && touch src/lib.rs")
        for _ in range(3):
            self.assertEqual(self.observed("cargo test -q").status, 101)
        self.prepare("cargo clean")
        self.passes("cargo test -q")

    def test_the_old_name_of_an_open_file_is_overwritten(self):
        self.checkout({"job": sh("exec 3> a; mv a b; exec 3>&-; echo ours > a",
                                 "./pause written", "grep theirs a")})
        self.passes("./job", meanwhile={"written": lambda: self.write({"a": "theirs"})})
        self.prepare("rm a b")
        self.assert_fails_as_bare("./job")

    def test_a_signal_of_a_fault_is_sent_to_the_group(self):
        self.checkout({"job": sh('trap "echo handled" "$1"; kill -s "$1" 0; exit 3')})
        for name in ["ABRT", "XCPU", "XFSZ", "SEGV", "TRAP"]:
            with self.subTest(name):
                self.assertEqual(self.observed(f"./job {name}").status, 3)

    @needs("make", "cc")
    def test_the_allocator_of_a_stand_in_prints_nothing(self):
        recipe = "$(SETTING) cc -c a.c 2> warnings; test ! -s warnings"
        self.checkout({"a.c": "", "Makefile": f"all:\n\t{recipe}\n"})
        for setting in ["MIMALLOC_SHOW_STATS=1", "mimalloc_verbose=1", "MIMALLOC_VERBOSE="]:
            self.passes(f"make SETTING={setting}")

    @needs("cc")
    def test_the_tracer_does_not_show_in_the_status_of_a_thread(self):
        self.checkout({"a.c": PRINTS_TRACER.replace("/self/", "/thread-self/")})
        self.prepare("cc a.c")
        self.assertEqual(self.passes("./a.out").stdout.split(), ["TracerPid:", "0"])

    @needs("root", "unshare", "prlimit")
    def test_a_command_runs_where_evalmesh_can_have_no_thread(self):
        self.checkout({})
        for under in ["env RUST_MIN_STACK=65536", "prlimit --stack=2000000", "unshare --pid"]:
            with self.subTest(under):
                done = self.passes("cat title", under=under)
                self.assertEqual(done.stdout, "first\n")
                self.assertIn("not cached", done.stderr)

    @needs("make")
    def test_init_passes_the_variables_of_the_loader_and_of_built_in_rules(self):
        self.checkout({"Makefile": "all:\n\t@env\n"})
        self.prepare('rm evalmesh.toml && "$EVALMESH" init')
        done = self.passes("make", LD_PRELOAD="libm.so.6", OUTPUT_OPTION="-o a")
        self.assertIn("LD_PRELOAD=", done.stdout)
        self.assertIn("OUTPUT_OPTION=", done.stdout)
