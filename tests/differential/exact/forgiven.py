"""A difference between checkouts that a profile forgives decides the result after all."""

import sys

from .support import Case, crate, needs


def vendored(version):
    return {
        f"vendor/{version}/Cargo.toml": f'[package]\nname = "dep"\nversion = "{version}"\n',
        f"vendor/{version}/src/lib.rs": "",
        f"vendor/{version}/.cargo-checksum.json": '{"files": {}}',
    }


class Forgiven(Case):
    @needs("cargo")
    def test_a_lock_file_is_required(self):
        self.checkout(crate({"src/lib.rs": ""}))
        self.prepare("rm Cargo.lock")
        self.passes("cargo tree")
        strict = ["cargo tree --locked", "sh -c 'test -e Cargo.lock && cargo tree'"]
        for command in [*strict, "cargo tree -q"]:
            self.passes(command)
        self.prepare("rm Cargo.lock")
        for command in strict:
            self.assert_fails_as_bare(command)
        self.assertTrue(self.passes("cargo tree -q").is_replayed)

    @needs("cargo")
    def test_a_new_lock_file_would_have_a_newer_version(self):
        self.checkout(crate(vendored("1.0.0") | {
            "src/lib.rs": "",
            ".cargo/config.toml": 'source.crates-io.replace-with = "own"\n'
                                  'source.own.directory = "vendor"\n',
        }, '[dependencies]\ndep = "1"\n'))
        self.prepare("rm Cargo.lock")
        self.passes("cargo tree")
        self.write(vendored("1.1.0"))
        self.passes("cargo tree")
        self.prepare("rm Cargo.lock")
        self.assertIn("dep v1.1.0", self.passes("cargo tree").stdout)

    def test_bytecode_hides_a_warning(self):
        for name, literal, option, setup in [
            ("option", r"'\d'", "-W error", ""),
            ("filter", r"'\d'", "", "import warnings; warnings.simplefilter('error')\n"),
            ("hashed", r"'\d'", "-W error", ""),
            ("harmless", r"r'\d'", "-W error", ""),
        ]:
            with self.subTest(name):
                self.checkout({
                    "evalmesh.toml": 'checks = ["./job"]\n',
                    "job": f"#!/bin/sh\n{sys.executable} -S {option} main.py\n",
                    "main.py": f"{setup}import module\n",
                    "module.py": f"DIGIT = {literal}\n",
                }, name)
                mode = "checked-hash" if name == "hashed" else "timestamp"
                self.prepare(f"{sys.executable} -m compileall --invalidation-mode {mode} module.py")
                self.passes("./job")
                self.prepare("rm -r __pycache__")
                if name == "harmless":
                    self.assertTrue(self.passes("./job").is_replayed)
                else:
                    self.assert_fails_as_bare("./job")

    def test_a_linter_passes_over_what_git_excludes(self):
        self.checkout({"ruff": '#!/bin/sh\nread name < .git/info/exclude; [ "$name" = bad.py ]\n'})
        self.write({".git/info/exclude": "bad.py\n"})
        self.passes("./ruff")
        self.write({".git/info/exclude": "bad.py\n# A comment\n"})
        self.assertTrue(self.passes("./ruff").is_replayed)
        self.write({".git/info/exclude": ""})
        self.assert_fails_as_bare("./ruff")

    def test_a_check_examines_the_file_that_it_overwrites(self):
        self.checkout({
            "evalmesh.toml": 'checks = ["./job"]\n',
            "job": "#!/bin/sh\ntest ! -s log && echo > log\n",
            "log": "",
        })
        self.passes("./job")
        self.assert_fails_as_bare("./job")

    @needs("ctest")
    def test_a_test_reads_a_file_beside_the_logs_of_ctest(self):
        data = "Testing/Temporary/data"
        self.checkout({"CTestTestfile.cmake": f"add_test(probe grep good {data})\n", data: "good"})
        self.passes("ctest")
        self.write({data: "bad"})
        self.assert_fails_as_bare("ctest")

    @needs("make")
    def test_a_recipe_keeps_a_backup(self):
        self.checkout({"Makefile": "all:\n\tcp -b title copy\n"})
        for _ in range(2):
            self.passes("make")
        self.assertEqual(self.read("copy~"), self.read("title"))

    @needs("ctest", "cargo", "cargo-nextest")
    def test_a_report_lies_among_the_runners_own_files(self):
        self.checkout(crate({
            "src/lib.rs": "#[test] fn probe() {}\n",
            ".config/nextest.toml": 'profile.default.junit.path = "report"\n',
            "CTestTestfile.cmake": "add_test(probe true)\n",
            "Testing/Temporary/CTestCostData.txt": "",
        }))
        log = "Testing/Temporary/CTestOutput.txt"
        for command, report in [("cargo nextest run", "target/nextest/default/report"),
                                (f"ctest -O {log}", log)]:
            for _ in range(2):
                self.passes(command)
                self.prepare(f"rm {report}")

    @needs("make")
    def test_the_value_of_a_variable_names_an_ambient_one(self):
        self.checkout({"Makefile": "all:\n\t@test $(FLAGS) = 1\n"})
        self.passes("make", FLAGS="$(BUILD_ID)", BUILD_ID="1")
        self.assert_fails_as_bare("make", FLAGS="$(BUILD_ID)", BUILD_ID="2")
