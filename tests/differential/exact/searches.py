"""A command searches directories, and would find something else in another place or run."""

import sys
import tempfile

from .support import Case, crate, needs, sh, write

# Like a linter, it takes the nearest file of settings, and may stop at the home directory.
LINT = sh("""dir=$(pwd -P)
while :; do
    for name in .lintrc lint.toml; do [ -f "$dir/$name" ] && exec cat "$dir/$name"; done
    [ -z "$dir" ] || [ "$dir" = "${STOP:-}" ] && exec echo default
    dir=${dir%/*}
done""")
COMMIT = "git -c user.name=a -c user.email=a@example.org commit --quiet --message=a"


class Searches(Case):
    def assert_lints(self, expected_by_checkout, **variables):
        for name, expected in expected_by_checkout.items():
            self.checkout({"lint": LINT}, name)
            done = self.passes("./lint", HOME=f"{self.base}/home", **variables)
            self.assertEqual(done.stdout, f"{expected}\n", name)

    def test_settings_in_the_home_apply_to_the_checkouts_in_it(self):
        write(self.base, {"home/.lintrc": "home\n"})
        self.assert_lints({"out/app": "default", "home/app": "home", "other/app": "default"})

    def test_settings_in_the_home_do_not_apply_outside(self):
        write(self.base, {"home/.lintrc": "home\n"})
        self.assert_lints({"home/src/app": "home", "out/src/app": "default"})

    def test_nearer_settings_hide_those_in_the_home(self):
        write(self.base / "home", {".lintrc": "home\n", "a/.lintrc": "a\n", "b/lint.toml": "b\n"})
        self.assert_lints({"home/app": "home", "home/a/app": "a", "home/b/app": "b"})

    def test_a_search_that_ends_at_the_home_is_longer_in_a_deeper_checkout(self):
        write(self.base, {"home/a/lint.toml": "a\n"})
        self.assert_lints({"home/app": "default", "home/a/b/app": "a"}, STOP=f"{self.base}/home")

    def test_a_search_that_stops_anywhere_is_longer_in_a_deeper_checkout(self):
        write(self.base, {"code/a/lint.toml": "a\n"})
        self.assert_lints({"code/app": "default", "code/a/b/app": "a"}, STOP=f"{self.base}/code")

    def test_settings_above_a_checkout_name_the_way_to_it(self):
        write(self.base, {"code/.ignore": "first\n"})
        check = sh('place=$(pwd -P)', 'grep -qx "${place##*/}" ../.ignore')
        self.checkout({"check": check}, "code/first")
        self.passes("./check")
        self.checkout({"check": check}, "code/second")
        self.assert_fails_as_bare("./check")

    def test_the_env_file_beside_a_checkout_is_in_the_home(self):
        write(self.base / "home", {".env": "real\n", "trees/.env": "test\n"})
        for name, expected in [("home/app", "real\n"), ("home/trees/app", "test\n")]:
            self.checkout({}, name)
            self.assertEqual(self.passes("cat ../.env", HOME=f"{self.base}/home").stdout, expected)

    @needs("make")
    def test_a_shared_makefile_or_script_takes_the_name_of_the_checkout(self):
        write(self.base, {"common.mk": "all:\n\t@echo $(notdir $(CURDIR)) | gzip -n > $(OUT)\n",
                          "bin/pack": sh('basename "$PWD" | gzip -n > "$1"')})
        self.env["PATH"] = f"{self.base}/bin:{self.env['PATH']}"
        for name in ["one", "two"]:
            self.checkout({"Makefile": "include ../common.mk\n", "title": ""}, name)
            self.passes("make OUT=a.gz")
            self.passes("pack b.gz")
            self.assertEqual(self.prepare("zcat a.gz b.gz").split(), [name] * 2)

    @needs("cargo")
    def test_a_script_moves_the_home_of_cargo(self):
        write(self.base, {"home/.cargo/config.toml": "[env]\nFROM_HOME = 'yes'\n"})
        self.env["HOME"] = f"{self.base}/home"
        del self.env["CARGO_HOME"]
        files = crate({"src/lib.rs": 'pub const A: &str = env!("FROM_HOME");\n',
                       "job": sh(f"CARGO_HOME={self.base}/cargo cargo check -q")})
        self.checkout(files, "home/app")
        self.prepare("./job && rm -r target")
        self.passes("./job")
        self.checkout(files, "out/app")
        self.assert_fails_as_bare("./job")

    @needs("cargo")
    def test_the_settings_in_the_home_of_cargo_apply_to_all_checkouts(self):
        write(self.base, {"home/.cargo/config.toml": "[build]\njobs = 1\n"})
        self.env |= {"HOME": f"{self.base}/home", "CARGO_HOME": f"{self.base}/home/.cargo"}
        for name, is_replayed in [("home/src/app", False), ("out/app", True)]:
            self.checkout(crate({"src/lib.rs": ""}), name)
            done = self.passes("cargo check -q")
            self.assertEqual(done.is_replayed, is_replayed, done)

    def test_a_script_that_imports_a_module_is_replayed_once_it_has_bytecode(self):
        self.checkout({"main.py": "import one, two", "one.py": "", "two.py": ""})
        outcomes = [self.passes(f"{sys.executable} main.py") for _ in range(3)]
        self.assertTrue(outcomes[-1].is_replayed, outcomes)

    def test_a_script_lists_a_package_and_then_imports_it(self):
        main = "import os\nprint(os.listdir('package'))\nimport package"
        self.checkout({"main.py": main, "package/__init__.py": ""})
        self.passes(f"{sys.executable} main.py")
        self.assertIn("__pycache__", self.passes(f"{sys.executable} main.py").stdout)

    def test_checkouts_in_the_home_share_its_settings(self):
        write(self.base, {"home/.lintrc": "home\n"})
        for name, is_replayed in [("home/src/first", False), ("home/src/second", True)]:
            self.checkout({"lint": LINT}, name)
            done = self.passes("./lint", HOME=f"{self.base}/home")
            self.assertEqual(done.is_replayed, is_replayed, done)

    def test_a_checkout_has_the_name_of_its_tool(self):
        for name, is_replayed in [("lint", False), ("second", True)]:
            self.checkout({"lint": LINT}, name)
            self.assertEqual(self.passes("./lint").is_replayed, is_replayed)

    def test_a_file_with_the_name_of_the_checkout_is_looked_for_in_two_places(self):
        write(self.base, {"one.conf": "one\n", "two.conf": "two\n"})
        job = sh("name=$(pwd -P | sed 's,.*/,,').conf", 'test -e $name || grep -q o.e "../$name"')
        self.checkout({"job": job}, "one")
        self.passes("./job")
        self.checkout({"job": job}, "two")
        self.assert_fails_as_bare("./job")

    def build_warm(self, files, **variables):
        """Records an answer of a build that has skipped its script. Returns its files."""
        self.checkout(files)
        self.passes("cargo test -q", **variables)
        edit = {"src/lib.rs": files["src/lib.rs"] + "// edited\n"}
        self.write(edit)
        self.passes("cargo test -q", **variables)
        return files | edit

    @needs("cargo")
    def test_a_skipped_build_script_has_searched_all_parents(self):
        files = self.build_warm(crate({
            "build.rs": """fn main() { println!("cargo:rerun-if-changed=build.rs");
let found = std::env::current_dir().unwrap().ancestors().any(|it| it.join("tool.cfg").exists());
println!("cargo:rustc-env=FOUND={found}") }\n""",
            "src/lib.rs": '#[test] fn probe() { assert_eq!(env!("FOUND"), "false") }\n',
        }))
        write(self.base, {"deep/tool.cfg": ""})
        self.checkout(files, "deep/" * (len(self.base.parts) + 2) + "second")
        self.assert_fails_as_bare("cargo test -q")

    @needs("cargo")
    def test_a_skipped_build_script_has_listed_the_path(self):
        write(self.base, {"empty/none": "", "old/tool-14": "", "new/tool-17": ""})
        path = f"{self.base}/empty:{self.base}/old:{self.env['PATH']}"
        # It spells the name so that no search finds it, as if it came from a registry.
        self.build_warm(crate({
            "build.rs": """fn main() { println!("cargo:rerun-if-changed=build.rs");
let path = std::env::var_os("path".to_uppercase()).unwrap();
let entries = std::env::split_paths(&path).flat_map(std::fs::read_dir).flatten().flatten();
let mut names = entries.map(|it| it.file_name().into_string().unwrap());
println!("cargo:rustc-env=TOOL={}", names.find(|it| it.starts_with("tool-")).unwrap()) }\n""",
            "src/lib.rs": '#[test] fn probe() { assert_eq!(env!("TOOL"), "tool-14") }\n',
        }), PATH=path)
        self.prepare("rm -r target")
        self.assert_fails_as_bare("cargo test -q", PATH=f"{self.base}/new:{path}")

    def test_a_script_adds_to_a_listed_directory_that_is_not_restored(self):
        temporary = self.enterContext(tempfile.TemporaryDirectory(dir="/tmp"))
        write(self.base, {"home/.cache/app/0": ""})
        write(self.base / temporary, {"0": ""})
        self.checkout({"job": sh('count=$(ls "$1" | wc -l)', 'echo "$count" | tee "$1/$count"')})
        for place in [temporary, f"{self.base}/home/.cache/app"]:
            for count in [1, 2]:
                done = self.passes(f"./job {place}", HOME=f"{self.base}/home")
                self.assertEqual(done.stdout, f"{count}\n")

    def test_a_check_searches_a_directory_before_python_leaves_its_cache_there(self):
        self.checkout({
            "src/one.py": "# SPDX\n",
            "Makefile": f"""check:\n\ttest -z "$$(grep -rL SPDX src)"
\t{sys.executable} -c "import src.one"\n""",
        })
        self.passes("make check")
        self.assert_fails_as_bare("make check")

    def test_a_hook_gets_the_index_of_its_commit(self):
        hook = sh('exec "$EVALMESH" run git diff --cached --check')
        self.checkout({})
        self.prepare(f'rm evalmesh.toml && "$EVALMESH" init && git add --all && {COMMIT}')
        self.write({"title": "a trailing space \n", ".git/hooks/pre-commit": hook})
        self.assertIn("trailing whitespace", self.shell(f"{COMMIT} --all").stderr)

    def test_a_hook_has_the_lock_file_for_its_index(self):
        self.checkout({
            "Makefile": 'check:\n\t! git status --porcelain | grep "^ M"\n', "one": "", "two": ""})
        self.prepare(COMMIT)
        hook = sh('"$EVALMESH" run make -s check >/dev/null', 'echo "status $?"', "exit 1")
        self.write({"one": "edited", "two": "edited", ".git/hooks/pre-commit": hook})
        self.env |= {"GIT_AUTHOR_DATE": "2020-01-01T00:00:00Z", "GIT_OPTIONAL_LOCKS": "0"}
        self.assertIn("status 0", self.shell(f"{COMMIT} --all").stderr)
        self.assertIn("status 2", self.shell(f"{COMMIT} --include one").stderr)

    def test_the_address_of_a_remote_does_not_explain_the_name_of_a_clone(self):
        for name in ["shop", "shop-fix"]:
            self.checkout({"job": sh("git rev-parse --show-toplevel | sed 's,.*/,,'")}, name)
            self.prepare("git remote add origin ../shop.git")
            self.assertEqual(self.passes("./job").stdout, f"{name}\n")

    def test_a_neighbor_reads_an_ambient_variable(self):
        write(self.base, {"tools/check": sh('test "$BUILD_ID" = 1')})
        self.checkout({})
        self.passes("../tools/check", BUILD_ID="1")
        self.assert_fails_as_bare("../tools/check", BUILD_ID="2")

    def test_a_replayed_failure_is_on_the_list_of_its_runner(self):
        cache = self.base / "cache"
        profile = f"""[[profile]]\nprograms = ["runner"]\nchecks = ["*"]
caches = [{{ paths = ["{cache}"], last_run = ["failed"] }}]\n"""
        write(self.base, {"cache/failed": ""})
        runner = sh(f"cat broken > {cache}/failed", "! grep -q . broken")
        self.checkout({"evalmesh.toml": profile, "runner": runner})
        for broken in ["one", "one", "", "one"]:
            self.write({"broken": broken})
            self.observed("./runner")
        self.assertEqual((cache / "failed").read_text(), "one")

    @needs("cargo")
    def test_the_id_of_a_package_depends_on_the_name_of_its_directory(self):
        for name in ["app", "worktree"]:
            self.checkout(crate({"src/lib.rs": ""}), name)
            self.assertEqual(self.passes("cargo pkgid").stdout, self.bare("cargo pkgid").stdout)

    def test_an_installed_program_does_not_take_the_name_of_the_checkout(self):
        write(self.base, {"node_modules/tool/cli": sh('[ "$1" != init ] || basename "$PWD"')})
        for name, is_replayed in [("a/first", False), ("a/second", True)]:
            self.checkout({}, name)
            done = self.passes(f"{self.base}/node_modules/tool/cli")
            self.assertEqual(done.is_replayed, is_replayed, done)
