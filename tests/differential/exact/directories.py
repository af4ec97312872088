"""An answer depends on a directory being there, or not being there."""

import os
import struct
import sys
import tempfile

from .support import Case, needs, sh


class Directories(Case):
    def test_a_move_makes_the_paths_of_a_tree_too_long(self):
        name = "x" * 199
        below = "/".join([name] * 20)
        pack = sh(f"mkdir -p a/{below}", f"mv file a/{below}", f"mv a {name}")
        for checkout in ["first", "second"]:
            self.checkout({"file": "", "pack": pack}, checkout)
            self.passes("./pack")
            found = self.prepare(f"find {name} -name file -printf %f; rm -r {name}")
            self.assertEqual(found, "file", checkout)

    @needs("make")
    def test_a_recipe_removes_the_directory_that_it_has_once_made(self):
        self.checkout({
            ".gitignore": "/dist\n",
            "pages/one": "",
            "Makefile": "all:\n\trm -rf dist; cp -r pages dist\n",
        })
        self.passes("make")
        self.write({"pages/two": ""})
        self.passes("make")
        self.prepare("rm pages/two")
        self.passes("make")
        self.assertEqual(self.prepare("ls dist"), "one\n")

    @needs("make", "cc")
    def test_a_header_is_in_a_directory_that_the_first_build_has_made(self):
        files = {
            "defaults/config.h": "#define STATUS 0\n",
            "a.c": "#include <config.h>\nint main(void) { return STATUS; }\n",
            "Makefile": "test:\n\tmkdir -p build; cc -Ibuild -Idefaults a.c -o build/a; build/a\n",
        }
        self.checkout(files)
        self.passes("make test")
        self.checkout(files | {"build/config.h": "#define STATUS 1\n"}, "second")
        self.assert_fails_as_bare("make test")

    def test_the_directory_of_a_scratch_file_is_missing(self):
        self.checkout({"job": sh("set -e", "echo > scratch/out", "rm scratch/out")})
        self.prepare("mkdir scratch")
        self.passes("./job")
        self.prepare("rmdir scratch")
        self.assert_fails_as_bare("./job")

    def test_the_target_of_a_symbolic_link_appears(self):
        self.checkout({"job": sh("cp -r assets/. dist || true")})
        self.prepare("ln -s vendor assets")
        self.passes("./job")
        self.write({"vendor/one": ""})
        self.passes("./job")
        self.assertEqual(self.prepare("ls dist"), "one\n")

    def test_a_directory_on_the_way_becomes_a_symbolic_link(self):
        self.checkout({"lib/src/one": "", "job": sh("cd lib/src", "pwd -P")})
        self.passes("./job")
        self.prepare("mv lib core; ln -s core lib")
        self.assertEqual(self.passes("./job").stdout, f"{self.here}/core/src\n")

    def test_the_current_directory_is_entered_through_a_symbolic_link(self):
        self.checkout({"a/title": "inner\n", "a/b/job": sh("cd ..", "cat title")})
        self.prepare("ln -s a/b link")
        for way, title in [("a/b", "inner\n"), ("link", "first\n")]:
            self.assertEqual(self.prepare(f'cd {way} && "$EVALMESH" run ./job'), title)

    def test_a_script_finds_bytecode(self):
        self.checkout({
            "dist/module.py": "",
            "verify.py": 'import glob\nassert not glob.glob("dist/*/*.pyc")\n',
        })
        self.passes(f"{sys.executable} verify.py")
        self.prepare(f"{sys.executable} -m compileall dist")
        self.assert_fails_as_bare(f"{sys.executable} verify.py")

    @needs("root")
    def test_owners_and_groups_are_as_after_the_bare_command(self):
        self.checkout({"file": ""})
        for command, before in [
            ("install -d -m 2775 out", "true"),
            ("chmod g+s out", "mkdir out"),
            ("chmod g-s out", "mkdir -m 2755 out"),
            ("install -g 1 file out", "true"),
            ("chgrp 1 out", "touch out"),
            ("chown 0 out", "touch out; chown 1 out"),
        ]:
            with self.subTest(command):
                states = set()
                for run in [self.bare, self.passes, self.passes]:
                    self.prepare(f"rm -rf out; {before}")
                    run(command)
                    states.add(self.prepare("stat -c '%a %u %g' out"))
                self.assertEqual(len(states), 1, states)

    def test_a_default_acl_decides_the_mode_of_an_output(self):
        self.checkout({})
        self.passes("cp title copy")
        entries = [struct.pack("<HHi", *entry, -1) for entry in [(1, 7), (4, 7), (32, 0)]]
        os.setxattr(self.here, "system.posix_acl_default", struct.pack("<I", 2) + b"".join(entries))
        self.prepare("rm copy")
        self.passes("cp title copy")
        self.assertEqual(self.prepare("stat -c %a copy"), "640\n")

    @needs("make")
    def test_a_check_is_given_the_directory_of_its_report(self):
        reports = self.enterContext(tempfile.TemporaryDirectory())
        self.checkout({"Makefile": "test:\n\techo passed > $(OUT)/report\n"})
        for argument, variables in [(f"OUT={reports}", {}), ("", {"OUT": reports})]:
            for _ in range(2):
                self.passes(f"make test {argument}", **variables)
                self.prepare(f"rm {reports}/report")

    @needs("make")
    def test_a_recipe_makes_a_link_that_is_there(self):
        self.checkout({"Makefile": "plain:\n\tln -s title a\n"
                                   "forced:\n\tln -sf title b; rm -f c; ln -s title c\n"})
        self.passes("make plain")
        self.assert_fails_as_bare("make plain")
        self.passes("make forced")
        self.assertTrue(self.passes("make forced").is_replayed)

    @needs("make")
    def test_a_recipe_makes_a_directory_anew(self):
        self.checkout({"Makefile": "all:\n\trm -rf dist; umask 22; mkdir dist\n"})
        for mode in [755, 700]:
            self.prepare(f"mkdir -p dist; chmod {mode} dist")
            self.passes("make")
        self.assertEqual(self.prepare("stat -c %a dist"), "755\n")
