"""A variable changes, but cargo does not notice and keeps what it built with the old value.

The tests then pass in that directory, with or without evalmesh. A build from nothing must fail.
"""

from .support import Case, crate, needs

TEST = "cargo test -q"
READS_MODE = 'std::env::var("APP_MODE").unwrap()'
EXPECTS_GOOD = {"src/lib.rs": '#[test] fn probe() { assert_eq!(env!("BUILT"), "good") }\n'}


def build_script(value):
    return f"""fn main() {{ println!("cargo:rerun-if-changed={{}}", file!());
println!("cargo:rustc-env=BUILT={{}}", {value}) }}\n"""


class WarmBuilds(Case):
    def warm_up(self, files, variable):
        self.checkout(files)
        for value in ["good", "bad"]:
            self.env[variable] = value
            self.passes(TEST)

    def check_second_checkout(self, files, variable="APP_MODE"):
        self.warm_up(files, variable)
        self.checkout(files, "second")
        self.assert_fails_as_bare(TEST)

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
        def settings(mode):
            return {".cargo/config.toml": f'[env]\nAPP_MODE = "{mode}"\n'}

        files = crate(EXPECTS_GOOD | {"build.rs": build_script(READS_MODE)})
        self.checkout(files | settings("good"))
        self.passes(TEST)
        self.write(settings("bad"))
        self.passes(TEST)
        self.checkout(files | settings("bad"), "second")
        self.assert_fails_as_bare(TEST)

    @needs("cargo")
    def test_cargo_clean_follows_a_build_whose_script_reads_a_variable_in_a_module(self):
        self.warm_up(crate(EXPECTS_GOOD | {
            "build.rs": "mod mode;\n" + build_script("mode::get()"),
            "mode.rs": f"pub fn get() -> String {{ {READS_MODE} }}\n",
        }), "APP_MODE")
        self.prepare("cargo clean")
        self.assert_fails_as_bare(TEST)
