"""Something that is no longer in the project, or never was, names the path of a checkout."""

import sys

from .support import Case, needs, sh, write


class Outside(Case):
    def test_a_file_outside_names_the_first_checkout(self):
        home = self.base / "home"
        files = {"value": "good\n", "job": sh('grep good "$(cat ~/.site)"')}
        write(home, {".site": f"{self.base}/first/value\n"})
        self.checkout(files)
        self.passes("./job", HOME=str(home))
        self.write({"value": "bad\n"})
        self.checkout(files, "second")
        self.assert_fails_as_bare("./job", HOME=str(home))

    def test_a_file_that_names_the_first_checkout_is_removed_by_the_command(self):
        files = {
            "value": "good\n",
            "queue": f"{self.base}/first/value\n",
            "job": sh("set -e", "read -r path < queue", 'grep good "$path"', "rm queue"),
        }
        self.checkout(files)
        self.passes("./job")
        self.write({"value": "bad\n"})
        self.checkout(files, "second")
        self.assert_fails_as_bare("./job")

    def test_settings_apply_only_to_the_checkouts_in_one_directory(self):
        home = self.base / "home"
        write(home, {".tool.toml": f'strict = "{self.base}/work"\n'})
        files = {"job": sh("here=$(pwd)", '! grep -qF "${here%/*}" ~/.tool.toml')}
        self.checkout(files, "play/first")
        self.passes("./job", HOME=str(home))
        self.checkout(files, "play/second")
        self.assertTrue(self.passes("./job", HOME=str(home)).is_replayed)
        self.checkout(files, "work/third")
        self.assert_fails_as_bare("./job", HOME=str(home))

    @needs("make", "cc")
    def test_a_dependency_file_escapes_the_path_of_a_checkout(self):
        files = {"a.c": "int a;\n", "Makefile": 'a.o: a.c\n\tcc -MMD -c "$(CURDIR)/a.c"\n'}
        self.checkout(files, "my app")
        self.passes("make -s")
        self.checkout(files, "second")
        self.passes("make -s")
        self.assertIn("second/a.c", self.read("a.d"))

    def test_a_script_lacks_the_quotes_that_the_second_checkout_needs(self):
        files = {"job": sh("test -d `pwd`")}
        self.checkout(files)
        self.passes("./job")
        self.checkout(files, "my app")
        self.assert_fails_as_bare("./job")

    def test_a_script_in_bin_is_no_installed_one(self):
        self.checkout({})
        script = f'import os\nassert os.environ["EDITOR"] == "ed", "{self.here}"\n'
        self.write({"bin/job.py": script})
        self.passes(f"{sys.executable} bin/job.py", EDITOR="ed")
        self.assert_fails_as_bare(f"{sys.executable} bin/job.py", EDITOR="vi")
