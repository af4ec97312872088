"""The mode of a file or a directory, or the flags of its mount, stand in a command's way."""

import sys

from .support import OBEYING_MODES, SHELL_DELAY, Case, crate, needs, sh

NAMELESS = "import sys, tempfile; tempfile.TemporaryFile(dir=sys.argv[1]).close()\n"


def mounted(path, flag):
    """The command under which a directory has this flag."""
    mount = f"mount --bind {path} {path} && mount -o remount,bind,{flag} {path}"
    return f"""unshare --mount sh -c '{mount} && cd "$PWD" && exec "$@"' sh"""


class Permissions(Case):
    def obeys(self, command):
        return self.passes(command, under=OBEYING_MODES)

    @needs("root", "setpriv")
    def test_a_clean_up_makes_its_directories_writable_first(self):
        self.checkout({"job": sh("chmod -R u+w deps", "rm -r deps")})
        for _ in range(3):
            self.prepare("mkdir -p deps/a; echo > deps/a/file; chmod -R a-w deps")
            self.obeys("./job")
            self.assertFalse((self.here / "deps").exists())

    @needs("root", "setpriv")
    def test_a_file_to_be_removed_is_another_users_in_a_sticky_directory(self):
        under = OBEYING_MODES + ",-fowner"
        self.checkout({"job": sh("rm -f out/a 2> /dev/null; true"), "out/kept": ""})
        self.prepare("chmod 1777 out; chown 1234 out; echo > out/a")
        self.passes("./job", under=under)
        self.prepare("echo > out/a; chown 1234 out/a")
        self.passes("./job", under=under)

    @needs("root", "setpriv")
    def test_an_unreadable_directory_to_be_removed_is_not_empty(self):
        self.checkout({"job": sh("rmdir out 2> /dev/null; true")})
        for mode, entry in [(700, "out"), (300, "out"), (300, "out/a")]:
            self.prepare(f"mkdir -p {entry}; chmod {mode} out")
            self.obeys("./job")
            self.assertEqual((self.here / "out").exists(), entry != "out")
        self.prepare("rmdir out/a")
        self.obeys("./job")
        self.assertFalse((self.here / "out").exists())

    @needs("root", "setpriv")
    def test_an_unreadable_file_has_another_size(self):
        self.checkout({"log": "text"})
        self.prepare("chmod 000 log")
        self.obeys("test -s log")
        self.write({"log": ""})
        self.assert_fails_as_bare("test -s log", under=OBEYING_MODES)

    @needs("root", "setpriv")
    def test_an_unreadable_file_is_opened_up(self):
        self.checkout({"job": sh("mv in out", "chmod 644 out")})
        for text in ["one", "other"]:
            self.prepare(f"rm -f out; printf {text} > in; chmod 000 in")
            self.obeys("./job")
            self.assertEqual(self.read("out"), text)

    @needs("root", "setpriv")
    def test_the_directory_of_an_output_is_closed_afterwards(self):
        job = sh("echo new > dist/old; echo new > dist/new", "chmod 644 dist")
        for name in ["first", "second"]:
            self.checkout({"job": job, "dist/old": "old\n"}, name)
            self.obeys("./job")
            self.assertEqual([self.read("dist/old"), self.read("dist/new")], ["new\n"] * 2)

    @needs("root", "setpriv")
    def test_a_command_only_asks_whether_it_can_write_to_the_parent(self):
        ask = "import os; assert os.access('..', os.W_OK, follow_symlinks=False)"
        python = sys.executable
        commands = ["test -w ..", f"{python} nameless.py ..", f'{python} -c "{ask}"']
        self.checkout({"nameless.py": NAMELESS}, "one/app")
        for command in commands:
            self.obeys(command)
        self.checkout({"nameless.py": NAMELESS}, "two/app")
        for command in commands:
            self.assertTrue(self.obeys(command).is_replayed)
        self.prepare("chmod 555 ..")
        for command in commands:
            self.assert_fails_as_bare(command, under=OBEYING_MODES)

    @needs("root", "setpriv")
    def test_the_home_has_become_read_only(self):
        home = self.base / "home"
        home.mkdir()
        self.env["HOME"] = str(home)
        self.checkout({"job": sh("echo > ~/probe && rm ~/probe")})
        self.obeys("./job")
        home.chmod(0o555)
        self.assert_fails_as_bare("./job", under=OBEYING_MODES)

    @needs("root", "setpriv")
    def test_a_directory_whose_mode_is_set_has_another_owner(self):
        under = OBEYING_MODES + ",-fowner"
        self.checkout({"job": sh("chmod 700 out"), "out/kept": ""})
        self.passes("./job", under=under)
        self.prepare("chmod 755 out; chown 1234 out")
        self.assert_fails_as_bare("./job", under=under)

    @needs("root", "setpriv")
    def test_a_command_that_protects_its_checkout_for_a_while_hits(self):
        self.checkout({"job": sh("chmod 555 .", "(echo > a) 2> /dev/null", "chmod 755 .")})
        self.obeys("./job")
        self.assertTrue(self.obeys("./job").is_replayed)

    def test_a_whole_hits_that_makes_the_scratch_directory_of_its_replayed_part(self):
        job = sh("cat title", "mkdir ../scratch", "$RUN ./inner", "rm -r ../scratch")
        inner = sh(SHELL_DELAY, "echo > ../scratch/a", "rm ../scratch/a")
        self.checkout({"job": job, "inner": inner})
        self.passes("./job")
        self.retitle()
        self.assertEqual(self.passes("./job").cached_parts, 1)
        self.assertTrue(self.passes("./job").is_replayed)

    @needs("root", "unshare")
    def test_a_directory_that_is_only_asked_for_is_mounted_read_only(self):
        self.checkout({"nameless.py": NAMELESS, "out/kept": ""})
        for command in ["test -w out", f"{sys.executable} nameless.py out"]:
            self.passes(command)
            self.assert_fails_as_bare(command, under=mounted("out", "ro"))

    @needs("root", "unshare")
    def test_the_programs_of_the_project_cannot_run(self):
        self.checkout({"job": sh("true")})
        self.passes("sh -c ./job")
        self.assert_fails_as_bare("sh -c ./job", under=mounted(self.here, "noexec"))

    @needs("cargo", "root", "unshare")
    def test_the_programs_in_target_cannot_run(self):
        self.checkout(crate({"src/lib.rs": ""}))
        self.passes("cargo test -q --lib")
        self.assert_fails_as_bare("cargo test -q --lib", under=mounted("target", "noexec"))
