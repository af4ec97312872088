#!/usr/bin/env python3
"""Installs each package of packaging/build.py into a fresh home without Rust, and checks for hits.

    tests/operations/packages.py DIRECTORY

On Linux it also publishes the npm packages of all platforms to a registry of its own, and installs
from there. That runs in a network namespace, so it reaches no other registry.
"""

import email
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import tarfile
import tempfile
import time
import urllib.request
import zipfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT / "packaging"))
import build

QUEENS = ROOT / "examples/guests/queens.wasm"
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
VERDACCIO = "verdaccio@6.10.4"
REGISTRY_ADDRESS = ("127.0.0.1", 4873)
REGISTRY = "http://{}:{}/".format(*REGISTRY_ADDRESS)
REGISTRY_CONFIG = {
    "storage": "storage",
    "auth": {"htpasswd": {"file": "htpasswd"}},
    "packages": {"**": {"access": "$all", "publish": "$authenticated"}},
    "max_body_size": "500mb",
    "web": {"enable": False},
    "log": {"type": "stdout", "level": "error"},
}

Command = list[str | Path]
# The program, and the command that runs a script of the client.
Installed = tuple[str, Command | None]


class Home:
    def __init__(self, path: Path) -> None:
        self.path = path
        (path / "bin").mkdir(parents=True)
        for program in ("node", "npm"):
            (path / "bin" / program).symlink_to(shutil.which(program) or program)
        (path / "client.py").write_text(PYTHON_CLIENT)
        (path / "client.mjs").write_text(NODE_CLIENT)
        (path / "package.json").write_text("{}")
        (path / ".npmrc").write_text(f"registry={REGISTRY}\nprefix={path}/global\n"
                                     "audit=false\nfund=false\nupdate-notifier=false\n")
        self.env = {"HOME": str(path), "PATH": f"{path}/bin:/usr/bin:/bin", "EVALMESH_GPU": "false"}

    def run(self, *command: str | Path, status: int = 0) -> subprocess.CompletedProcess[str]:
        done = subprocess.run(command, cwd=self.path, env=self.env, stdin=subprocess.DEVNULL,
                              capture_output=True, text=True, check=False)
        assert done.returncode == status, f"{command}: {done.stdout}{done.stderr}"
        return done


@contextmanager
def fresh_home() -> Iterator[Home]:
    with tempfile.TemporaryDirectory() as path:
        yield Home(Path(path, "my home"))


def install_wheel(home: Home, package: Path) -> Installed:
    home.run(sys.executable, "-m", "venv", "venv")
    home.run("venv/bin/pip", "install", "--no-index", package)
    return "venv/bin/evalmesh", ["venv/bin/python", "client.py"]


def install_with_npm(home: Home, *arguments: str | Path) -> Installed:
    home.run("npm", "install", *arguments)
    if "--global" not in arguments:
        return "node_modules/.bin/evalmesh", ["node", "client.mjs"]
    # Only a script beside the global packages can import them.
    return "global/bin/evalmesh", ["node", shutil.copy(home.path / "client.mjs",
                                                       home.path / "global/lib")]


def install_command(home: Home, name: str) -> Installed:
    home.run("npm", "install", "--global", name)
    return "global/bin/evalmesh", None


def install_from_lock_file(home: Home) -> Installed:
    """The lock file is made for another platform, as by a colleague."""
    home.run("npm", "install", "--os=darwin", "--cpu=arm64", "evalmesh")
    assert installed_binaries(home) == ["evalmesh-darwin-arm64"]
    check_missing_binary(home)
    home.run("npm", "ci")
    assert len(installed_binaries(home)) == 1
    return "node_modules/.bin/evalmesh", ["node", "client.mjs"]


def install_archive(home: Home, package: Path) -> Installed:
    (home.path / ".local").mkdir()
    home.run("tar", "-xf", package, "--strip-components", "1", "-C", ".local")
    assert "evalmesh\\-run" in (home.path / ".local/share/man/man1/evalmesh.1").read_text()
    home.run("bash", "-n", ".local/share/bash-completion/completions/evalmesh")
    return ".local/bin/evalmesh", None


def installed_binaries(home: Home) -> list[str]:
    return [path.name for path in home.path.glob("node_modules/evalmesh-*")]


def check(title: str, install: Callable[..., Installed], *arguments: str | Path) -> None:
    with fresh_home() as home:
        began = time.monotonic()
        program, client = install(home, *arguments)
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
            check_process(home, program)
        finally:
            home.run(program, "stop")
        print(f"{title}: installed and hit in {time.monotonic() - began:.1f} s", flush=True)


def check_process(home: Home, program: str) -> None:
    """Variables, arguments, descriptors, the exit status and signals arrive unchanged."""
    # A shell in between would drop this one.
    assert home.run("env", "a.b=c", program, "run", "printenv", "a.b").stdout == "c\n"
    script = 'printf "<%s>" "$@" >&3; exit 7'
    done = home.run("sh", "-c", '"$@" 3>&1', "-", program, "run", "sh", "-c", script, "-", "a  *",
                    "", status=7)
    assert done.stdout == "<a  *><>", done
    with subprocess.Popen([program, "run", "sh", "-c", "echo started; exec sleep 60"],
                          cwd=home.path, env=home.env, stdin=subprocess.DEVNULL,
                          stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout and process.stdout.readline() == "started\n"
        process.terminate()
        # This waits for the end of the output, which a command that goes on would hold open.
        process.communicate(timeout=30)
        assert process.returncode == -signal.SIGTERM, process.returncode


def check_missing_binary(home: Home) -> None:
    """The client runs its tools without a cache, and says why."""
    client = home.run("node", "client.mjs")
    assert client.stdout == "ran\nran\n42 42\n"
    assert f"npm: evalmesh-{sys.platform}-" in client.stderr, client.stderr


def check_wheel_licenses(package: Path) -> None:
    """They are where PEP 639 wants them."""
    with zipfile.ZipFile(package) as wheel:
        info = "-".join(package.name.split("-")[:2]) + ".dist-info"
        metadata = email.message_from_bytes(wheel.read(f"{info}/METADATA"))
        assert [int(number) for number in metadata["Metadata-Version"].split(".")] >= [2, 4]
        assert (metadata["License-Expression"], metadata["License"]) == ("MIT OR Apache-2.0", None)
        assert sorted(metadata.get_all("License-File", [])) == build.LICENSES
        for name in build.LICENSES:
            assert wheel.read(f"{info}/licenses/{name}") == (ROOT / name).read_bytes()


def check_npm_licenses(package: Path) -> None:
    with tarfile.open(package) as archive:
        assert {f"package/{name}" for name in build.LICENSES} <= set(archive.getnames()), package


@contextmanager
def registry(work: Path) -> Iterator[str]:
    """Runs Verdaccio, which knows no other registry. Yields a token that may publish."""
    (work / "config.yaml").write_text(json.dumps(REGISTRY_CONFIG))
    command: Command = [work / "node_modules/.bin/verdaccio", "--config", work / "config.yaml",
                        "--listen", REGISTRY]
    with subprocess.Popen(command) as server:
        try:
            deadline = time.monotonic() + 120
            while not is_listening(REGISTRY_ADDRESS):
                assert server.poll() is None and time.monotonic() < deadline, "no registry"
                time.sleep(0.1)
            user = json.dumps({"name": "test", "password": "made-up"}).encode()
            request = urllib.request.Request(f"{REGISTRY}-/user/org.couchdb.user:test", user,
                                             {"content-type": "application/json"}, method="PUT")
            without_proxy = urllib.request.build_opener(urllib.request.ProxyHandler({}))
            with without_proxy.open(request) as response:
                token = json.load(response)["token"]
            yield token
        finally:
            server.kill()


def is_listening(address: tuple[str, int]) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(address) == 0


def check_registry(directory: Path, work: Path) -> None:
    """Publishes the packages of `directory`, and for each other platform one with a stand-in."""
    main_package, own_package = registry_packages(directory)
    version = main_package.stem.removeprefix("evalmesh-")
    (work / "stand-in").write_text("#!/bin/sh\nexit 99\n")
    for name in build.NPM_PLATFORMS:
        if name not in own_package.name:
            build.build_platform_package(work / "stand-in", version, name, work, work / "others")
    with registry(work) as token:
        with fresh_home() as home:
            with (home.path / ".npmrc").open("a") as settings:
                settings.write(f"{REGISTRY.removeprefix('http:')}:_authToken={token}\n")
            refusal = home.run("npm", "publish", only(directory, "*.tgz"), status=1)
            assert "EPRIVATE" in refusal.stderr, refusal
            for package in [*(work / "others").iterdir(), own_package, main_package]:
                home.run("npm", "publish", package)
        check("npm install evalmesh", install_from_lock_file)
        name = own_package.stem.removesuffix(f"-{version}")
        check(f"npm install --global {name}", install_command, name)
        with fresh_home() as home:
            home.run("npm", "install", "--libc=musl", "evalmesh")
            check_missing_binary(home)


def check_registry_in_namespace(directory: Path) -> None:
    with tempfile.TemporaryDirectory() as work:
        build.run("npm", "install", "--prefix", work, "--ignore-scripts", "--no-audit", "--no-fund",
                  "--loglevel=error", VERDACCIO)
        as_root = [] if os.geteuid() == 0 else ["--map-root-user"]
        subprocess.run(["unshare", *as_root, "--net", "sh", "-c", 'ip link set lo up && exec "$@"',
                        "-", sys.executable, __file__, "--in-namespace", directory, work],
                       check=True)


def only(directory: Path, pattern: str) -> Path:
    packages = list(directory.glob(pattern))
    if len(packages) != 1:
        sys.exit(f"expected one {pattern} in {directory}, found {len(packages)}")
    return packages[0]


def registry_packages(directory: Path) -> tuple[Path, Path]:
    """The package `evalmesh`, and that of this platform."""
    return only(directory, "npm/evalmesh-[0-9]*.tgz"), only(directory, "npm/evalmesh-[a-z]*.tgz")


def main() -> None:
    if len(sys.argv) == 4 and sys.argv[1] == "--in-namespace":
        check_registry(Path(sys.argv[2]), Path(sys.argv[3]))
        return
    if len(sys.argv) != 2 or not os.path.isdir(sys.argv[1]):
        sys.exit(__doc__)
    directory = Path(sys.argv[1]).resolve()
    wheel, whole, archive = (only(directory, it) for it in ("*.whl", "*.tgz", "*.tar.gz"))
    halves = registry_packages(directory)

    check_wheel_licenses(wheel)
    for package in (whole, *halves):
        check_npm_licenses(package)

    check(wheel.name, install_wheel, wheel)
    check(archive.name, install_archive, archive)
    check(whole.name, install_with_npm, "--offline", whole)
    check(f"{whole.name}, global", install_with_npm, "--offline", "--global", whole)
    check(" and ".join(it.name for it in halves), install_with_npm, "--offline", *halves)
    if sys.platform == "linux":
        check_registry_in_namespace(directory)


if __name__ == "__main__":
    main()
