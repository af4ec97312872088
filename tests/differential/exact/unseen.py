"""A command depends on something, or changes something, for which a rule makes an exception."""

import os
import shutil
import subprocess
import sys
import tempfile

from .support import Case, crate, needs, sh, write

UNITTEST = f"{sys.executable} -m unittest"


def unit_test(expected):
    return {"test_one.py": f"""import unittest
class One(unittest.TestCase):
    def test(self): self.assertEqual(1, {expected})\n"""}


class Unseen(Case):
    def check_edit_behind_bytecode(self, settings, **variables):
        self.checkout(unit_test(1) | settings)
        # Bytecode that is no newer than its source is in doubt, which would hide the fault.
        self.prepare(f"sleep 0.05; {UNITTEST}", **variables)
        self.passes(UNITTEST, **variables)
        self.assertTrue(self.passes(UNITTEST, **variables).is_replayed)
        self.write(unit_test(22))
        self.assert_fails_as_bare(UNITTEST, **variables)

    def test_bytecode_has_a_prefix(self):
        self.check_edit_behind_bytecode({}, PYTHONPYCACHEPREFIX=f"{self.base}/bytecode")

    def test_bytecode_is_ignored(self):
        self.check_edit_behind_bytecode({"evalmesh.toml": 'ignore = ["*.pyc"]\n'})

    def test_the_directory_of_bytecode_is_a_link(self):
        for name in ["bytecode", "first"]:
            (self.base / name).mkdir()
        (self.base / "first/__pycache__").symlink_to("../bytecode")
        self.check_edit_behind_bytecode({})

    def test_git_remembers_the_entries_of_a_directory(self):
        self.checkout({"src/a.c": "", "lib/src/a.c": ""})
        self.prepare("git -C lib init -q; git -C lib add -A")
        for repository in ["lib", "."]:
            git = f"git --no-optional-locks -C {repository}"
            # git does not trust the time of a directory that is as new as its index.
            self.prepare(f"cd {repository}; git config core.untrackedCache true; "
                         "touch -d yesterday . *; git status; sleep 1.1; git status")
            self.passes(f"{git} status --short")
            self.write({f"{repository}/src/new.c": ""})
            self.assertIn("?? src/new.c", self.passes(f"{git} status --short").stdout)

    @needs("root", "unshare")
    def test_the_directory_of_a_scratch_file_has_become_read_only(self):
        self.checkout({"out/kept": "", "job": sh("echo ok > out/scratch && rm out/scratch")})
        self.passes("./job")
        under = """unshare --mount sh -c 'mount --bind -o ro out out && exec "$@"' sh"""
        self.assert_fails_as_bare("./job", under=under)

    @needs("root", "unshare")
    def test_the_directory_of_an_ignored_file_has_become_read_only(self):
        settings = {"evalmesh.toml": 'ignore = ["*.log"]\n'}
        self.checkout(settings | {"out/kept": "", "job": sh("echo ok > out/a.log")})
        self.passes("./job")
        under = """unshare --mount sh -c 'mount --bind -o ro out out && exec "$@"' sh"""
        self.assert_fails_as_bare("./job", under=under)

    @needs("cargo")
    def test_target_is_a_link_to_a_disk_that_is_gone(self):
        self.checkout(crate({"src/lib.rs": ""}))
        self.passes("cargo test -q")
        self.prepare("rm -r target")
        self.assertTrue(self.is_green("cargo test -q"))
        self.prepare("ln -s ../gone target")
        self.assertFalse(self.is_green("cargo test -q"))
        self.assert_fails_as_bare("cargo test -q")

    @needs("root", "setpriv")
    def test_a_recipe_copies_a_read_only_file(self):
        self.checkout({"out/kept": "", "Makefile": "test:\n\tcp title out/title\n"})
        self.prepare("chmod 444 title")
        under = "setpriv --bounding-set=-dac_override"
        self.passes("make test", under=under)
        self.assertFalse(self.is_green("make test", under))
        self.assert_fails_as_bare("make test", under=under)

    def test_a_script_of_the_project_has_the_name_of_a_helper(self):
        install = sh("[ -e .env ] && exit 1", "echo A=1 > .env")
        self.checkout({"install": install, "Makefile": "setup:\n\t./install\n"})
        self.passes("make setup")
        self.assert_fails_as_bare("make setup")

    def test_a_generated_script_climbs_to_the_system(self):
        job = sh('echo "\\$(dirname \\$0)/$(realpath --relative-to=. /usr/bin/true)" > start')
        for name in ["first", "deeper/second"]:
            self.checkout({"job": job}, name)
            self.passes("./job")
            self.prepare("sh ./start")

    def test_a_recipe_makes_a_link_with_cp(self):
        self.checkout({"Makefile": "test:\n\tcp -s title link\n"})
        self.passes("make test")
        self.assert_fails_as_bare("make test")

    def test_the_directory_of_a_log_is_gone(self):
        temporary = self.enterContext(tempfile.TemporaryDirectory())
        for number, logs in enumerate(["var/logs", f"{temporary}/logs"]):
            self.checkout({"evalmesh.toml": 'ignore = ["*.log"]\n', f"{logs}/test.log": "",
                           "Makefile": f"test:\n\techo ok > {logs}/test.log\n"}, f"{number}")
            self.passes("make test")
            self.prepare(f"rm -r {logs}")
            self.assert_fails_as_bare("make test")

    def test_a_recipe_copies_the_cache_of_python(self):
        recipe = f"all:\n\t{sys.executable} -c pass\n\tcp -r lib dist\n"
        self.checkout({"lib/a.py": "", "Makefile": recipe})
        self.passes("make")
        self.prepare("rm -r dist")
        self.write({"lib/__pycache__/a.pyc": "code"})
        self.passes("make")
        self.assertEqual(self.read("dist/__pycache__/a.pyc"), "code")

    def test_an_interpreter_gets_a_script_with_the_name_of_a_tool(self):
        self.checkout({"go": "import os\nassert not os.path.exists('out')\nopen('out', 'w')\n"})
        self.passes(f"{sys.executable} go build")
        self.assert_fails_as_bare(f"{sys.executable} go build")

    def test_a_temporary_directory_has_a_fixed_name(self):
        temporary = self.enterContext(tempfile.TemporaryDirectory())
        self.checkout({"Makefile": f"test:\n\tmkdir {temporary}/stage\n"})
        self.passes("make test")
        self.assertFalse(self.is_green("make test"))
        self.assert_fails_as_bare("make test")

    def test_a_check_leaves_a_temporary_directory_with_a_random_name(self):
        temporary = self.enterContext(tempfile.TemporaryDirectory())
        self.checkout({"Makefile": f"test:\n\t@mktemp -d {temporary}/XXX >/dev/null\n"})
        self.passes("make test")
        self.assertTrue(self.passes("make test").is_replayed)

    def test_a_report_can_no_longer_be_written(self):
        self.checkout({"job": sh("echo ok > reports/result"), "reports/result": ""})
        self.passes("./job")
        for change, is_green in [("rm reports/result", True), ("mkdir reports/result", False),
                                 ("rm -r reports", False), ("ln -s gone reports", False)]:
            self.prepare(change)
            self.assertEqual(self.is_green("./job"), is_green, change)

    def test_a_written_file_is_replaced_by_a_link(self):
        self.checkout({"real": "old\n", "job": sh("echo new > current", "ln -sf real current")})
        self.passes("./job")
        self.passes("./job")
        self.assertEqual(self.read("real"), "new\n")

    @needs("node")
    def test_a_check_needs_node_modules(self):
        self.checkout({"ask.js": "require('fs').accessSync('node_modules')",
                       "node_modules/lib/index.js": ""})
        self.passes("node --test ask.js")
        self.prepare("mv node_modules ../moved")
        self.assert_fails_as_bare("node --test ask.js")

    @needs("node")
    def test_a_script_asks_node_for_the_type_of_git(self):
        self.checkout({"ask.js": "console.log(require('fs').statSync('.git').isFile())"})
        self.passes("node ask.js")
        self.prepare("git init --quiet --separate-git-dir ../repository")
        self.assertEqual(self.passes("node ask.js").stdout, "true\n")

    def test_a_check_searches_the_cache_of_python(self):
        recipe = f"check:\n\t{sys.executable} -B module.py\n\t! grep -r -l __nam[e]__ lib\n"
        self.checkout({"module.py": "", "lib/other.py": "", "Makefile": recipe})
        self.passes("make check")
        self.write({"lib/__pycache__/other.pyc": "__name__"})
        self.assert_fails_as_bare("make check")

    def test_a_removed_directory_holds_an_ignored_file(self):
        self.checkout({"evalmesh.toml": 'ignore = ["*.log"]\n'})
        for _ in range(2):
            self.write({"build/app": "", "build/app.log": ""})
            self.passes("rm -r build")
            self.assertFalse((self.here / "build").exists())

    def test_an_old_directory_is_moved_after_chmod(self):
        self.checkout({"job": sh("chmod 755 stage", "mv stage dist")})
        for text in ["one", "two"]:
            self.prepare("rm -rf dist")
            self.write({"stage/file": text})
            self.passes("./job")
            self.assertEqual(self.read("dist/file"), text)

    def test_a_script_has_the_name_of_a_tool(self):
        for name in ["go", "make"]:
            self.checkout({name: sh("[ ! -f out ] && echo made > out")}, f"for-{name}")
            self.passes(f"./{name} build")
            self.assert_fails_as_bare(f"./{name} build")

    def test_a_script_of_the_project_has_a_profile_of_its_own(self):
        self.checkout({
            "evalmesh.toml": '[[profile]]\nprograms = ["generate"]\noverwrites_outputs = true\n',
            "generate": sh("[ -f out ]; echo made > out"),
        })
        self.passes("./generate")
        self.assertTrue(self.passes("./generate").is_replayed)

    def test_rm_in_a_recipe_reports_a_missing_file(self):
        self.checkout({"Makefile": "all:\n\t-rm out\n\techo ok > out\n"})
        self.assertIn("cannot remove", self.passes("make").stderr)
        self.assertNotIn("cannot remove", self.passes("make").stderr)

    def test_a_verbose_rm_in_a_recipe_reports_what_it_removes(self):
        self.checkout({"Makefile": "all:\n\trm -fv out\n\techo ok > out\n"})
        self.passes("make")
        self.assertIn("removed", self.passes("make").stdout)

    @needs("cmake")
    def test_cmake_finds_a_package_beside_the_path(self):
        write(self.base, {"env/lib/cmake/Foo/FooConfig.cmake": "", "env/bin/unused": ""})
        self.checkout({"CMakeLists.txt": """cmake_minimum_required(VERSION 3.16)
project(app NONE)\nfind_package(Foo QUIET)\nmessage(STATUS "found: ${Foo_FOUND}")\n"""})
        path = os.path.dirname(shutil.which("cmake")) + os.pathsep + os.defpath
        for _ in range(3):
            done = self.passes("cmake -B build", PATH=path)
        self.assertTrue(done.is_replayed, done)
        done = self.passes("cmake -B build", PATH=f"{self.base}/env/bin:{path}")
        self.assertIn("found: 1", done.stdout)

    @needs("cmake", "ctest")
    def test_the_list_of_failed_tests_has_changed(self):
        self.checkout({"two": "", "CMakeLists.txt": """cmake_minimum_required(VERSION 3.16)
project(app NONE)\nenable_testing()
add_test(one test -f ../one)\nadd_test(two test -f ../two)\n"""})
        self.prepare("cmake -B build && ! ctest --test-dir build && mv two one")
        self.passes("ctest --test-dir build --rerun-failed")
        self.prepare("! ctest --test-dir build")
        self.assertFalse(self.is_green("ctest --test-dir build --rerun-failed"))

    @needs("root", "unshare", "ip", "hostname")
    def test_settings_of_the_kernel_are_changed(self):
        self.checkout({})
        setting = "/proc/sys/net/ipv4/ip_default_ttl"
        for change, show in [(f"sh -c 'echo %s > {setting}'", f"cat {setting}"),
                             ("ip link set lo txqueuelen %s", "ip link show lo"),
                             ("hostname host-%s", "hostname")]:
            once = f'{change % 77}; "$EVALMESH" run {change % 99}'
            self.write({"job": sh(once, once, show)})
            self.assertRegex(self.prepare("unshare --net --uts ./job"), r"\b99\b")

    def test_another_process_gets_a_priority(self):
        self.checkout({})
        with subprocess.Popen(["sleep", "100"]) as other:
            try:
                change = f"import os; os.setpriority(os.PRIO_PROCESS, {other.pid}, 19)"
                for _ in range(2):
                    self.assertFalse(self.passes(f"{sys.executable} -c '{change}'").is_replayed)
                self.assertEqual(os.getpriority(os.PRIO_PROCESS, other.pid), 19)
            finally:
                other.kill()

    def test_binary_output_depends_on_whether_it_can_seek(self):
        self.checkout({"pack.py": "import sys; print('\\0', sys.stdout.seekable())"})
        self.passes(f"{sys.executable} pack.py")
        self.passes(f"{sys.executable} pack.py > ../packed")
        self.assertEqual((self.base / "packed").read_text(), "\0 True\n")

    def test_a_relative_link_leads_to_the_system(self):
        for name in ["first", "deeper/second"]:
            self.checkout({}, name)
            self.passes("ln -sr /usr/bin/env tool")
            self.assertTrue((self.here / "tool").exists())

    def test_a_link_leads_to_the_directory_of_its_reader(self):
        self.checkout({"job": sh("cd data", "cat ../here/title")})
        self.prepare("ln -s /proc/self/cwd here")
        for text in ["one", "two"]:
            self.write({"data/title": text})
            self.assertEqual(self.passes("./job").stdout, text)

    @needs("cargo")
    def test_a_macro_keeps_a_file_in_a_directory_with_the_name_of_its_crate(self):
        package = '[package]\nname = "{}"\nversion = "1.0.0"\nedition = "2021"\n'
        self.checkout(crate({
            "src/lib.rs": "",
            "make/Cargo.toml": package.format("make") + "[lib]\nproc-macro = true\n",
            "make/src/lib.rs": """use proc_macro::TokenStream;
#[proc_macro] pub fn settings(none: TokenStream) -> TokenStream {
if !std::path::Path::new("user/ini").exists() { std::fs::write("user/ini", "new").unwrap() } none }
""",
            "user/Cargo.toml": package.format("user") + '[dependencies]\nmake.path = "../make"\n',
            "user/src/lib.rs": "make::settings!();",
        }, '[dependencies]\nuser.path = "user"\n'))
        self.passes("cargo build --release")
        self.write({"user/ini": "edited"})
        self.prepare("rm -r target")
        self.passes("cargo build --release")
        self.assertEqual(self.read("user/ini"), "edited")
