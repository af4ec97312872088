"""Files outside a checkout are found by way of its place, or lead back into it."""

from .support import OBEYING_MODES, Case, crate, needs, sh, write

PRINT = """#include "name.h"
int puts(const char *);
int main(void) { puts(NAME); }
"""


def header(name):
    return f'#define NAME "{name}"\n'


def project(*lines):
    return {"main.c": PRINT, "job": sh("set -e", *lines, "./app")}


class Beside(Case):
    def two_trees(self, files):
        """Yields the name of each tree, which has a checkout and an SDK of its own."""
        for tree in ["one", "two"]:
            write(self.base / tree / "sdk", {"name.h": header(tree), "bin/tool": sh()})
            self.checkout(files, f"{tree}/app")
            yield tree

    @needs("cc")
    def test_a_script_calls_a_neighbor_installed(self):
        line = 'SDK_HOME=$(cd ../sdk; pwd) PATH=$PWD/../sdk/bin:$PATH cc -I../sdk main.c -o app'
        for tree in self.two_trees(project(line)):
            self.assertEqual(self.passes("./job").stdout, f"{tree}\n")

    @needs("cc")
    def test_the_shell_calls_a_neighbor_installed(self):
        for tree in self.two_trees(project("cc -I../sdk main.c -o app")):
            done = self.passes("./job", SDK_ROOT=f"{self.here}/../sdk")
            self.assertEqual(done.stdout, f"{tree}\n")

    def test_installed_software_serves_checkouts_at_any_depth(self):
        write(self.base, {"sdk/bin/tool": sh("echo installed")})
        path = f"{self.base}/sdk/bin:{self.env['PATH']}"
        for name, is_replayed in [("first", False), ("deeper/second", True)]:
            self.checkout({}, name)
            self.assertEqual(self.passes("tool", PATH=path).is_replayed, is_replayed)

    @needs("cc")
    def test_a_directory_is_named_after_the_checkout(self):
        for spelling in ["{}@tmp", f"{self.base}/objects/{{}}"]:
            for name in ["job", "job@2"]:
                self.checkout(project('cc -I"$GENERATED" main.c -o app'), f"{len(spelling)}/{name}")
                generated = spelling.format(self.here)
                write(self.base / generated, {"name.h": header(name)})
                self.assertEqual(self.passes("./job", GENERATED=generated).stdout, f"{name}\n")

    @needs("cc")
    def test_a_link_to_a_parent_leads_into_the_first_checkout(self):
        (self.base / "code").symlink_to("disk")
        files = project('cc -I"$VENDOR" main.c -o app') | {"vendor/name.h": header("old")}
        vendor = f"{self.base}/code/first/vendor"
        self.checkout(files, "disk/first")
        self.passes("./job", VENDOR=vendor)
        self.write({"vendor/name.h": header("new")})
        self.checkout(files, "disk/second")
        self.assertEqual(self.passes("./job", VENDOR=vendor).stdout, "new\n")

    def test_checkouts_below_a_link_share_answers(self):
        (self.base / "code").symlink_to("disk")
        for name, is_replayed in [("first", False), ("second", True)]:
            self.checkout({"job": sh("echo done")}, f"disk/{name}")
            done = self.passes("./job", PWD=f"{self.base}/code/{name}")
            self.assertEqual(done.is_replayed, is_replayed, done)

    @needs("cc")
    def test_a_link_of_the_project_leads_to_a_parent(self):
        files = project("cc -Iall/first/vendor main.c -o app") | {"vendor/name.h": header("old")}
        for name, expected in [("first", "old\n"), ("second", "new\n")]:
            self.checkout(files, name)
            (self.here / "all").symlink_to(self.base)
            self.assertEqual(self.passes("./job").stdout, expected)
            self.write({"vendor/name.h": header("new")})

    @needs("cargo")
    def test_a_skipped_build_script_has_read_a_file_named_after_the_checkout(self):
        files = crate({
            "build.rs": """fn main() { println!("cargo:rerun-if-changed=build.rs");
let file = std::env::var("CARGO_MANIFEST_DIR").unwrap() + "-deps/mode";
println!("cargo:rustc-env=MODE={}", std::fs::read_to_string(file).unwrap()) }\n""",
            "src/lib.rs": '#[test] fn probe() { assert_eq!(env!("MODE"), "good") }\n',
        })
        edit = {"src/lib.rs": files["src/lib.rs"] + "// edited\n"}
        write(self.base, {"first-deps/mode": "good", "second-deps/mode": "bad"})
        self.checkout(files)
        self.passes("cargo test -q")
        self.write(edit)
        self.passes("cargo test -q")
        self.checkout(files | edit, "second")
        self.assert_fails_as_bare("cargo test -q")

    @needs("cargo")
    def test_a_macro_of_a_dependency_includes_a_binary_file_by_its_path(self):
        package = '[package]\nname = "{}"\nversion = "1.0.0"\nedition = "2021"\n'
        write(self.base / "dependency", {
            "Cargo.toml": package.format("blob") + '[dependencies]\nembed.path = "embed"\n',
            "build.rs": """fn main() {
std::fs::write(std::env::var("OUT_DIR").unwrap() + "/blob.o", [0; 9]).unwrap() }\n""",
            "src/lib.rs": "pub static BLOB: &[u8] = embed::blob!();",
            "embed/Cargo.toml": package.format("embed") + "[lib]\nproc-macro = true\n",
            "embed/src/lib.rs": """use proc_macro::TokenStream;
#[proc_macro] pub fn blob(_: TokenStream) -> TokenStream {
let path = std::env::var("OUT_DIR").unwrap() + "/blob.o";
format!("include_bytes!({path:?})").parse().unwrap() }\n""",
        })
        self.here = self.base / "dependency"
        self.prepare("git init -q; git add -A; git -c user.name=a -c user.email=a commit -qm a")
        self.env |= {"CARGO_HOME": f"{self.base}/cargo", "CARGO_NET_OFFLINE": "false"}
        files = crate({"src/lib.rs": ""}, f'[dependencies]\nblob.git = "file://{self.here}"\n')
        for name in ["first", "second"]:
            self.checkout(files, name)
            done = self.passes("cargo build -q --offline")
        # The macro and the build script are compiled once.
        self.assertGreaterEqual(done.cached_parts, 2, done)
        digest = "sha256sum target/debug/build/blob/*/out/libblob-*.rlib"
        ours = self.prepare(digest)
        self.assertEqual(ours, self.prepare(f"rm -r target; cargo build -q --offline; {digest}"))

    def check_in_second_tree(self, files, command, damage, under=OBEYING_MODES):
        for tree, is_replayed in [("one", False), ("two", True)]:
            write(self.base / tree, {"scratch/kept": ""})
            self.checkout(files, f"{tree}/app")
            self.assertEqual(self.passes(command, under=OBEYING_MODES).is_replayed, is_replayed)
        self.prepare(damage)
        self.assert_fails_as_bare(command, under=under)

    @needs("root", "setpriv")
    def test_the_parent_of_another_checkout_is_read_only(self):
        job = sh("echo > ../probe && rm ../probe")
        self.check_in_second_tree({"job": job}, "./job", "chmod 555 ..")

    @needs("root", "setpriv")
    def test_the_parent_of_another_checkout_is_not_read_only(self):
        self.checkout({"job": sh("! mkdir ../probe 2> /dev/null")}, "one/app")
        self.prepare("chmod 555 ..")
        self.passes("./job", under=OBEYING_MODES)
        self.checkout({"job": self.read("job")}, "two/app")
        self.assertNotEqual(self.observed("./job", under=OBEYING_MODES).status, 0)

    @needs("root", "setpriv", "unshare")
    def test_the_neighbor_of_another_checkout_is_on_another_mount(self):
        job = sh("set -e", "echo > ../scratch/a", "ln ../scratch/a b", "rm b ../scratch/a")
        under = """unshare --mount sh -c 'mount --bind ../scratch ../scratch && exec "$@"' sh"""
        self.check_in_second_tree({"job": job}, "./job", "true", under)

    @needs("cargo", "root", "setpriv")
    def test_a_variable_calls_the_place_of_target_installed(self):
        files = crate({"src/lib.rs": "", ".cargo/config.toml": 'build.target-dir = "../built"\n'})
        for tree in ["one", "two"]:
            self.checkout(files, f"{tree}/app")
            self.prepare("mkdir ../built")
            options = {"under": OBEYING_MODES, "BUILD_ROOT": f"{self.here}/../built"}
            if tree == "one":
                self.passes("cargo check -q", **options)
        self.prepare("chmod 555 ../built")
        self.assert_fails_as_bare("cargo check -q", **options)
