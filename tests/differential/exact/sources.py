"""What a job of cargo saw is not what is there when the command has ended."""

from .support import Case, crate, needs, sh
from .warm import EXPECTS_GOOD, TEST, build_script

FAILING = "#[test] fn probe() { assert!(false) }\n"


class Sources(Case):
    def assert_fails_from_nothing(self, command):
        """The warm build passes, with or without evalmesh."""
        self.passes(command)
        self.prepare("cargo clean")
        self.assert_fails_as_bare(command)

    @needs("cargo")
    def test_a_script_patches_a_source_for_one_build(self):
        script = sh("sed -i.old s/false/true/ src/lib.rs", TEST, "mv src/lib.rs.old src/lib.rs")
        self.checkout(crate({"src/lib.rs": FAILING, "job": script}))
        self.passes("./job")
        self.assert_fails_from_nothing(TEST)

    @needs("cargo")
    def test_a_script_removes_what_it_has_made_for_a_build_script(self):
        self.checkout(crate(EXPECTS_GOOD | {
            "build.rs": build_script('std::fs::read_to_string("mode").unwrap()'),
            "mode.in": "good",
            "job": sh("cp mode.in mode", "trap 'rm mode' EXIT", TEST),
        }))
        self.passes("./job")
        self.write({"mode.in": "bad"})
        self.assert_fails_from_nothing("./job")

    @needs("cargo")
    def test_a_build_script_lists_a_directory_that_the_command_has_made(self):
        count = 'std::fs::read_dir("dist").unwrap().count()'
        self.checkout(crate(EXPECTS_GOOD | {
            "build.rs": build_script(f'if {count} == 1 {{ "good" }} else {{ "bad" }}'),
            "assets/one": "",
            "job": sh("rm -rf dist", "cp -r assets dist", TEST),
        }))
        self.passes("./job")
        self.write({"assets/two": ""})
        self.assert_fails_from_nothing("./job")

    @needs("cargo")
    def test_a_build_script_has_missed_a_file_in_target(self):
        mode = 'std::fs::read_to_string("target/site/mode").unwrap_or("good".into())'
        self.checkout(crate(EXPECTS_GOOD | {"build.rs": build_script(mode)}))
        self.passes(TEST)
        self.write({"target/site/mode": "bad"})
        self.passes(TEST)
        self.outdate("target/site/mode", "build.rs")
        self.assert_fails_as_bare(TEST)

    @needs("cargo")
    def test_the_settings_of_cargo_give_a_variable_to_rustc(self):
        self.checkout(crate({
            "src/lib.rs": "#![feature(never_type)]\n",
            ".cargo/config.toml": '[env]\nRUSTC_BOOTSTRAP = "1"\n',
        }))
        self.passes(TEST)
        self.write({".cargo/config.toml": ""})
        self.assert_fails_from_nothing(TEST)

    @needs("cargo")
    def test_another_program_lists_the_directory_of_target(self):
        self.checkout(crate({"src/lib.rs": "", "job": sh("cargo --version", "ls")}))
        self.passes("./job")
        self.prepare("cargo build")
        self.assertIn("target", self.passes("./job").stdout)

    @needs("cargo")
    def test_an_alias_makes_a_build_of_a_check(self):
        settings = '[alias]\nt = "test --no-run"\n'
        self.checkout(crate({"src/lib.rs": "", ".cargo/config.toml": settings}))
        for _ in range(2):
            self.passes("cargo t")
            self.assertTrue((self.here / "target").exists())
            self.prepare("rm -r target")

    @needs("cargo")
    def test_so_does_an_alias_in_a_variable(self):
        self.checkout(crate({"src/lib.rs": ""}))
        for _ in range(2):
            self.passes("env 'CARGO_ALIAS_T=test --no-run' cargo t")
            self.assertTrue((self.here / "target").exists())
            self.prepare("rm -r target")
