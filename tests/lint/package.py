#!/usr/bin/env python3
"""Checks, without compiling, that evalmesh can be installed from its package and from git.

    tests/lint/package.py target/debug/evalmesh.d

That file, which `cargo build` writes, lists what the compiler read. `tests/release.sh` really
installs. Also checks that the clients have the crate's version and licences.
"""

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def output(*command):
    return subprocess.run(command, cwd=ROOT, check=True, stdout=subprocess.PIPE, text=True).stdout


def missing_files(dep_info, tracked):
    """The files that the compiler read and the package lacks."""
    names = re.split(r"(?<!\\)\s+", dep_info.read_text().partition(": ")[2].strip())
    read = {(ROOT / name.replace("\\ ", " ")).resolve() for name in names}
    needed = {name for name in tracked if ROOT / name in read}
    if "src/lib.rs" not in needed:
        sys.exit(f"{dep_info} is not from a build of this checkout")
    packaged = output("cargo", "package", "--list", "--locked", "--allow-dirty").splitlines()
    return sorted(needed - set(packaged))


def other_binaries(tracked):
    """The manifests that make `cargo install --git URL` ask for a package name."""
    for name in tracked:
        # Cargo does not look into hidden directories.
        if name.endswith("/Cargo.toml") and "/." not in f"/{name}":
            command = ["cargo", "metadata", "--no-deps", "--format-version=1", "--manifest-path"]
            for package in json.loads(output(*command, name))["packages"]:
                has_binary = any("bin" in target["kind"] for target in package["targets"])
                if has_binary and Path(package["manifest_path"]) == ROOT / name:
                    yield name


def client_faults() -> Iterator[str]:
    """Where the clients differ from the crate."""
    def toml_version(name: str) -> str:
        return re.findall(r'^version = "(.*)"', (ROOT / name).read_text(), re.MULTILINE)[0]

    manifest = json.loads((ROOT / "clients/node/package.json").read_text())
    lock = json.loads((ROOT / "clients/node/package-lock.json").read_text())
    versions = {
        ("clients/python/pyproject.toml", toml_version("clients/python/pyproject.toml")),
        ("clients/node/package.json", manifest["version"]),
        ("clients/node/package-lock.json", lock["version"]),
        ("clients/node/package-lock.json", lock["packages"][""]["version"]),
    }
    crate = toml_version("Cargo.toml")
    for name, version in sorted(versions):
        if version != crate:
            yield f"{name} has the version {version}, but the crate has {crate}"

    # They are copies, because npm does not pack links.
    for original in sorted(ROOT.glob("LICENSE-*")):
        for name in (f"clients/node/{original.name}", f"clients/python/{original.name}"):
            if not (ROOT / name).is_file() or (ROOT / name).read_bytes() != original.read_bytes():
                yield f"{name} is not a copy of {original.name}"


def main():
    if len(sys.argv) != 2 or not Path(sys.argv[1]).is_file():
        sys.exit(__doc__)
    tracked = output("git", "ls-files").splitlines()
    faults = [f"{name} is not in the package" for name in missing_files(Path(sys.argv[1]), tracked)]
    faults += [f"{name} has a binary; make it an example" for name in other_binaries(tracked)]
    faults += client_faults()
    sys.exit("\n".join(faults) or 0)


if __name__ == "__main__":
    main()
