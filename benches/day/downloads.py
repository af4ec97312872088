"""Fetches and installs everything that needs the network, once, with the user's own settings."""

import hashlib
import json
import os
import shutil
import sys
import tarfile
from collections.abc import Callable
from pathlib import Path

from pairs import PAIRS, Pair, Source
from process import Broken, call

HERE = Path(__file__).resolve().parent
CONSTRAINTS = HERE / "constraints.txt"
BUILD_BACKENDS = ["flit_core", "setuptools", "wheel"]
NODE_LAUNCHERS = {"pnpm": "pnpm@10.34.10", "yarn": "yarn@1.22.22"}
# Pins indirect npm dependencies without lock files of thousands of lines.
NPM_BEFORE = "--before=2026-12-26"
# The lock files of semver and itoa name their optional dependencies, so cargo needs those too.
CRATE_FEATURES = {"semver": ["serde"], "itoa": ["no-panic"]}
CRATE_PINS = ['percent-encoding = "=2.3.1"', 'serde = "=1.0.210"', 'no-panic = "=0.1.30"']


class Downloads:
    """Each method returns a folder of the cache, and fills it at the first call."""

    def __init__(self, root: Path) -> None:
        self.root = root

    def fetch(self, pair: Pair) -> None:
        """After this, the pair's day needs no network."""
        self.source(pair.source)
        self.launchers(pair)
        if pair.installer in ("pip", "uv pip", "uv sync"):
            self.wheels(pair)
            self.python_tool("pip" if pair.installer == "pip" else "uv")
        elif pair.installer in ("npm", "pnpm", "yarn"):
            self.node_packages(pair)
        elif pair.installer == "go":
            self.go_cache(pair)

    def launchers(self, pair: Pair) -> list[Path]:
        """Folders for the PATH, with tools that are installed outside of the checkout."""
        if pair.installer in NODE_LAUNCHERS:
            package = NODE_LAUNCHERS[pair.installer]
            install = ["npm", "install", "--global", package, "--prefix"]
            return [self.once(pair.installer, package, lambda to: call([*install, to], to)) / "bin"]
        name = "uv" if pair.installer == "uv sync" else pair.launcher
        return [self.python_tool(name).parent] if name else []

    def source(self, source: Source) -> Path:
        if source.origin == "own":
            return HERE / "projects" / source.name
        if source.origin == "crates":
            folder = self.crates() / source.name
            verify(source, json.loads((folder / ".cargo-checksum.json").read_text())["package"])
            return folder
        stem = f"{source.name}-{source.version}"

        def fill(to: Path) -> None:
            wanted = f"{source.name}=={source.version}"
            call([self.python_tool("pip"), "download", "--no-deps", "--no-binary", source.name,
                  wanted], to)
            archive = to / f"{stem}.tar.gz"
            verify(source, hashlib.sha256(archive.read_bytes()).hexdigest())
            with tarfile.open(archive) as files:
                files.extractall(to)

        return self.once(source.name, source.sha256, fill) / stem

    def crates(self) -> Path:
        """All crates and their dependencies, as a directory source for cargo."""
        sources = {it.source.name: it.source for it in PAIRS if it.source.origin == "crates"}
        lines = ["[workspace]", "[package]", 'name = "day"', "[lib]", 'path = "lib.rs"']
        lines += ["[dependencies]", *CRATE_PINS]
        for name, source in sources.items():
            features = CRATE_FEATURES.get(name, [])
            lines.append(f'{name} = {{ version = "={source.version}", features = {features} }}')
        manifest = "\n".join(lines)

        def fill(to: Path) -> None:
            (to / "Cargo.toml").write_text(manifest)
            (to / "lib.rs").touch()
            call(["cargo", "vendor", "--respect-source-config"], to)

        return self.once("crates", manifest, fill) / "vendor"

    def python_tool(self, name: str) -> Path:
        """The program `name`, alone in its folder as with pipx."""

        def fill(to: Path) -> None:
            if name == "pip":
                call([sys.executable, "-m", "venv", "venv"], to)
            else:
                call([sys.executable, "-m", "venv", "--without-pip", "venv"], to)
            pip = to / "venv/bin/pip" if name == "pip" else self.python_tool("pip")
            call([pip, "--python", "venv", "install", "-c", CONSTRAINTS, "--upgrade", name], to)
            (to / "bin").mkdir()
            (to / "bin" / name).symlink_to(to / "venv/bin" / name)

        return self.once(name, python_pins(), fill) / "bin" / name

    def wheels(self, pair: Pair) -> Path:
        packages = [*BUILD_BACKENDS, *pair.packages.split()]

        def fill(to: Path) -> None:
            download: list[str | Path] = [self.python_tool("pip"), "download"]
            call([*download, "-c", CONSTRAINTS, *packages], to)
            if pair.launcher == "tox":
                call([*download, "-r", self.source(pair.source) / "requirements/tests.txt"], to)

        return self.once("wheels", f"{packages} {pair.launcher} {python_pins()}", fill)

    def node_packages(self, pair: Pair) -> Path:
        """A folder with the project's lock file and `node_modules`, and pnpm's store."""
        manifest = (self.source(pair.source) / "package.json").read_text()

        def fill(to: Path) -> None:
            (to / "package.json").write_text(manifest)
            if pair.installer == "npm":
                call(["npm", "install", NPM_BEFORE], to)
                return
            install: list[str | Path] = [self.launchers(pair)[0] / pair.installer, "install"]
            if pair.installer == "pnpm":
                install += ["--store-dir=store", "--config.resolution-mode=time-based"]
            else:
                install += ["--registry", call(["npm", "config", "get", "registry"], to).strip()]
            call(install, to)

        return self.once(f"{pair.source.name}-{pair.installer}", manifest + NPM_BEFORE, fill)

    def go_cache(self, pair: Pair) -> Path:
        """A build cache with the standard library, as every user of Go has."""

        def fill(to: Path) -> None:
            variables = {**os.environ, "GOCACHE": str(to / "go-build")}
            call(["go", "test", "./..."], self.source(pair.source), variables)

        return self.once("go", call(["go", "version"], HERE), fill) / "go-build"

    def once(self, name: str, pins: str, fill: Callable[[Path], object]) -> Path:
        folder = self.root / f"{name}-{hashlib.sha256(pins.encode()).hexdigest()[:8]}"
        if not (folder / ".complete").exists():
            print(f"installing {name}", file=sys.stderr)
            shutil.rmtree(folder, ignore_errors=True)
            folder.mkdir(parents=True)
            fill(folder)
            (folder / ".complete").touch()
        return folder


def python_pins() -> str:
    return sys.version + CONSTRAINTS.read_text()


def verify(source: Source, sha256: str) -> None:
    if sha256 != source.sha256:
        raise Broken(f"{source.name} {source.version} has the SHA-256 {sha256}, not the pinned one")
