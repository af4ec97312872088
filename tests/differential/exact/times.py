"""make goes by the time of something whose content says nothing: a directory, or a stamp."""

from .support import Case, needs

TARGETS = {
    "directory": "env",
    "stamp among packages": "node_modules/.stamp",
    "stamp outside": "../stamp",
}


class Times(Case):
    def install(self, name, target):
        """A checkout in which a bare make has installed `good` as `copy`. Only that passes."""
        self.checkout({
            ".gitignore": "/env\n/node_modules\n/copy\n",
            "wanted": "good\n",
            "Makefile": f"test: {target}\n\tgrep good copy\n{target}: wanted\n"
                        "\tmkdir -p env node_modules\n"
                        "\tgrep . wanted && cp wanted copy && touch $@\n",
        }, name.replace(" ", "-"))
        self.prepare("make")

    @needs("make")
    def test_touch_makes_an_outdated_target_again(self):
        for name, target in TARGETS.items():
            with self.subTest(name):
                self.install(name, target)
                self.prepare("echo bad > wanted; touch -d yesterday wanted")
                self.passes("make test")
                self.assertTrue(self.passes("make test").is_replayed)
                self.outdate(target, "wanted")
                self.assert_fails_as_bare("make test")

    @needs("make")
    def test_touch_of_a_target_avoids_its_failing_recipe(self):
        self.install("first", "env")
        self.write({"wanted": ""})
        self.outdate("env", "wanted")
        for _ in range(2):
            self.assertEqual(self.observed("make test").status, 2)
        self.assertTrue(self.observed("make test").is_replayed)
        self.outdate("wanted", "env")
        self.assert_passes_as_bare("make test")

    @needs("make")
    def test_a_directory_is_a_prerequisite(self):
        self.checkout({
            ".gitignore": "/out\n",
            "data/a": "old\n",
            "Makefile": "out: data\n\tcat data/a > out\n",
        })
        self.passes("make")
        self.write({"data/a": "new\n"})
        self.passes("make")
        self.assertEqual(self.read("out"), "old\n")
        self.outdate("out", "data")
        self.passes("make")
        self.assertEqual(self.read("out"), "new\n")

    @needs("make")
    def test_a_prerequisite_is_read_only_by_another_job(self):
        self.checkout({
            ".gitignore": "/one\n/two\n",
            "shared": "old\n",
            "Makefile": "all: one two\none:\n\tcp shared one\ntwo: shared\n\techo made > two\n",
        })
        self.passes("make")
        self.prepare("rm one")
        self.passes("make")
        self.outdate("one", "shared")
        self.passes("make")
        self.prepare("make --question two")

    @needs("make")
    def test_a_job_gets_only_the_newer_prerequisites(self):
        self.checkout({
            ".gitignore": "/app\n",
            "a": "one\n", "b": "TODO\n", "banned": "FIXME\n",
            "Makefile": "app: a b\n\t! grep -f banned $?\n\tcat $^ > $@\n",
        })
        self.passes("make")
        self.write({"banned": "TODO\n", "a": "two\n"})
        self.outdate("app", "a")
        self.passes("make")
        self.outdate("app", "b")
        self.assert_fails_as_bare("make")

    @needs("make", "cc")
    def test_a_flag_in_the_makefile_is_changed_back(self):
        makefile = "test: app\n\t./app\napp: app.c\n\tcc -DSTATUS={} app.c -o app\n"
        self.checkout({
            ".gitignore": "/app\n",
            "app.c": "int main(void) { return STATUS; }\n",
            "Makefile": makefile.format(0),
        })
        self.passes("make test")
        self.write({"Makefile": makefile.format(1)})
        self.prepare("rm app")
        self.passes("make app")
        self.write({"Makefile": makefile.format(0)})
        self.assert_fails_as_bare("make test")

    @needs("make", "cc")
    def test_a_source_is_changed_back_and_hits(self):
        source = "int main(void) { return 0; }\n"
        self.checkout({
            ".gitignore": "/app\n/app.o\n",
            "app.c": source,
            "Makefile": "test: app\n\t./app\napp: app.o\n",
        })
        self.passes("make test")
        for text in ["int more;\n" + source, source]:
            self.write({"app.c": text})
            self.outdate("app", "app.c")
            done = self.passes("make test")
        self.assertTrue(done.is_replayed, done)

    @needs("make", "cc")
    def test_ran_is_not_green_once_a_build_of_another_goal_is_outdated(self):
        self.checkout({
            ".gitignore": "/app\n",
            "app.c": "int main(void) { return STATUS; }\n",
            "Makefile": "S = 1\ntest: app\n\t./app\ndebug: S = 0\ndebug: app\n"
                        "app: app.c\n\tcc -DSTATUS=$(S) app.c -o app\n",
        })
        self.prepare('"$EVALMESH" run make debug && "$EVALMESH" run make test')
        self.prepare('"$EVALMESH" ran make test')
        self.outdate("app", "app.c")
        self.assertEqual(self.shell('"$EVALMESH" ran make test').status, 1)

    def test_a_replay_of_chmod_keeps_the_time(self):
        self.checkout({"app": ""})
        for _ in range(2):
            self.prepare("chmod 644 app; touch -d @1000000000 app")
            done = self.passes("chmod 755 app")
        self.assertTrue(done.is_replayed, done)
        self.assertEqual(self.prepare("stat -c '%a %Y' app"), "755 1000000000\n")

    def test_a_time_is_copied(self):
        self.checkout({})
        for source, script in [
            ("../in", "cp -p ../in out"),
            ("in", "cp -p in out; rm in"),
            ("in", "touch -r in out"),
            ("out", "cp -p out saved; echo > out; mv saved out"),
        ]:
            with self.subTest(script):
                for time in [1000, 2000, 2000]:
                    self.prepare(f"rm -f out; touch -d @{time} {source}")
                    done = self.passes(f"sh -c '{script}'")
                    self.assertEqual(self.prepare("stat -c %Y out"), f"{time}\n")
                self.assertTrue(done.is_replayed, done)

    @needs("make")
    def test_a_target_has_its_former_bytes_but_is_up_to_date(self):
        for name, recipe in [("read", "cat in > out"), ("unread", "echo made > out")]:
            with self.subTest(name):
                self.checkout({"in": "made\n", "Makefile": f"out: in\n\t{recipe}\n"}, name)
                for _ in range(2):
                    self.prepare("echo mine > out; touch -d yesterday out")
                    done = self.passes("make")
                self.assertTrue(done.is_replayed, done)
                self.write({"out": "mine\n"})
                self.passes("make")
                self.assertEqual(self.read("out"), "mine\n")

    @needs("make")
    def test_touch_of_a_source_whose_mode_is_set(self):
        makefile = "test: out\n\tchmod 644 in\n\tgrep good out\nout: in\n\tcat in > out\n"
        self.checkout({"in": "bad\n", "Makefile": makefile})
        self.prepare("chmod 644 in; echo good > out")
        self.passes("make test")
        self.assertTrue(self.passes("make test").is_replayed)
        self.outdate("out", "in")
        self.assert_fails_as_bare("make test")

    @needs("ninja")
    def test_a_source_is_newer_than_the_log_of_ninja(self):
        rules = "rule copy\n command = cp in out\nbuild out: copy in\n"
        self.checkout({"in": "", "build.ninja": rules})
        self.passes("ninja")
        self.assertIn("no work", self.passes("ninja").stdout)
        self.outdate(".ninja_log", "in")
        self.outdate("in", "out")
        self.assertIn("cp in out", self.passes("ninja").stdout)

    @needs("ninja", "cc", "x86-64")
    def test_a_restored_object_keeps_its_origin_when_ninja_takes_its_dependencies(self):
        self.checkout({"a.c": "", "build.ninja": (
            "rule cc\n command = cat title; cc -MD -c a.c\n deps = gcc\n depfile = a.d\n"
            "build a.o: cc a.c\n")})
        self.passes("ninja")
        self.prepare("rm a.o .ninja_*")
        self.retitle()
        self.assertEqual(self.passes("ninja").cached_parts, 1)
        self.assertNotIn("this directory only", self.passes("ninja").stderr)
