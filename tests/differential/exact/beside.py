"""Files outside a checkout are found by way of its place, or lead back into it."""

from .support import Case, needs, sh, write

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
