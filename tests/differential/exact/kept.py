"""A build tool keeps a file that a clean build would write."""

import tempfile

from .support import EVALMESH, Case, crate, needs, sh

CHECKS_CONFIG = "test: config\n\tgrep good config\n"


class Kept(Case):
    def is_green(self):
        return self.shell('"$EVALMESH" ran make test', RUN=f"{EVALMESH} run").status == 0

    @needs("make")
    def test_a_changed_side_product_is_not_green(self):
        makefile = "test: stamp\n\tgrep good config\nstamp:\n\techo good > config\n\techo > $@\n"
        self.checkout({"Makefile": makefile})
        self.passes("make test")
        self.assertTrue(self.is_green())
        for change in ["echo bad > config", "rm config"]:
            self.prepare(change)
            self.assertFalse(self.is_green(), change)

    @needs("make")
    def test_a_configured_file_is_not_overwritten(self):
        recipe = "config:\n\techo good > t\n\tcat t > $@\n\trm t\n"
        self.checkout({"Makefile": CHECKS_CONFIG + recipe, "configure": sh("echo bad > config")})
        self.passes("make test")
        self.passes("./configure")
        self.assert_fails_as_bare("make test")

    @needs("make")
    def test_a_touched_order_only_prerequisite_outdates_nothing(self):
        recipe = "V = good\nconfig: | title\n\tsed s/first/$V/ title > $@\n"
        self.checkout({"Makefile": CHECKS_CONFIG + recipe})
        self.passes("make test")
        self.passes("make -B config V=bad")
        self.outdate("config", "title")
        self.assert_fails_as_bare("make test")

    @needs("make")
    def test_a_target_in_a_temporary_directory_counts(self):
        out = self.enterContext(tempfile.TemporaryDirectory()) + "/a"
        self.checkout({"Makefile": f"test: {out}\n\tgrep good $<\n{out}:\n\techo good > $@\n"})
        self.passes("make -s test")
        self.prepare(f"echo bad > {out}")
        self.assert_fails_as_bare("make -s test")

    @needs("make")
    def test_a_stamp_stands_for_all_lines_of_its_recipe(self):
        out = self.enterContext(tempfile.TemporaryDirectory()) + "/a"
        self.checkout({"Makefile": f"test: stamp\nstamp:\n\techo > {out}\n\ttouch $@\n"})
        self.passes("make -s test")
        self.prepare(f"rm stamp {out}")
        self.passes("make -s test")
        self.prepare(f"test -f {out}")

    @needs("make")
    def test_a_stamp_stands_for_a_file_in_the_cache_or_an_empty_directory(self):
        self.env["HOME"] = str(self.base / "home")
        (self.base / "home/.cache/sdk").mkdir(parents=True)
        temporary = self.enterContext(tempfile.TemporaryDirectory())
        places = [("file", "echo >", "~/.cache/sdk/a"), ("folder", "mkdir", f"{temporary}/a")]
        for name, making, out in places:
            with self.subTest(name):
                recipe = f"\t{making} {out}\n\ttouch $@\n"
                self.checkout({"Makefile": f"test: stamp\nstamp:\n{recipe}"}, name)
                self.passes("make -s test")
                self.prepare(f"rm -r stamp {out}")
                self.passes("make -s test")
                self.prepare(f"test -e {out}")

    @needs("make")
    def test_an_output_is_not_restored_without_the_record_of_its_build(self):
        record = self.enterContext(tempfile.TemporaryDirectory()) + "/record"
        recipe = f"cmp -s source {record} || {{ cp source output; cp source {record}; }}"
        self.checkout({"Makefile": f"test:\n\t{recipe}\n\tcat output\n", ".gitignore": "output"})
        for text in "121212":
            self.write({"source": text})
            self.assertEqual(self.passes("make -s test").stdout, text)

    def check_product_of_a_script(self, body, has_b):
        """`body` makes something of `board`. The shell line `has_b` tells whether that was b."""
        script = f"""fn main() {{ println!("cargo:rerun-if-env-changed=BOARD");
let board = std::env::var("BOARD").unwrap(); {body} }}"""
        files = crate({"build.rs": script, "src/lib.rs": "#[test] fn probe() {}\n"})
        self.checkout(files | {".gitignore": "/target\n/gen*\n"})
        for board in "ababa":
            self.passes("cargo test -q", BOARD=board)
        self.prepare(f"cargo test -q && {has_b}", BOARD="b")

    @needs("cargo")
    def test_a_link_of_a_script_is_not_restored_without_its_build(self):
        body = """let _ = std::fs::remove_file("gen");
std::os::unix::fs::symlink(board, "gen").unwrap();"""
        self.check_product_of_a_script(body, 'test "$(readlink gen)" = b')

    @needs("cargo")
    def test_a_directory_of_a_script_is_not_restored_without_its_build(self):
        body = """for old in ["gen-a", "gen-b"] { let _ = std::fs::remove_dir(old); }
std::fs::create_dir(format!("gen-{board}")).unwrap();"""
        self.check_product_of_a_script(body, "test -d gen-b")

    @needs("make", "cargo")
    def test_a_stamp_of_the_shell_is_not_restored_without_its_build(self):
        makefile = "test:\n\ttest -f built || { cargo build -q && touch built; }\n"
        self.checkout(crate({"src/lib.rs": "", "Makefile": makefile}))
        self.passes("make test")
        self.prepare("rm -r built target")
        self.passes("make test")
        self.prepare("test -d target")

    @needs("make")
    def test_a_half_removed_build_is_not_green(self):
        recipe = "config: stamp\nstamp:\n\techo good > config; ln -sf nowhere link; echo > $@\n"
        self.checkout({"Makefile": CHECKS_CONFIG + recipe})
        self.passes("make test")
        for name in ["config", "link"]:
            self.assertTrue(self.is_green())
            self.prepare(f"mv {name} ..")
            self.assertFalse(self.is_green(), name)
            self.prepare(f"mv ../{name} .")

    @needs("make", "cc")
    def test_a_time_macro_in_a_precompiled_header_is_found(self):
        self.checkout({"p.h": "#define WHEN __TIME__\n", "a.c": '#include "p.h"\nchar *t = WHEN;',
                       "Makefile": "a.o: p.h.gch\np.h.gch: p.h\n\tcc p.h\n"})
        for _ in range(3):
            self.assertFalse(self.passes("make").is_replayed)
            self.prepare("rm a.o")

    @needs("make")
    def test_a_file_that_was_reset_behind_its_stamp_stays(self):
        makefile = "test: stamp\n\tgrep good config\nstamp:\n\techo good > config; echo > $@\n"
        self.checkout({"Makefile": makefile, "config": "bad"})
        self.passes("make test")
        self.write({"config": "bad"})
        self.assertFalse(self.is_green())
        self.assert_fails_as_bare("make test")
