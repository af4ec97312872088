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
