"""A command changes what its own builds depend on, before or after them."""

from .support import Case, crate, needs, sh
from .warm import crate_with_script


class OwnWork(Case):
    @needs("cargo")
    def test_clean_builds_have_one_list_of_inputs(self):
        self.checkout(crate({"src/lib.rs": ""}))
        counts = []
        for _ in range(2):
            self.prepare("rm -rf target")
            self.passes("--fresh --no-parts cargo check -q")
            counts.append(self.prepare('"$EVALMESH" ledger export | grep -c \'"input-list"\''))
        self.assertEqual(counts[1], counts[0])

    @needs("cargo")
    def test_a_warm_build_is_cleaned_afterwards(self):
        for name, settings in [("plain", ""), ("scratch", 'scratch = ["target"]\n')]:
            with self.subTest(name):
                self.checkout(crate({
                    "src/main.rs": "fn main() {}\n",
                    "evalmesh.toml": 'checks = ["./job"]\n' + settings,
                    "job": sh("cargo check -q && cargo clean -q"),
                }), name)
                self.passes("cargo check -q")
                self.passes("./job")
                self.write({"src/main.rs": "broken"})
                self.assert_fails_as_bare("./job")

    @needs("cargo")
    def test_a_build_script_rests_on_the_work_of_another_command(self):
        for name, job, condition in [
            ("link", "ln -s src x; $BUILD", 'read("x/lib.rs").is_ok()'),
            ("directory", "mkdir x; $BUILD", 'metadata("x").is_ok()'),
            ("listed", "touch src/x; $BUILD", 'read_dir("src").unwrap().count() == 2'),
            ("removed", "rm pause; $BUILD", 'metadata("pause").is_err()'),
            ("cache", "mkdir target; touch target/x; $BUILD; rm target/x",
             'read("target/x").is_ok()'),
            ("scratch", "mkdir x; $BUILD", 'write("x/a", "").and(remove_file("x/a")).is_ok()'),
        ]:
            with self.subTest(name):
                files = crate_with_script(f"use std::fs::*; assert!({condition});")
                files["job"] = sh("set -e", "BUILD='cargo check -q'", job)
                self.checkout(files, f"{name}-first")
                self.passes("./job")
                self.passes("cargo check -q")
                self.checkout(files, f"{name}-second")
                self.assert_fails_as_bare("cargo check -q")

    @needs("cargo")
    def test_a_build_script_makes_a_directory(self):
        files = crate_with_script('std::fs::create_dir_all("made").unwrap();')
        self.checkout(files)
        self.passes("cargo check")
        self.passes("cargo check -q")
        self.assertTrue(self.passes("cargo check -q").is_replayed)
        self.checkout(files, "second")
        self.passes("cargo check -q")
        self.prepare("test -d made")

    @needs("cargo")
    def test_touch_forces_a_build_of_cargo(self):
        self.checkout(crate({"src/lib.rs": ""}))
        self.passes("cargo build -q")
        self.assertTrue(self.passes("cargo build -q").is_replayed)
        self.outdate("target/debug/libapp.rlib", "src/lib.rs")
        self.passes("cargo build -q")
        self.prepare("test target/debug/libapp.rlib -nt src/lib.rs")

    @needs("make")
    def test_touch_outdates_a_target_that_is_removed_after_its_use(self):
        self.checkout({"in": "", "Makefile": (
            "check: out\n\tgrep good out\n\trm out\nout: in\n\t(cat in; echo $(MODE)) > out\n"
            "good: MODE = good\ngood: out\n")})
        for goal in ["good", "check", "good"]:
            self.passes(f"make {goal}")
        self.outdate("out", "in")
        self.assert_fails_as_bare("make check")

    @needs("make")
    def test_a_makefile_keeps_the_previous_output(self):
        for helper in ["mv", "cp"]:
            self.checkout({"Makefile": f"all:\n\t-{helper} app old\n\techo > app\n"}, helper)
            self.passes("make")
            self.passes("make")
            self.prepare("test -f old")

    @needs("cargo")
    def test_a_listed_directory_is_touched(self):
        files = crate_with_script('assert_eq!(std::fs::read_dir("src").unwrap().count(), 1);') | {
            "evalmesh.toml": 'checks = ["./job"]\n', "job": sh("touch src", "cargo check -q")}
        self.checkout(files)
        self.passes("cargo check -q")
        self.passes("./job")
        self.checkout(files | {"src/more": ""}, "second")
        self.assert_fails_as_bare("./job")
