"""A command learns as much from a part that hits as from one that runs."""

import sys

from .support import RUST_DELAY, Case, crate, needs, sh

QUIET_CARGO = "[profile.dev]\nincremental = false\n"


class Adopted(Case):
    def hit_parts(self, command, clean, **variables):
        """Runs the command twice, so that its answer is the one made from cached parts."""
        self.passes(command, **variables)
        self.prepare(clean)
        self.retitle()
        self.assertGreater(self.passes(command, **variables).cached_parts, 0)

    @needs("cc", "x86-64")
    def test_a_header_is_missing_and_then_made(self):
        self.checkout({
            "a.c": '#if __has_include("made.h")\nint main() { return 2; }\n'
                   "#else\nint main() {}\n#endif\n",
            "job": sh("cat title", "cc a.c -o a && ./a && echo > made.h"),
        })
        self.hit_parts("./job", "rm a made.h")
        self.assert_fails_as_bare("./job")

    @needs("cargo", "cc", "x86-64")
    def test_the_linker_is_a_script_that_reads_a_variable(self):
        self.checkout(crate({
            ".cargo/config.toml": '[target.x86_64-unknown-linux-gnu]\nlinker = "./link-gcc"\n',
            "link-gcc": sh('exec cc "$@" "$APP_LIB"'),
            "src/lib.rs": 'extern "C" { fn v() -> i32; }\n'
                          "#[test] fn t() { assert_eq!(unsafe { v() }, 1) }\n",
        }, QUIET_CARGO))
        for value in "12":
            self.prepare(f"echo 'int v(void) {{ return {value}; }}' | cc -xc -c - -o v{value}.o")
        self.hit_parts("cargo test -q --no-run", "rm -r target", APP_LIB="v1.o")
        self.observed("cargo test -q", APP_LIB="v2.o")
        self.prepare("rm -r target")
        self.assert_fails_as_bare("cargo test -q", APP_LIB="v2.o")

    @needs("cargo", "cc", "x86-64")
    def test_a_test_compiles_an_object_that_has_the_path(self):
        compiles = 'std::process::Command::new("cc").args(["-flto", "-c", "f.c"]).status()'
        files = crate({
            "f.c": "int f(void) { return 1; }\n",
            "src/lib.rs": f"#[test] fn t() {{ {RUST_DELAY} {compiles}.unwrap(); }}\n",
        })
        edit = "echo '# edited' >> Cargo.toml"
        self.checkout(files)
        self.hit_parts("cargo test -q", f"rm f.o && {edit}")
        self.checkout(files, "second")
        self.prepare(edit)
        self.assertFalse(self.passes("cargo test -q").is_replayed)

    @needs("make")
    def test_a_nested_make_has_made_a_file_that_becomes_outdated(self):
        self.checkout({
            "in": "1\n",
            "Makefile": "O = out\n$(O): in\n\tcp in $@\ntest: $(O)\n\tgrep -q . in; grep 1 $(O)\n",
            "job": sh("cat title", "$RUN make -s"),
        })
        for _ in range(2):
            self.prepare("rm -f out")
            self.retitle()
            self.passes("./job")
        self.prepare("echo 2 > in && touch -d '1 hour ago' in")
        self.passes("make -s test")
        self.assertFalse(self.is_green("make -s test"))

    @needs("ctest")
    def test_a_nested_ctest_has_a_log_of_its_last_run(self):
        self.checkout({
            "CTestTestfile.cmake": "add_test(t sh t.sh)\n",
            "t.sh": "true\n",
            "job": sh("cat title", "$RUN ctest -Q"),
        })
        self.passes("ctest -Q")
        self.hit_parts("./job", "true")
        self.prepare("echo 'echo BROKEN; false' > t.sh; ! ctest -Q; echo true > t.sh")
        self.passes("./job")
        self.prepare("! grep -rq BROKEN Testing")

    def test_an_output_of_a_part_was_right_already(self):
        self.checkout({
            "link.py": 'import os\nos.symlink("v1", "new")\nos.replace("new", "cur")\n',
            "job": sh("cat title", f"$RUN {sys.executable} -I -S link.py"),
        })
        self.hit_parts("./job", "true")
        self.prepare("rm cur")
        self.passes("./job")
        self.assertEqual(self.prepare("readlink cur"), "v1\n")

    def test_a_part_has_printed_the_parent_of_the_checkout(self):
        for name in ["one/app", "two/app"]:
            self.checkout({"job": sh("$RUN realpath .. | gzip -n > place.gz"), "title": ""}, name)
            self.passes("./job")
            self.assertEqual(self.prepare("zcat place.gz"), f"{self.here.parent}\n")

    @needs("cc", "x86-64")
    def test_a_compiler_cannot_write_its_warning(self):
        self.checkout({"a.c": "#warning old\n", "job": sh('cc -c a.c 2> "$1"')})
        self.passes("./job log")
        self.assert_passes_as_bare("./job /dev/full")

    @needs("make")
    def test_a_script_links_another_directory_for_one_build(self):
        self.checkout({
            "a/conf": "good\n", "b/conf": "bad\n", ".gitignore": "out\n",
            "Makefile": "test: out\n\tgrep -q good out\nout: title\n\tcat title cur/conf > out\n",
            "job": sh("ln -sfn a cur", "make", "ln -sfn b cur"),
        })
        self.passes("./job")
        self.passes("make")
        self.assertFalse(self.is_green("make"))

    @needs("make")
    def test_a_script_changes_a_directory_or_a_listing_for_one_build(self):
        for number, (before, after, later) in enumerate([
            ("true", "mkdir plugins", "true"),
            ("mkdir plugins", "true", "rmdir plugins"),
            ("true", "touch gen/b", "true"),
            ("touch gen/b", "true", "rm gen/b"),
        ]):
            recipe = "cat title > out; ls gen >> out; [ ! -d plugins ] || echo plugins >> out"
            self.checkout({
                ".gitignore": "out\n", "gen/a": "", "job": sh(before, "make", after),
                "Makefile": f"test: out\n\tcat out\nout: title\n\t{recipe}\n",
            }, f"case-{number}")
            self.passes("./job")
            self.prepare(later)
            self.passes("make")
            self.assertFalse(self.is_green("make"), (before, after))

    @needs("cc", "root", "setpriv", "x86-64")
    def test_a_compiler_runs_with_another_group(self):
        self.checkout({"a.c": "int a;\n", "job": sh('"$@" cc -c a.c')})
        self.passes("./job")
        self.prepare("rm a.o")
        self.passes("./job setpriv --regid=65534 --keep-groups")
        self.assertEqual((self.here / "a.o").stat().st_gid, 65534)

    @needs("make")
    def test_another_goal_has_made_an_entry_that_a_job_lists(self):
        self.checkout({".gitignore": "out\n", "gen/a": "", "Makefile": """test: out\n\tcat out
out: title\n\tcat title > out; ls gen >> out\nextras:\n\techo > gen/b\n"""})
        self.passes("make extras out")
        self.passes("make")
        self.assertTrue(self.is_green("make"))
        self.prepare("rm gen/b")
        self.passes("make")
        self.assertFalse(self.is_green("make"))
