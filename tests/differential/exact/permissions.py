"""The mode of a file or a directory, or the flags of its mount, stand in a command's way."""

import sys

from .support import OBEYING_MODES, Case, crate, needs, sh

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
        commands = ["test -w ..", f"{sys.executable} nameless.py .."]
        self.checkout({"nameless.py": NAMELESS}, "one/app")
        for command in commands:
            self.obeys(command)
        self.checkout({"nameless.py": NAMELESS}, "two/app")
        for command in commands:
            self.assertTrue(self.obeys(command).is_replayed)
        self.prepare("chmod 555 ..")
        for command in commands:
            self.assert_fails_as_bare(command, under=OBEYING_MODES)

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
