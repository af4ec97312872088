"""A variable changes, but the build tool does not notice and keeps what it built before.

The tests then pass in that directory, with or without evalmesh. A build from nothing must fail,
and so must one that `touch` forces.
"""

from .support import Case, crate, needs, write

TEST = "cargo test -q"
READS_MODE = 'std::env::var("APP_MODE").unwrap()'
EXPECTS_GOOD = {"src/lib.rs": '#[test] fn probe() { assert_eq!(env!("BUILT"), "good") }\n'}


def build_script(value):
    return f"""fn main() {{ println!("cargo:rerun-if-changed={{}}", file!());
println!("cargo:rustc-env=BUILT={{}}", {value}) }}\n"""


def mode_setting(mode):
    return f'[env]\nAPP_MODE = "{mode}"\n'


MODE_CRATE = crate(EXPECTS_GOOD | {"build.rs": build_script(READS_MODE)})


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
