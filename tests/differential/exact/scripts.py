"""What the scripts of make, ninja and CMake say, wherever they are and whatever they are called."""

from .support import EVALMESH, Case, crate, needs, write

CTEST = "cmake_minimum_required(VERSION 3.16)\nproject(app NONE)\nenable_testing()\n"


class Scripts(Case):
    def time_of(self, name):
        return (self.here / name).stat().st_mtime_ns

    @needs("make")
    def test_a_hit_renews_a_file_only_if_make_would(self):
        for name, rule, is_renewed in [
            ("phony", "refresh:", True), ("forced", "stamp: FORCE", True),
            ("unread", "stamp: title", True), ("plain", "stamp:", False),
            ("double", "stamp::", True), ("always", "B = -B\nMAKEFLAGS += $(B)\nstamp:", True),
            ("before", "all: stamp\n\tsleep .1; : > log\nstamp:", False),
        ]:
            with self.subTest(name):
                extra = "FORCE:\n" if name == "forced" else ""
                self.checkout({"Makefile": f"{rule}\n\techo x > stamp\n{extra}"}, name)
                self.passes("make")
                self.outdate("stamp", "title")
                before = self.time_of("stamp")
                self.passes("make")
                self.assertEqual(self.time_of("stamp") > before, is_renewed)

    @needs("make", "cmake")
    def test_a_script_of_cmake_finds_its_output_among_the_sources(self):
        script = 'if(EXISTS out)\nmessage(FATAL_ERROR "again")\nendif()\nfile(WRITE out x)\n'
        files = {"once.cmake": script, "Makefile": "all:\n\tcmake -P once.cmake\n"}
        for name, marks in [("go", ["go.work"]), ("built", ["CMakeCache.txt", "CMakeLists.txt"])]:
            with self.subTest(name):
                self.checkout(files | dict.fromkeys(marks, ""), name)
                self.passes("make")
                self.assert_fails_as_bare("make")

    @needs("make", "cmake")
    def test_a_script_of_cmake_finds_its_output_in_the_build_directory(self):
        self.checkout({
            "once.cmake": "if(EXISTS out)\nmessage(FATAL_ERROR again)\nendif()\nfile(WRITE out x)",
            "CMakeLists.txt": "cmake_minimum_required(VERSION 3.16)\nproject(p NONE)\n"
            "enable_testing()\nadd_test(t cmake -P ${CMAKE_SOURCE_DIR}/once.cmake)\n",
            ".gitignore": "/b\n",
        })
        self.passes("cmake -B b")
        self.passes("make -C b test")
        self.assert_fails_as_bare("make -C b test")

    @needs("make")
    def test_a_job_that_has_kept_its_target_is_skipped_after_touch(self):
        self.checkout({"Makefile": "out: title\n\tcmp -s $< $@ || cp $< $@\n\techo x > log\n"})
        self.passes("make")
        self.outdate("out", "title")
        self.passes("make")
        self.outdate("title", "out")
        self.prepare("rm log")
        self.assertEqual(self.passes("make").stdout, self.bare("make").stdout)

    @needs("make")
    def test_an_included_makefile_updates_with_the_newer_files(self):
        self.checkout({"Makefile": "include rules\n", "a": "", "b": "bad\n", "banned": "worse\n",
                       "rules": "app: a b\n\t! grep -f banned $?\n\tcat $^ > $@\n"})
        self.passes("make")
        self.write({"banned": "bad\n", "a": "new\n"})
        self.outdate("app", "a")
        self.passes("make")
        self.outdate("app", "b")
        self.assert_fails_as_bare("make")

    @needs("make")
    def test_an_included_makefile_names_a_variable(self):
        self.checkout({"Makefile": "include rules\n",
                       "rules": "test: out\n\tgrep good out\nout:\n\techo $(MODE) > $@\n"})
        self.passes("make test", MODE="good")
        self.assertIn("this directory only", self.passes("make test", MODE="bad").stderr)

    @needs("cmake")
    def test_a_test_of_ctest_names_an_ambient_variable(self):
        self.checkout({"CMakeLists.txt": CTEST + "add_test(t printenv BUILD_ID)\n"})
        self.prepare("cmake -B out")
        self.passes("ctest --test-dir out", BUILD_ID="1")
        self.assert_fails_as_bare("ctest --test-dir out")

    @needs("cmake")
    def test_cmake_leaves_an_equal_file_alone(self):
        self.checkout({})
        self.passes("cmake -E copy_if_different title copy")
        self.outdate("copy", "pause")
        before = self.time_of("copy")
        self.passes("cmake -E copy_if_different title copy")
        self.assertEqual(self.time_of("copy"), before)

    @needs("make")
    def test_a_path_leads_back_into_the_first_checkout(self):
        self.env |= {"HOME": f"{self.base}/home", "SRC": str(self.base)}
        write(self.base, {"site.mk": "FILE = relative/value\n",
                          "home/.cache/a.mk": f"FILE = {self.base}/cache/value\n"})
        (self.base / "current").symlink_to("linked")
        for name, start in [
            ("composed", "FILE = $(SRC)/composed/value"),
            ("relative", "include ../site.mk\nFILE := ../$(FILE)"),
            ("cache", "include ~/.cache/a.mk"),
            ("linked", "FILE = ../current/value"),
            ("entered", "FILE = /dev/null || (cd .. && grep -q good entered/value)"),
        ]:
            with self.subTest(name):
                files = {"Makefile": start + "\ntest:\n\t@grep -q good $(FILE)\n", "value": "good"}
                self.checkout(files, name)
                self.passes("make test")
                self.write({"value": "bad"})
                self.checkout(files, f"{name}-copy")
                self.assert_fails_as_bare("make test")

    @needs("make")
    def test_a_shared_makefile_names_the_first_home(self):
        write(self.base, {"one/.sdk/value": "good", "two/.sdk/value": "good",
                          "site.mk": f"SDK = {self.base}/one/.sdk\n"})
        self.checkout({"Makefile": "include ../site.mk\ntest:\n\t@grep -q good $(SDK)/value\n"})
        self.passes("make test", HOME=f"{self.base}/one")
        write(self.base, {"one/.sdk/value": "bad"})
        self.assert_fails_as_bare("make test", HOME=f"{self.base}/two")

    @needs("make")
    def test_make_prints_a_parent(self):
        for parent in ("one", "two"):
            self.checkout({"Makefile": "all:\n\t@echo $(abspath ../prefix)\n"}, f"{parent}/app")
            self.assertEqual(self.passes("make").stdout, f"{self.base}/{parent}/prefix\n")

    @needs("make")
    def test_make_gets_the_current_directory_with_a_list_of_variables(self):
        self.checkout({"evalmesh.toml": 'variables = ["PATH", "HOME"]\n',
                       "Makefile": "all:\n\ttest -f '$(PWD)/Makefile'\n"})
        self.passes("make")

    @needs("cmake", "ninja", "cargo")
    def test_nothing_that_a_script_asks_for_is_withheld_in_silence(self):
        settings = {"evalmesh.toml": 'variables = ["PATH", "HOME", "CARGO_*", "RUSTUP_*"]\n'}
        preset = """{"version": 3, "configurePresets": [
            {"name": "a", "binaryDir": "out", "cacheVariables": {"A": "$env{Foo_ROOT}"}}]}"""
        for number, (command, files) in enumerate([
            ("make", {"Makefile": "include rules\n", "rules": "all:\n\t: $(Foo_ROOT)\n"}),
            ("ninja", {"build.ninja": "rule r\n command = : $$Foo_ROOT\nbuild x: r\n"}),
            ("cmake -B out", {"CMakeLists.txt": CTEST + "find_package (Foo QUIET)\n"}),
            ("cmake --preset a", {"CMakeLists.txt": CTEST, "CMakePresets.json": preset}),
            ("cargo check",
             crate({"src/lib.rs": 'const _: Option<&str> = option_env!("Foo_ROOT");'})),
        ]):
            with self.subTest(command):
                self.checkout(files | settings, str(number))
                self.assertIn("Foo_ROOT", self.passes(command, Foo_ROOT="a").stderr)

    @needs("make", "cc")
    def test_a_compiler_searches_the_parent(self):
        files = {"a.h": "", "a.c": "#include <first/a.h>\n",
                 "Makefile": "test:\n\t@cc -I$(abspath ..) -c a.c\n"}
        self.checkout(files)
        self.passes("make test")
        self.write({"a.h": "#error"})
        self.checkout(files, "second")
        self.assert_fails_as_bare("make test")

    @needs("make")
    def test_ran_is_not_green_while_make_keeps_another_file(self):
        for name, build in [("observed", self.passes), ("bare", self.prepare)]:
            with self.subTest(name):
                makefile = f"test: {name}\n\t! grep bad $<\n{name}:\n\techo $(X) > $@\n"
                self.checkout({"Makefile": makefile}, name)
                self.passes("make test 2>&1")
                self.prepare(f'"$EVALMESH" ran make test && rm {name}', RUN=f"{EVALMESH} run")
                build(f"make {name} X=bad")
                done = self.shell('"$EVALMESH" ran make test', RUN=f"{EVALMESH} run")
                self.assertNotEqual(done.status, 0, done)

    def check_lax_build(self, head, earlier, later="make check", **variables):
        """The program passes only as `earlier` builds it, and `later` keeps that."""
        source = "int main(void) {\n#ifdef OK\nreturn 0;\n#endif\nreturn 1; }\n"
        self.checkout({"Makefile": f"{head}\ncheck: m\n\t./m\n", "m.c": source})
        self.passes(earlier)
        self.env |= variables
        self.passes(later)
        self.assertFalse(self.is_green(later))

    @needs("make", "cc")
    def test_a_makefile_beside_the_project_names_a_variable(self):
        write(self.base, {"common.mk": "ifdef LAX\nCPPFLAGS += -DOK\nendif\n"})
        self.check_lax_build("include ../common.mk", "make check LAX=1")

    @needs("make", "cc")
    def test_an_argument_overrides_the_makefile_and_a_variable_does_not(self):
        self.check_lax_build("CFLAGS = -O1", "make check CFLAGS=-DOK", CFLAGS="-DOK")

    @needs("make", "cc")
    def test_a_variable_has_one_letter(self):
        self.check_lax_build("ifdef D\nCPPFLAGS += -DOK\nendif", "make check D=1")

    @needs("make", "cc")
    def test_an_earlier_argument_has_added_to_a_variable(self):
        later = "make check CFLAGS+=-O1"
        self.check_lax_build("", "make check CFLAGS+=-DOK CFLAGS+=-O1", later)

    @needs("make", "cc")
    def test_the_assembler_has_written_into_an_empty_file(self):
        self.checkout({"a.c": "int a;\n", "Makefile": "all:\n\tcc -c a.c -o a.o\n"})
        self.prepare("install -m 600 /dev/null a.o")
        self.passes("make")
        self.passes("make")
        mode = self.prepare("stat -c %a a.o")
        self.assertEqual(mode, self.prepare("make -s; stat -c %a a.o"))
