"""Something changes, but the build tool does not notice and keeps what it built before.

The tests then pass in that directory, with or without evalmesh. A build from nothing must fail,
and so must one that `touch` forces.
"""

import tempfile

from .support import EVALMESH, Case, crate, needs, sh, write

TEST = "cargo test -q"
READS_MODE = 'std::env::var("APP_MODE").unwrap()'
EXPECTS_GOOD = {"src/lib.rs": '#[test] fn probe() { assert_eq!(env!("BUILT"), "good") }\n'}


def build_script(value):
    return f"""fn main() {{ println!("cargo:rerun-if-changed={{}}", file!());
println!("cargo:rustc-env=BUILT={{}}", {value}) }}\n"""


def mode_setting(mode):
    return f'[env]\nAPP_MODE = "{mode}"\n'


def crate_with_script(body):
    """Cargo runs the script again only if that has changed."""
    script = f'fn main() {{ println!("cargo:rerun-if-changed=build.rs");\n{body} }}\n'
    return crate({"build.rs": script, "src/lib.rs": "#[test] fn probe() {}\n"})


MODE_CRATE = crate(EXPECTS_GOOD | {"build.rs": build_script(READS_MODE)})
GENERATING_CRATE = crate({
    "build.rs": """fn main() { let path = std::env::var("OUT_DIR").unwrap() + "/mode.txt";
if !std::path::Path::new(&path).exists() { std::fs::write(path, "good").unwrap() } }\n""",
    "src/lib.rs": """#[test] fn probe() {
assert_eq!(include_str!(concat!(env!("OUT_DIR"), "/mode.txt")), "good") }\n""",
})


class WarmBuilds(Case):
    def warm_up(self, files, variable):
        self.checkout(files)
        for value in ["good", "bad"]:
            self.env[variable] = value
            self.passes(TEST)

    def assert_fails_from_nothing(self, files, command):
        self.checkout(files, "second")
        self.assert_fails_as_bare(command)

    def check_second_checkout(self, files, variable="APP_MODE"):
        self.warm_up(files, variable)
        self.assert_fails_from_nothing(files, TEST)

    def check_changed_file(self, command, name, text):
        """The file `name` sets APP_MODE to `mode` if it holds `text(mode)`."""
        self.checkout(MODE_CRATE | {name: text("good")})
        self.passes(command)
        self.write({name: text("bad")})
        self.passes(command)
        self.assert_fails_from_nothing(MODE_CRATE | {name: text("bad")}, command)

    @needs("cargo")
    def test_a_build_script_has_another_name(self):
        files = crate(EXPECTS_GOOD | {"build/main.rs": build_script(READS_MODE)})
        files["Cargo.toml"] = files["Cargo.toml"].replace("[lib]", 'build = "build/main.rs"\n[lib]')
        self.check_second_checkout(files)

    @needs("cargo", "cc")
    def test_a_build_script_starts_a_compiler_that_reads_cpath(self):
        self.check_second_checkout(crate({
            "good/mode.h": "",
            "bad/mode.h": "#error\n",
            "unit.c": "#include <mode.h>\n",
            "build.rs": """fn main() { let object = std::env::var("OUT_DIR").unwrap() + "/unit.o";
let status = std::process::Command::new("cc").args(["-c", "unit.c", "-o", &object]).status();
assert!(status.unwrap().success()) }\n""",
            "src/lib.rs": "#[test] fn probe() {}\n",
        }), "CPATH")

    @needs("cargo")
    def test_a_procedural_macro_reads_a_variable(self):
        self.check_second_checkout(crate({
            "mode/Cargo.toml": '[package]\nname = "mode"\nedition = "2021"\n'
                               "[lib]\nproc-macro = true\n",
            "mode/src/lib.rs": f"""use proc_macro::TokenStream;
#[proc_macro] pub fn get(_: TokenStream) -> TokenStream {{
format!("{{:?}}", {READS_MODE}).parse().unwrap() }}\n""",
            "src/lib.rs": '#[test] fn probe() { assert_eq!(mode::get!(), "good") }\n',
        }, '[dependencies]\nmode = { path = "mode" }\n'))

    @needs("cargo")
    def test_the_settings_of_cargo_give_a_variable_to_a_build_script(self):
        self.check_changed_file(TEST, ".cargo/config.toml", mode_setting)

    @needs("cargo", "make")
    def test_a_makefile_gives_a_variable_to_a_build_script(self):
        self.check_changed_file("make test", "Makefile",
                                lambda mode: f"test:\n\tAPP_MODE={mode} {TEST}\n")

    @needs("cargo", "make")
    def test_a_makefile_puts_another_program_on_the_path_of_a_build_script(self):
        def files(mode):
            return crate(EXPECTS_GOOD | {
                "build.rs": build_script("""String::from_utf8(
std::process::Command::new("mode").output().unwrap().stdout).unwrap()"""),
                "good/mode": sh("printf good"),
                "bad/mode": sh("printf bad"),
                "Makefile": f"export PATH := $(CURDIR)/{mode}:$(PATH)\ntest:\n\t{TEST}\n",
            })

        self.checkout(files("good"))
        self.passes("make test")
        self.write({"Makefile": files("bad")["Makefile"]})
        self.passes("make test")
        self.prepare("cargo clean")
        self.assert_fails_as_bare("make test")

    @needs("cargo")
    def test_cargo_finds_other_settings_in_a_member_of_the_workspace(self):
        self.checkout({
            ".gitignore": "/target\n",
            "Cargo.toml": '[workspace]\nmembers = ["app"]\n',
            "app/Cargo.toml": '[package]\nname = "app"\n[lib]\ndoctest = false\n',
            "app/build.rs": build_script('std::env::var("APP_MODE").unwrap_or("good".into())')
            .replace("file!()", '"build.rs"'),
            "app/src/lib.rs": EXPECTS_GOOD["src/lib.rs"],
            "app/.cargo/config.toml": mode_setting("bad"),
        })
        self.passes(TEST)
        self.passes(TEST, under="env -C app")
        self.prepare("cargo clean")
        self.assert_fails_as_bare(TEST, under="env -C app")

    @needs("cargo")
    def test_a_test_gives_a_variable_to_an_inner_cargo(self):
        def outer(mode):
            return f"""#[test] fn inner() {{ assert!(std::process::Command::new(env!("CARGO"))
.args(["test", "--target-dir", "../target/inner"]).current_dir("inner").env("APP_MODE", "{mode}")
.status().unwrap().success()) }}\n"""

        inner = {f"inner/{name}": text for name, text in MODE_CRATE.items()}
        self.checkout(crate({"src/lib.rs": outer("good")}) | inner)
        self.prepare("cd inner && cargo generate-lockfile")
        self.passes(TEST)
        self.write({"src/lib.rs": outer("bad")})
        self.passes(TEST)
        self.prepare("cargo clean")
        self.assert_fails_as_bare(TEST)

    @needs("cargo")
    def test_the_settings_in_a_cargo_home_of_any_name_give_a_variable_to_a_build_script(self):
        self.env["CARGO_HOME"] = f"{self.base}/tools"
        self.checkout(MODE_CRATE)
        for mode in ["good", "bad"]:
            write(self.base, {"tools/config.toml": mode_setting(mode)})
            self.passes(TEST)
        self.assert_fails_from_nothing(MODE_CRATE, TEST)

    @needs("cargo")
    def test_an_option_of_cargo_gives_a_variable_to_a_build_script(self):
        self.checkout(MODE_CRATE)
        for mode in ["good", "bad"]:
            command = f"""{TEST} --config 'env.APP_MODE="{mode}"'"""
            self.passes(command)
        self.assert_fails_from_nothing(MODE_CRATE, command)

    @needs("cargo")
    def test_a_file_that_an_option_of_cargo_names_gives_a_variable_to_a_build_script(self):
        script = build_script('std::env::var("APP_MODE").unwrap_or("good".into())')
        files = MODE_CRATE | {"build.rs": script, "ci.toml": mode_setting("bad")}
        self.checkout(files)
        self.passes(TEST)
        self.passes(f"{TEST} --config ci.toml")
        self.assert_fails_from_nothing(files, f"{TEST} --config ci.toml")

    @needs("cargo")
    def test_a_build_script_reads_a_variable_by_a_computed_name(self):
        script = build_script('std::env::var(format!("{}_MODE", "APP")).unwrap()')
        self.check_second_checkout(MODE_CRATE | {"build.rs": script})

    @needs("cargo")
    def test_cargo_clean_follows_a_build_whose_script_reads_a_variable_in_a_module(self):
        self.warm_up(crate(EXPECTS_GOOD | {
            "build.rs": "mod mode;\n" + build_script("mode::get()"),
            "mode.rs": f"pub fn get() -> String {{ {READS_MODE} }}\n",
        }), "APP_MODE")
        self.prepare("cargo clean")
        self.assert_fails_as_bare(TEST)

    def check_leftover(self, files, old, new):
        """`new` replaces `old` in the build script, whose earlier output stays in OUT_DIR."""
        edited = {"build.rs": files["build.rs"].replace(old, new)}
        self.checkout(files)
        self.passes(TEST)
        self.write(edited)
        self.passes(TEST)
        self.assert_fails_from_nothing(files | edited, TEST)

    @needs("cargo")
    def test_a_build_script_no_longer_writes_a_file_that_is_included(self):
        self.check_leftover(GENERATING_CRATE, "mode.txt", "other.txt")

    @needs("cargo")
    def test_a_build_script_writes_a_file_only_if_it_is_missing(self):
        self.check_leftover(GENERATING_CRATE, "good", "bad")

    @needs("cargo", "cc", "ar")
    def test_a_build_script_no_longer_makes_a_library_that_is_linked(self):
        self.check_leftover(crate({
            "unit.c": "void unit(void) {}\n",
            "build.rs": """fn main() {
println!("cargo:rustc-link-search={}", std::env::var("OUT_DIR").unwrap());
let line = "cc -c unit.c -o $OUT_DIR/unit.o && ar rcs $OUT_DIR/libold.a $OUT_DIR/unit.o";
std::process::Command::new("sh").args(["-c", line]).status().unwrap(); }\n""",
            "src/lib.rs": """#[link(name = "old")] extern "C" { fn unit(); }
#[test] fn probe() { unsafe { unit() } }\n""",
        }), "libold", "libnew")

    def rebuild_without_the_script(self, files):
        """Enters a second checkout of the sources that the first has tested last."""
        edited = {"src/lib.rs": "#[test] fn edited() {}\n"}
        self.passes(TEST)
        self.write(edited)
        self.passes(TEST)
        self.checkout(files | edited, "second")

    @needs("cargo")
    def test_a_build_script_has_read_a_file_of_another_build(self):
        files = crate_with_script("""if std::env::var("PROFILE").unwrap() == "debug" {
std::fs::read("target/release/libapp.rlib").unwrap(); }""")
        self.checkout(files)
        self.passes("cargo build -q --release")
        self.rebuild_without_the_script(files)
        self.assert_fails_as_bare(TEST)

    @needs("cargo")
    def test_a_build_script_has_written_a_header_into_the_project(self):
        files = crate_with_script('std::fs::write("app.h", "int app;").unwrap();')
        files[".gitignore"] += "/app.h\n"
        self.checkout(files)
        self.rebuild_without_the_script(files)
        done = self.passes(TEST)
        self.assertTrue((self.here / "app.h").exists(), done)

    @needs("cmake", "make", "cc")
    def test_touch_makes_cmake_glob_again(self):
        self.check_glob("build", "'Unix Makefiles'")

    @needs("cmake", "ninja", "cc")
    def test_touch_makes_cmake_glob_again_outside_of_the_project(self):
        self.check_glob("../build", "Ninja")

    def check_glob(self, build, generator):
        self.checkout({
            ".gitignore": "/build\n",
            "src/app.c": "int main(void) { return 0; }\n",
            "CMakeLists.txt": """cmake_minimum_required(VERSION 3.16)\nproject(app C)
file(GLOB sources src/*.c)\nadd_executable(app ${sources})\n""",
        })
        # A formatter gives the file an origin, like those that CMake generates.
        self.passes("sed -i s/3.16/3.17/ CMakeLists.txt")
        self.passes(f"cmake -B {build} -G {generator}")
        self.passes(f"cmake --build {build}")
        self.write({"src/new.c": "#error\n"})
        self.passes(f"cmake --build {build}")
        self.outdate(f"{build}/app", "CMakeLists.txt")
        self.assert_fails_as_bare(f"cmake --build {build}")

    @needs("make", "cc")
    def test_touch_follows_a_build_with_the_flags_of_another_goal(self):
        self.checkout({
            ".gitignore": "/app\n",
            "app.c": "int main(void) {\n#ifndef NDEBUG\nreturn 1;\n#endif\n}\n",
            "Makefile": "test: app\n\t./app\nrelease: CFLAGS += -DNDEBUG\nrelease: app\n"
                        "app: app.c\n\tcc $(CFLAGS) app.c -o app\n",
        })
        self.passes("make release")
        self.passes("make test")
        self.outdate("app", "app.c")
        self.assert_fails_as_bare("make test")

    @needs("make", "cc")
    def test_touch_renews_the_date_in_a_program(self):
        self.checkout({
            ".gitignore": "/app\n",
            "app.c": "#include <stdio.h>\nint main(void) { puts(__TIMESTAMP__); }\n",
            "Makefile": "app: app.c\n\tcc app.c -o app\n",
        })
        self.prepare("touch -d '1 day ago' app.c")
        for _ in range(2):
            self.passes("make")
        old = self.prepare("./app")
        self.outdate("app", "app.c")
        done = self.passes("make")
        self.assertNotEqual(self.prepare("./app"), old, done)

    @needs("make", "cc")
    def test_a_replay_keeps_a_build_with_other_flags(self):
        self.checkout({
            ".gitignore": "/app\n",
            "app.c": "int main(void) { return STATUS; }\n",
            "Makefile": "S = 0\ntest: app\n\t./app\napp: app.c\n\tcc -DSTATUS=$(S) app.c -o app\n",
        })
        self.passes("make test")
        self.prepare("rm app")
        self.passes("make app S=1")
        verdict = self.shell('"$EVALMESH" ran make test', RUN=f"{EVALMESH} run")
        self.assertEqual(verdict.status, 1, verdict)
        self.assertIn("may keep app", verdict.stdout)
        done = self.observed("make test")
        self.assertEqual(done.status, 2, done)
        self.assertIn("not replayed: its build tool may keep app", done.stderr)

    @needs("cmake", "make")
    def test_a_replay_keeps_the_options_of_cmake(self):
        self.checkout({
            ".gitignore": "/build\n",
            "CMakeLists.txt": """cmake_minimum_required(VERSION 3.16)\nproject(app C)
option(FEATURE "" OFF)\n""",
        })
        for options in ["", "-DFEATURE=ON", ""]:
            self.passes(f"cmake -B build {options}")
        self.assertIn("FEATURE:BOOL=ON", self.read("build/CMakeCache.txt"))

    @needs("make")
    def test_make_always_runs_however_that_is_spelled(self):
        self.checkout({"Makefile": "all:\n\t@echo done\n"})
        for options, flags, is_replayed in [
            ("-sB", "", False), ("-Bj2", "", False), ("-n", "", False), ("", "sB", False),
            ("-sOtarget", "", True), ("--no-print-directory", "-Oline", True),
        ]:
            with self.subTest(options=options, flags=flags):
                self.passes(f"make {options}", MAKEFLAGS=flags)
                again = self.passes(f"make {options}", MAKEFLAGS=flags)
                self.assertEqual(again.is_replayed, is_replayed, again)

    @needs("make", "tar")
    def test_a_time_that_was_copied_in_whole_seconds_is_not_restored(self):
        self.checkout({
            ".gitignore": "/out\n",
            "Makefile": ".PHONY: all\nall:\n\tmkdir -p out; tar cf - value | tar xf - -C out\n",
        })
        self.prepare("printf one > value; touch -d '2001-01-01 00:00:00.5' value")
        self.passes("make")
        self.prepare("rm -r out; touch value")
        self.passes("make")
        self.prepare('test -z "$(find out/value -mtime +1)"')

    @needs("make")
    def test_a_goal_after_a_check_is_no_check(self):
        with tempfile.TemporaryDirectory() as prefix:
            self.checkout({"Makefile": f"test:\n\ttrue\ninstall:\n\ttouch {prefix}/app\n"})
            for _ in range(2):
                self.passes("make test install")
                self.prepare(f"rm {prefix}/app")
