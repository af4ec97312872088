"""The paths of a `Call` mean what they mean to the system."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from evalmesh import tool
from evalmesh._call import read_locally

pytestmark = pytest.mark.usefixtures("node")


def test_the_parent_of_a_symlink_is_that_of_its_target():
    @tool
    def read(call, path):
        return call.read_text(path)

    for directory in ("current", "a/x", "b/x"):
        os.makedirs(directory)
        Path(directory, "../file").write_text(directory)
    assert read("current/../file") == "current"
    os.rmdir("current")
    for target in ("a/x", "b/x"):
        os.symlink(target, "current")
        assert read("current/../file") == read.options(dir="current/..")("file") == target
        os.remove("current")


@pytest.mark.parametrize(
    ("kind", "path", "expected"),
    [
        ("glob", "links/*/*.md", ["links/a/x.md"]),
        ("glob", "l*/?/**/*.md", ["links/a/x.md"]),
        ("glob", "{real,links/a}/*.md", ["links/a/x.md", "real/x.md"]),
        ("glob", "**/*.md", ["real/x.md"]),
        ("glob", "links/a/../r*", ["links/a/../real"]),
        ("glob", "real{,.old}", ["real"]),
        ("exists", "real/", True),
        ("exists", "real/x.md/", False),
        ("exists", "real/x.md/below", False),
    ],
)
def test_the_node_and_the_client_find_the_same(kind, path, expected):
    @tool
    def find(call, kind, path):
        return call.glob(path) if kind == "glob" else call.exists(path)

    os.mkdir("real")
    os.mkdir("links")
    Path("real/x.md").touch()
    os.symlink("../real", "links/a")
    os.symlink("..", "real/circle")
    assert find(kind, path) == read_locally(os.getcwd(), kind, path)["value"] == expected


def test_a_listing_that_has_failed_tells_a_file_from_nothing():
    @tool
    def failure(call):
        try:
            return call.list("notes")
        except OSError as error:
            return type(error).__name__

    for expected in ("FileNotFoundError", "NotADirectoryError"):
        assert failure() == expected
        assert failure.answer().origin != "computed"
        Path("notes").touch()


CHECKOUT = """
import evalmesh, pathlib
ROOT = pathlib.Path(__file__).parent
read = evalmesh.tool(name="read")(lambda call: call.read_text(ROOT / "text"))
url = evalmesh.tool(name="url", pure=True, version=1)(lambda: ROOT.as_uri())
print(read(), url()[-1])
"""


def test_a_clone_gets_neither_the_files_nor_the_paths_of_another(node):
    subprocess.run(["git", "init", "-q", "clone a"], check=True)
    git = ["git", "-C", "clone a", "-c", "user.name=a", "-c", "user.email=a@example.com"]
    subprocess.run([*git, "commit", "-q", "--allow-empty", "-m", "a"], check=True)
    subprocess.run(["git", "clone", "-q", "clone a", "clone b"], check=True)
    for name in "ab":
        Path(f"clone {name}/text").write_text(name)
        Path(f"clone {name}/app.py").write_text(CHECKOUT)
        output = subprocess.check_output([sys.executable, f"clone {name}/app.py"], text=True)
        assert output.split() == [name, name]
