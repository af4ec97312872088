"""Cargo's directory also has files that the command would not build. An answer that needs one must
not hit without it, and one that needs none must still be shared.
"""

from .support import RUST_DELAY, Case, crate, needs, sh
from .warm import MODE_CRATE, TEST, crate_with_script, mode_setting

LIBRARY = "mkdir -p target/c && cc -c c.c -o target/c/c.o && ar rcsD target/c/libc1.a target/c/c.o"


class Target(Case):
    def assert_is_shared(self, command, **variables):
        said = self.passes(command, **variables).stderr
        self.assertRegex(said, r"(?m)evalmesh: ran, .*, cached$")

    @needs("cargo", "cc", "ar")
    def test_a_library_changes_but_is_not_linked_again(self):
        self.checkout(crate_with_script("""println!("cargo:rustc-link-search=native=target/c");
println!("cargo:rustc-link-lib=static=c1");""") | {
            "c.c": "int value(void) { return 1; }\n",
            "src/lib.rs": """extern "C" { pub fn value() -> i32; }
#[test] fn probe() { assert_eq!(unsafe { value() }, 1) }\n""",
        })
        self.prepare(LIBRARY)
        self.passes(TEST)
        self.prepare(f"sed -i s/1/2/ c.c && {LIBRARY}")
        self.passes(TEST)
        self.prepare("rm -r target/debug")
        self.assert_fails_as_bare(TEST)

    @needs("cargo")
    def test_a_test_includes_a_program_beside_its_own(self):
        self.checkout(crate({
            "src/main.rs": "fn main() {}\n",
            "src/lib.rs": '#[test] fn probe() { include_bytes!("../target/debug/app"); }\n',
        }))
        self.passes("cargo build -q")
        self.passes(f"{TEST} --lib")
        self.prepare("cargo clean")
        self.assert_fails_as_bare(f"{TEST} --lib")

    @needs("cargo")
    def test_a_test_writes_into_a_directory_that_it_does_not_make(self):
        test = '#[test] fn probe() { std::fs::write("target/out/x", "").unwrap() }\n'
        self.checkout(crate({"src/lib.rs": test}))
        self.prepare("mkdir -p target/out")
        self.passes(TEST)
        self.prepare("rm -r target")
        self.assert_fails_as_bare(TEST)

    @needs("cargo")
    def test_a_test_that_starts_cargo_leaves_a_file_for_another(self):
        self.checkout(crate({
            "src/lib.rs": "",
            "tests/first.rs": f"""#[test] fn probe() {{ {RUST_DELAY}
std::process::Command::new("cargo").arg("metadata").output().unwrap();
std::fs::write("target/tmp/left", "").unwrap() }}\n""",
            "tests/second.rs": """#[test] fn probe() { include_str!("../title");
std::fs::read("target/tmp/left").unwrap(); }\n""",
        }))
        self.passes(TEST)
        self.prepare("rm -r target")
        self.retitle()
        self.passes(TEST)

    @needs("cargo")
    def test_a_report_is_that_of_the_latest_run(self):
        test = '#[test] fn probe() { std::fs::copy("value", "target/report").unwrap(); }\n'
        self.checkout(crate({"src/lib.rs": test}))
        for value in ["one", "two", "one"]:
            self.write({"value": value})
            self.passes(TEST)
        self.assertEqual(self.read("target/report"), "one")

    @needs("cargo")
    def test_settings_behind_a_symlink_change(self):
        self.checkout(MODE_CRATE | {"mode.toml": mode_setting("good")})
        self.prepare("mkdir .cargo && ln -s ../mode.toml .cargo/config.toml")
        self.passes(TEST)
        self.write({"mode.toml": mode_setting("bad")})
        self.passes(TEST)
        self.prepare("cargo clean")
        self.assert_fails_as_bare(TEST)

    @needs("cargo")
    def test_a_variable_does_not_outdate_what_only_rustc_has_made(self):
        self.checkout(crate({"src/lib.rs": "#[test] fn probe() {}\n"}))
        self.passes(TEST)
        self.assert_is_shared(TEST, SOMETHING="1")

    @needs("cargo")
    def test_only_a_linker_that_is_found_in_the_project_is_its_code(self):
        self.checkout(crate({"src/lib.rs": "#[test] fn probe() {}\n", "bin/other": sh()}))
        self.env["PATH"] = f"{self.here}/bin:{self.env['PATH']}"
        self.passes(TEST)
        self.assert_is_shared(TEST, SOMETHING="1")

        self.write({"bin/cc": sh('exec /usr/bin/cc "$@"')})
        self.prepare("cargo clean")
        self.passes(TEST)
        self.assertIn("SOMETHING changed", self.passes(TEST, SOMETHING="2").stderr)

    @needs("cargo", "cargo-nextest")
    def test_a_subcommand_does_not_outdate_a_build_script(self):
        self.checkout(crate_with_script(""))
        self.passes(TEST)
        self.assert_is_shared("cargo nextest run")

    @needs("cargo")
    def test_withholding_a_variable_does_not_outdate_a_build_script(self):
        self.checkout(crate_with_script(""))
        self.passes(TEST, SOMETHING="1")
        self.write({"evalmesh.toml": 'without_variables = ["SOMETHING"]\n'})
        self.assert_is_shared(TEST, SOMETHING="1")

    @needs("cargo")
    def test_a_build_script_finds_what_it_has_left(self):
        self.checkout(crate_with_script("""println!("cargo:rerun-if-changed=job");
assert!(std::process::Command::new("sh").arg("job").status().unwrap().success());"""))
        renewing = "mkdir -p dir; echo > dir/file; echo > stamp"
        for job in [renewing, "test -e stamp; echo > stamp", "echo > dir/file", "echo *",
                    "echo >> stamp", "echo > stamp", f"unlink stamp; {renewing}"]:
            with self.subTest(job):
                self.write({"job": f"cd $OUT_DIR; {job}\n"})
                if renewing in job:
                    self.assert_is_shared("cargo check")
                else:
                    self.assertIn("an earlier run has left", self.passes("cargo check").stderr)
                    self.assertIn("is unknown", self.passes("cargo check -q").stderr)

    @needs("cargo", "cargo-nextest")
    def test_nextest_builds_the_programs_that_it_lists(self):
        self.checkout(crate({"src/lib.rs": ""}))
        for _ in range(2):
            self.passes("cargo nextest list")
            self.prepare("rm -r target")

    @needs("cargo")
    def test_an_edit_counts_wherever_the_build_is(self):
        for name, setup, option in [
            ("validated", "true", "--target-dir target/nextest"),
            ("root", "true", "--target-dir ."),
            ("linked", "mkdir ../real target; ln -s ../../real target/debug", ""),
            ("scratch", """echo 'scratch = ["target"]' > evalmesh.toml""", ""),
            ("ignored", """echo 'ignore = ["target"]' > evalmesh.toml""", ""),
        ]:
            with self.subTest(name):
                self.checkout(crate({"src/lib.rs": ""}), name)
                self.prepare(f"{setup}; cargo check {option}")
                self.assertIn("are not tracked", self.passes(f"cargo check {option}").stderr)
                self.write({"src/lib.rs": "broken"})
                self.assert_fails_as_bare(f"cargo check {option}")

    @needs("cargo", "make")
    def test_make_has_a_rule_for_a_report(self):
        rules = "check: lint target/report\nlint:\n\tcargo check\ntarget/report:\n\techo > $@\n"
        self.checkout(crate({"src/lib.rs": "", "Makefile": rules}))
        for _ in range(2):
            self.passes("make check")
            self.prepare("test -f target/report && rm -r target")

    @needs("cargo", "make")
    def test_a_file_appears_that_a_check_has_looked_for(self):
        for subcommand, look in [("check", "test -z $(wildcard target/debug/extra)"),
                                 ("tree", "test ! -e target/debug/extra")]:
            with self.subTest(subcommand):
                rules = f"check: lint\n\t{look}\nlint:\n\tcargo {subcommand}\n"
                self.checkout(crate({"src/lib.rs": "", "Makefile": rules}), subcommand)
                self.passes("make check")
                self.write({"target/debug/extra": ""})
                self.assert_fails_as_bare("make check")

    @needs("cargo")
    def test_the_documentation_is_behind_a_symlink(self):
        self.checkout(crate({"src/lib.rs": ""}))
        self.prepare("mkdir target public; ln -s ../public target/doc")
        self.passes("cargo doc -q")
        self.passes("cargo doc")
        self.write({"src/lib.rs": "broken"})
        self.assert_fails_as_bare("cargo doc")

    @needs("cargo")
    def test_an_ambient_variable_counts_after_a_bare_build(self):
        test = '#[test] fn probe() { std::env::var("TERM_PROGRAM").unwrap(); }\n'
        self.checkout(crate({"src/lib.rs": test}))
        self.prepare(f"{TEST} --no-run")
        self.passes(TEST, TERM_PROGRAM="a")
        self.assert_fails_as_bare(TEST)

    @needs("cargo")
    def test_cargo_knows_that_a_dependency_reads_an_ambient_variable(self):
        script = """fn main() { println!("cargo:rerun-if-env-changed=BUILD_ID");
std::env::var("BUILD_ID").unwrap(); }"""
        for name, file, code in [("macro", "src/lib.rs", 'pub const A: &str = env!("BUILD_ID");'),
                                 ("script", "build.rs", script)]:
            with self.subTest(name):
                self.checkout(crate({
                    "src/lib.rs": "", "../q/Cargo.toml": '[workspace]\n[package]\nname = "q"\n',
                    "../q/src/lib.rs": "", f"../q/{file}": code,
                }, '[dependencies.q]\npath = "../q"\n'), name)
                cold_and_warm = ["cargo check", "cargo check -q"]
                for command in cold_and_warm:
                    self.passes(command, BUILD_ID="1")
                for command in cold_and_warm:
                    self.assert_fails_as_bare(command)

    @needs("cargo")
    def test_a_build_script_has_seen_another_number_of_jobs(self):
        self.checkout(crate_with_script('assert_eq!(std::env::var("NUM_JOBS").unwrap(), "2");'))
        self.write({".cargo/config.toml": 'build.jobs = 1\nalias.two = "check -j2"\n'})
        for build in ["cargo check -qj2", "cargo two"]:
            self.env["LC_EXACT_CASE"] += build
            self.passes(build)
            self.passes("cargo check")
            self.prepare("cargo clean")
            self.assert_fails_as_bare("cargo check")

    @needs("cargo")
    def test_a_script_cleans_before_it_builds(self):
        self.checkout(crate({"src/lib.rs": ""}))
        self.prepare("cargo check")
        self.passes("sh -c 'cargo clean; cargo check'")
        self.assert_is_shared("cargo check")
        self.passes("cargo clean")
        self.assertIn("Removed 0 files", self.passes("cargo clean").stderr)

    @needs("cargo")
    def test_a_source_includes_an_example_of_another_build(self):
        test = 'assert!(include_bytes!("../target/debug/examples/a").windows(4).any(|w| w == W))'
        self.checkout(crate({
            "examples/a.rs": 'fn main() { println!("qzx1") }\n',
            "src/lib.rs": f'#[test] fn t() {{ const W: &[u8] = b"qzx1"; {test} }}\n',
        }))
        self.passes("cargo build -q --example a")
        self.passes("cargo test -q --lib")
        self.write({"examples/a.rs": 'fn main() { println!("qzx2") }\n'})
        self.passes("cargo build -q --example a")
        self.assert_fails_as_bare("cargo test -q --lib")

    @needs("cargo")
    def test_a_build_script_watches_the_program_that_a_test_starts(self):
        status = 'std::process::Command::new("target/debug/helper").status().unwrap()'
        self.checkout(crate({
            "build.rs": 'fn main() { println!("cargo:rerun-if-changed=target/debug/helper") }\n',
            "src/lib.rs": f"#[test] fn t() {{ assert!({status}.success()) }}\n",
            "helper/Cargo.toml": '[package]\nname = "helper"\n[workspace]\n',
            "helper/src/main.rs": "fn main() {}\n",
        }))
        build = "cargo build -q --manifest-path helper/Cargo.toml --target-dir target"
        self.passes(build)
        self.passes("cargo test -q")
        self.write({"src/lib.rs": self.read("src/lib.rs") + "// edited\n"})
        self.passes("cargo test -q")
        self.write({"helper/src/main.rs": "fn main() { panic!() }\n"})
        self.passes(build)
        self.assert_fails_as_bare("cargo test -q")
