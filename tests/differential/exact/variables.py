"""A part depends on a variable that is easily left out of its key."""

from .support import RUST_DELAY, SHELL_DELAY, Case, crate, needs, sh, write

OPTIONAL_HEADER = {
    "app.c": "int main(void) {\n#if __has_include(<extra.h>)\nreturn 7;\n#endif\n}\n",
    "Makefile": "app: app.c\n\tcc app.c -o app\n",
}
TWICE = """#include <unistd.h>
extern char **environ;
int main(int count, char **words) {
    char *all[1000] = {"A=first", "A=last"};
    for (int i = 0; environ[i]; i++) all[i + 2] = environ[i];
    return execve(words[1], words + 1, all);
}
"""
GET = "#include <stdio.h>\n#include <stdlib.h>\nint main(void) { puts(getenv(\"A\")); }\n"


class Variables(Case):
    def longer_path(self):
        (self.base / "unwanted/bin").mkdir(parents=True)
        return f"{self.env['PATH']}:{self.base}/unwanted/bin"

    @needs("make", "cc", "ctest")
    def test_a_c_test_reads_path(self):
        self.checkout({
            "probe.c": """#include <stdlib.h>\n#include <string.h>\n#include <unistd.h>
int main(void) { usleep(60000); return !!strstr(getenv("PATH"), "unwanted"); }\n""",
            "CTestTestfile.cmake": "add_test(probe ./probe)\n",
            "Makefile": "test: probe\n\tctest\n",
        })
        self.passes("make test")
        self.assert_fails_as_bare("make test", PATH=self.longer_path())

    def check_computed_name(self, name, value):
        """Neither the source nor the binary contains the name."""
        self.checkout(crate({
            "src/lib.rs": f"""#[test] fn probe() {{ {RUST_DELAY}
let name: String = "{name[::-1]}".chars().rev().collect();
assert!(!std::env::var(name).unwrap().contains("unwanted")) }}\n""",
            "job": sh("cat title", "cargo test"),
        }))
        self.passes("./job", **{name: self.env.get(name, "wanted")})
        self.retitle()
        self.assert_fails_as_bare("./job", **{name: value})

    @needs("cargo")
    def test_a_test_binary_reads_path_by_a_computed_name(self):
        self.check_computed_name("PATH", self.longer_path())

    @needs("cargo")
    def test_a_test_binary_reads_an_ambient_variable_by_a_computed_name(self):
        self.check_computed_name("CI_JOB_ID", "unwanted")

    @needs("make", "gcc")
    def test_a_script_called_cc_reads_an_ambient_variable(self):
        self.checkout({
            "tools/cc": sh('exec gcc -DJOB="$CI_JOB_ID" "$@"'),
            "app.c": "int main(void) { return JOB; }\n",
            "Makefile": "app: app.c\n\ttools/cc app.c -o app\n",
        })
        for job in [11, 12]:
            done = self.passes("make", CI_JOB_ID=str(job))
            self.assertEqual(self.bare("./app").status, job, done)
            self.prepare("rm app")

    @needs("make", "ctest")
    def test_makeflags_makes_an_inner_make_ignore_errors(self):
        self.checkout({
            "inner.mk": f"broken:\n\t{SHELL_DELAY}; false\n",
            "CTestTestfile.cmake": "add_test(inner make -f inner.mk)\n",
            "Makefile": "test:\n\tctest\n",
        })
        self.passes("make -i test")
        self.assert_fails_as_bare("make test")

    @needs("cargo")
    def test_a_build_script_puts_num_jobs_into_the_program(self):
        self.checkout(crate({
            "build.rs": f"""fn main() {{ {RUST_DELAY}
println!("cargo:rustc-env=WIDTH={{}}", std::env::var("NUM_JOBS").unwrap()) }}\n""",
            "src/main.rs": 'fn main() { print!(env!("WIDTH")) }\n',
        }))
        for jobs in "12":
            done = self.passes(f"cargo build -j {jobs}")
            self.assertEqual(self.prepare("target/debug/app"), jobs, done)
            self.prepare("rm -r target")

    @needs("cargo")
    def test_option_env_of_a_variable_that_was_unset(self):
        source = 'fn main() { print!("{:?}", option_env!("CI_JOB_ID")) }\n'
        files = crate({"src/main.rs": source})
        self.checkout(files)
        self.passes("cargo build --release")
        self.checkout(files, "second")
        done = self.passes("cargo build --release", CI_JOB_ID="12")
        self.assertEqual(self.prepare("target/release/app"), 'Some("12")', done)

    @needs("cargo")
    def test_a_procedural_macro_reads_an_ambient_variable(self):
        self.checkout(crate({
            "job/Cargo.toml": '[package]\nname = "job"\nedition = "2021"\n'
                              "[lib]\nproc-macro = true\n",
            "job/src/lib.rs": """use proc_macro::TokenStream;
#[proc_macro] pub fn id(_: TokenStream) -> TokenStream {
std::env::var("CI_JOB_ID").unwrap().parse().unwrap() }\n""",
            "src/main.rs": 'fn main() { print!("{}", job::id!()) }\n',
        }, '[dependencies]\njob = { path = "job" }\n'))
        for job in ["11", "12"]:
            done = self.passes("cargo build --release", CI_JOB_ID=job)
            self.assertEqual(self.prepare("target/release/app"), job, done)
            self.prepare("rm -r target")

    @needs("make", "cc")
    def test_the_settings_of_init_do_not_withhold_cpath_in_silence(self):
        write(self.base, {"include/extra.h": ""})
        self.checkout(OPTIONAL_HEADER)
        self.prepare('rm evalmesh.toml && "$EVALMESH" init')
        done = self.shell('eval "$("$EVALMESH" wrap make)" && make', CPATH=f"{self.base}/include")
        self.assertEqual(done.status, 0, done)
        if self.bare("./app").status != 7:
            self.assertIn("CPATH", done.stderr)

    @needs("make", "cc")
    def test_a_run_and_its_replay_say_that_cpath_is_withheld(self):
        write(self.base, {"include/extra.h": ""})
        self.checkout(OPTIONAL_HEADER | {"evalmesh.toml": 'variables = ["PATH", "HOME"]\n'})
        self.env["CPATH"] = f"{self.base}/include"
        run, replay = [self.shell('"$EVALMESH" run make && rm app') for _ in range(2)]
        # Only -v shows that the answer is replayed, and the note must not need that option.
        verbose = self.passes("make")
        self.assertTrue(verbose.is_replayed, verbose)
        self.assertIn("CPATH", run.stderr)
        self.assertIn("CPATH", replay.stderr)

    def check_variable_after_init(self, files, command):
        """`command` prints "found" if APP_MODE reaches it."""
        self.checkout(files)
        self.prepare('rm evalmesh.toml && "$EVALMESH" init')
        done = self.passes(command, APP_MODE="found")
        self.assertIn("found", done.stdout, done)

    @needs("make")
    def test_each_kind_of_pass_says_that_a_variable_of_the_code_is_withheld(self):
        job = sh("OTHER=1", 'test -z "$STRICT"')
        self.checkout({"evalmesh.toml": 'variables = ["PATH"]\n', "job": job})
        self.passes("./job")
        self.env |= {"STRICT": "1", "OTHER": "1"}
        hit, unrecorded = self.passes("./job"), self.passes("sh -c './job; echo > ../outside'")
        self.assertTrue(hit.is_replayed, hit)
        self.assertIn("not cached", unrecorded.stderr)
        in_argument = self.passes("sh -c 'echo $STRICT'")
        for done in [hit, unrecorded, in_argument, self.shell('"$EVALMESH" ran ./job')]:
            self.assertIn("does not list them: STRICT\n", done.stderr)

    def test_init_finds_a_variable_of_ifdef(self):
        makefile = "ifdef APP_MODE\nWORD = found\nendif\nall:\n\t@echo $(WORD)\n"
        self.check_variable_after_init({"Makefile": makefile}, "make")

    @needs("cmake")
    def test_init_finds_a_variable_of_cmake(self):
        files = {"CMakeLists.txt": 'message(STATUS "$ENV{APP_MODE}")\n'}
        self.check_variable_after_init(files, "cmake -P CMakeLists.txt")

    @needs("cmake")
    def test_the_settings_of_init_do_not_withhold_destdir(self):
        self.checkout({
            ".gitignore": "/build\n",
            "CMakeLists.txt": """cmake_minimum_required(VERSION 3.16)\nproject(app NONE)
install(FILES title DESTINATION share)\n""",
        })
        prefix, stage = self.base / "prefix", self.here / "stage"
        self.prepare('rm evalmesh.toml && "$EVALMESH" init')
        self.prepare(f"cmake -B build -DCMAKE_INSTALL_PREFIX={prefix}")
        done = self.passes("cmake --install build", DESTDIR=str(stage))
        self.assertFalse(prefix.exists(), done)
        self.assertEqual(self.read(f"stage{prefix}/share/title"), self.read("title"), done)

    @needs("cc")
    def test_a_large_program_reads_an_ambient_variable_whose_name_is_part_of_another(self):
        self.checkout({"app.c": """#include <stdlib.h>\nchar large[9000000] = {1};
int main(void) { return *getenv("theEDITOR" + 3) == 'b'; }\n"""})
        self.prepare("cc app.c -o app")
        self.passes("./app", EDITOR="a")
        self.assert_fails_as_bare("./app", EDITOR="b")

    @needs("cargo", "make", "x86-64")
    def test_a_warning_about_the_jobserver_is_not_replayed_without_one(self):
        self.checkout({
            "a.rs": "pub fn f() {}\n",
            "Makefile": "liba.rlib:\n\trustc --emit=dep-info,link --crate-type=lib a.rs\n",
        })
        self.passes("make -j2")
        self.prepare("rm liba.rlib a.d")
        self.assertNotIn("jobserver", self.passes("make").stderr)

    @needs("gcc", "make", "x86-64")
    def test_a_linker_optimizes_without_being_told(self):
        self.checkout({
            "a.c": "int f(int); int main(int count) { return f(count); }\n",
            "b.c": "__attribute__((noipa)) int f(int count) { return count; }\n",
            "Makefile": "all:\n\t+gcc a.o b.o --param lto-min-partition=1 -o app\n",
        })
        self.prepare("gcc -O2 -flto -c a.c b.c")
        for command in ["make", "make -j2"]:
            self.assertEqual("serial" in self.passes(command).stderr,
                             "serial" in self.bare(command).stderr)

    def test_a_nested_run_of_an_outside_script_reads_an_ambient_variable(self):
        self.checkout({
            "../bin/stamp": sh('echo "$BUILD_ID"'),
            "../ci/stamp.sh": 'echo "$BUILD_ID"\n',
            "job": sh("BUILD_ID=$BUILD_ID $RUN stamp", "$RUN sh ../ci/stamp.sh"),
        })
        path = f"{self.base}/bin:{self.env['PATH']}"
        for number in ["41", "42"]:
            done = self.passes("./job", BUILD_ID=number, PATH=path)
            self.assertEqual(done.stdout.split(), [number] * 2)

    @needs("cargo", "x86-64")
    def test_the_dependency_file_of_rustc_has_an_unusual_name(self):
        self.checkout({
            "a.rs": 'pub const ID: &str = env!("BUILD_ID");\n',
            "job": sh("rustc --crate-type=lib --emit=dep-info=a.dep,link a.rs", "cat a.dep"),
        })
        for number in ["41", "42"]:
            self.prepare("rm -f liba.rlib a.dep")
            self.assertIn(f"BUILD_ID={number}", self.passes("./job", BUILD_ID=number).stdout)

    def test_a_nested_run_warns_of_what_it_withholds(self):
        self.checkout({"evalmesh.toml": 'variables = ["PATH", "HOME", "RUN"]\n',
                       "job": sh("CPATH=include $RUN cat title")})
        self.assertIn("CPATH", self.passes("./job").stderr)

    def test_a_nested_run_names_any_other_variable_once(self):
        self.checkout({"evalmesh.toml": f'variables = ["PATH", "RUN", "{self.base.name}"]\n',
                       "job": sh("UNHEARD_OF=1 $RUN cat title")})
        for is_named in [True, False]:
            self.assertEqual("UNHEARD_OF" in self.passes("./job").stderr, is_named)
            self.retitle()

    @needs("make")
    def test_a_variable_that_a_makefile_expands_is_not_withheld_in_silence(self):
        self.checkout({"evalmesh.toml": 'variables = ["PATH"]\n',
                       "Makefile": "all:\n\t@echo $(flavour)\n"})
        self.assertNotIn("flavour", self.passes("make").stderr)
        self.assertIn("flavour", self.passes("make", flavour="debug").stderr)

    @needs("cargo")
    def test_a_warm_build_says_that_a_variable_of_a_skipped_source_is_withheld(self):
        test = '#[test] fn t() { assert!(std::env::var("STRICT").is_err()) }\n'
        listed = 'variables = ["PATH", "HOME", "CARGO_*", "RUSTUP_*"]\n'
        self.checkout(crate({"evalmesh.toml": listed, "src/lib.rs": test}))
        self.passes("cargo test --no-run")
        self.assertIn("does not list them: STRICT", self.passes("cargo test", STRICT="1").stderr)

    def test_the_settings_of_init_do_not_withhold_cflags(self):
        self.checkout({"a.c": "int main() {}\n", "meson.build": "project('a', 'c')\n"})
        self.prepare('rm evalmesh.toml && "$EVALMESH" init')
        self.assertIn("CFLAGS=-O3", self.passes("env", CFLAGS="-O3").stdout)

    def test_each_withheld_variable_is_named_once(self):
        self.checkout({"evalmesh.toml": f'variables = ["PATH", "{self.base.name}"]\n'})
        for is_named in [True, False]:
            self.assertEqual("UNHEARD_OF" in self.passes("true", UNHEARD_OF="1").stderr, is_named)

    def test_the_settings_of_init_do_not_withhold_the_options_of_a_sanitizer(self):
        self.checkout({})
        self.prepare('rm evalmesh.toml && "$EVALMESH" init')
        self.assertIn("UBSAN_OPTIONS=", self.passes("env", UBSAN_OPTIONS="halt_on_error=1").stdout)

    def test_a_script_is_searched_although_the_command_cannot_be_cached(self):
        self.checkout({"evalmesh.toml": 'variables = ["PATH"]\n', "job": 'test -z "$STRICT"\n'})
        done = self.passes("sh -c 'cat /proc/1/status; sh job'", STRICT="1")
        self.assertIn("not cached", done.stderr)
        self.assertIn("does not list them: STRICT", done.stderr)

    @needs("cc")
    def test_a_variable_has_two_values(self):
        self.checkout({"twice.c": TWICE, "get.c": GET})
        self.prepare("cc twice.c -o twice; cc get.c -o get")
        self.passes("./get", A="last")
        done = self.passes("./get", under="./twice")
        self.assertEqual(done.stdout, self.bare("./get", under="./twice").stdout)
        self.assertIn("two values of A", done.stderr)
        self.assertFalse(self.is_green("./get", under="./twice"))

    @needs("cc")
    def test_a_variable_of_a_part_has_two_values(self):
        nested = ["./twice $RUN ./get", "./twice $RUN --timeout 5m ./get"]
        job = sh("./twice /usr/bin/cc -c app.c", *nested)
        twice = TWICE.replace('"A=last"', '"A=last", "CPATH=a", "CPATH=b"').replace("+ 2", "+ 4")
        files = {"a/h.h": "int from_a;\n", "b/h.h": "#error\n", "app.c": "#include <h.h>\n"}
        self.checkout(files | {"twice.c": twice, "get.c": GET, "job": job})
        self.prepare("cc twice.c -o twice; cc get.c -o get")
        self.assertEqual(self.passes("./job").stdout, "first\n" * 2)
        self.assertIn("from_a", self.prepare("nm app.o"))
