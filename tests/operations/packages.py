#!/usr/bin/env python3
"""Installs each package of packaging/build.py into a fresh home without Rust, and checks for hits.

    tests/operations/packages.py DIRECTORY
"""

import os
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

QUEENS = Path(__file__).resolve().parents[2] / "examples/guests/queens.wasm"
PYTHON_CLIENT = """
import evalmesh
@evalmesh.tool(pure=True)
def double(n):
    print("ran")
    return 2 * n
print(double(21), double(21))
"""
NODE_CLIENT = """
import { tool } from "evalmesh";
const double = tool("double", async (call, n) => (console.log("ran"), 2 * n), { pure: true });
console.log(await double(21), await double(21));
"""


class Home:
    def __init__(self, path):
        self.path = Path(path)
        (self.path / "bin").mkdir()
        (self.path / "bin/node").symlink_to(shutil.which("node"))
        (self.path / "bin/npm").symlink_to(shutil.which("npm"))
        self.env = {"HOME": path, "PATH": f"{path}/bin:/usr/bin:/bin", "EVALMESH_GPU": "false"}

    def run(self, *command):
        done = subprocess.run(command, cwd=self.path, env=self.env, stdin=subprocess.DEVNULL,
                              capture_output=True, text=True, check=False)
        assert done.returncode == 0, f"{command}: {done.stdout}{done.stderr}"
        return done


def install_wheel(home, package):
    home.run(sys.executable, "-m", "venv", "venv")
    home.run("venv/bin/pip", "install", "--no-index", package)
    return "venv/bin/evalmesh", ["venv/bin/python", "client.py"]


def install_npm_package(home, package):
    (home.path / "package.json").write_text("{}")
    home.run("npm", "install", "--offline", "--no-audit", "--no-fund", package)
    return "node_modules/.bin/evalmesh", ["node", "client.mjs"]


def install_archive(home, package):
    (home.path / ".local").mkdir()
    home.run("tar", "-xf", package, "--strip-components", "1", "-C", ".local")
    assert "evalmesh\\-run" in (home.path / ".local/share/man/man1/evalmesh.1").read_text()
    home.run("bash", "-n", ".local/share/bash-completion/completions/evalmesh")
    return ".local/bin/evalmesh", None


def check(package, install):
    with tempfile.TemporaryDirectory() as path:
        home, began = Home(path), time.monotonic()
        (home.path / "client.py").write_text(PYTHON_CLIENT)
        (home.path / "client.mjs").write_text(NODE_CLIENT)
        program, client = install(home, package)
        try:
            # The client has to find the program by itself: it is not on the PATH.
            if client:
                assert home.run(*client).stdout == "ran\n42 42\n"
            for origin in ("computed", "ram"):
                done = home.run(program, "run", "--verbose", "--entry", "queens", QUEENS, "8")
                assert (done.stdout, done.stderr.split()[0]) == ("92\n", origin), done
            if sys.platform == "linux":
                for said in ("ran,", "same inputs"):
                    assert said in home.run(program, "run", "--verbose", "cat", "client.py").stderr
        finally:
            home.run(program, "stop")
        print(f"{package.name}: installed and hit in {time.monotonic() - began:.1f} s")


def main():
    if len(sys.argv) != 2 or not os.path.isdir(sys.argv[1]):
        sys.exit(__doc__)
    for pattern, install in [("*.whl", install_wheel), ("*.tgz", install_npm_package),
                             ("*.tar.gz", install_archive)]:
        packages = list(Path(sys.argv[1]).resolve().glob(pattern))
        if len(packages) != 1:
            sys.exit(f"expected one {pattern} in {sys.argv[1]}, found {len(packages)}")
        check(packages[0], install)


if __name__ == "__main__":
    main()
