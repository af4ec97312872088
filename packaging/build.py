#!/usr/bin/env python3
"""Builds the packages of a release for this machine's system and processor. Publishes nothing.

All hold the same binary: a wheel with the Python client, an npm package with the TypeScript
client, and an archive with completions and man pages. The directory `npm` has that npm package in
two halves, for a registry. Needs Python 3.10 and npm.
"""

import argparse
import hashlib
import json
import os
import platform
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parent.parent
LICENSES = ["LICENSE-APACHE", "LICENSE-MIT"]
TEXTS = ["README.md", *LICENSES]
WHEEL_TOOLS = ["wheel==0.45.1"]
# Zig links against the symbols of an older C library than that of the machine.
LINUX_TOOLS = ["cargo-zigbuild==0.24.0", "ziglang==0.15.2"]
OLDEST_GLIBC = "2.28"
OLDEST_MACOS = "11.0"
# What a manylinux wheel may expect of a system.
SYSTEM_LIBRARIES = re.compile(r"(lib(c|m|dl|rt|util|pthread|gcc_s)|ld-linux-[\w-]+)\.so\.\d+")
# The names of each processor for Rust and for npm.
PROCESSORS = {"x86_64": ("x86_64", "x64"), "aarch64": ("aarch64", "arm64"),
              "arm64": ("aarch64", "arm64")}
NPM_PLATFORMS = ["darwin-arm64", "darwin-x64", "linux-arm64", "linux-x64"]
NPM_COMMAND = {"evalmesh": "bin/evalmesh"}
COMPLETIONS = {"bash": "bash-completion/completions/evalmesh",
               "zsh": "zsh/site-functions/_evalmesh",
               "fish": "fish/vendor_completions.d/evalmesh.fish"}


def run(*command: str | Path, cwd: Path = ROOT, env: dict[str, str] | None = None) -> str:
    """Returns what a command prints. Ends this script if it fails."""
    try:
        return subprocess.run(command, cwd=cwd, env={**os.environ, **(env or {})}, check=True,
                              stdout=subprocess.PIPE, text=True).stdout
    except (OSError, subprocess.CalledProcessError) as error:
        sys.exit(f"packaging/build.py: {error}")


def install_tools(work: Path, tools: list[str]) -> Path:
    """Returns the directory of their programs."""
    programs = work / "tools/bin"
    if not programs.exists():
        run(sys.executable, "-m", "venv", programs.parent)
    run(programs / "pip", "install", "--quiet", "--disable-pip-version-check", *tools)
    return programs


def rust_target() -> str:
    system = "apple-darwin" if sys.platform == "darwin" else "unknown-linux-gnu"
    return f"{PROCESSORS[platform.machine()][0]}-{system}"


def compile_binary(work: Path) -> Path:
    target, directory = rust_target(), ROOT / "target"
    options = ["--locked", "--profile=dist", "--bin=evalmesh", f"--target-dir={directory}"]
    env = {"CARGO_PROFILE_DIST_STRIP": "symbols", "MACOSX_DEPLOYMENT_TARGET": OLDEST_MACOS}
    if sys.platform == "linux":
        env["PATH"] = f"{install_tools(work, LINUX_TOOLS)}:{os.environ['PATH']}"
        run("cargo", "zigbuild", *options, f"--target={target}.{OLDEST_GLIBC}", cwd=ROOT, env=env)
    else:
        run("cargo", "build", *options, f"--target={target}", cwd=ROOT, env=env)
    return directory / target / "dist/evalmesh"


def wheel_platform(binary: Path) -> str:
    """On Linux the tag says what the binary really needs, wherever it was built."""
    if sys.platform == "darwin":
        return f"macosx_{OLDEST_MACOS.replace('.', '_')}_{platform.machine()}"
    headers = run("readelf", "--dynamic", "--version-info", "--wide", binary, env={"LC_ALL": "C"})
    for library in re.findall(r"Shared library: \[(.*?)\]", headers):
        if not SYSTEM_LIBRARIES.fullmatch(library):
            sys.exit(f"{binary} needs {library}, which not every system has")
    glibc = max([17, *map(int, re.findall(r"GLIBC_2\.(\d+)", headers))])
    if "GLIBC_ABI_DT_RELR" in headers:  # see build.rs
        glibc = max(glibc, 36)
    return f"manylinux_2_{glibc}_{platform.machine()}"


def place(binary: Path, directory: Path) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    shutil.copyfile(binary, directory / "evalmesh")
    (directory / "evalmesh").chmod(0o755)


def copy_client(name: str, work: Path, version: str) -> Path:
    """Copies the files of a client that git tracks. Its version must be that of the binary."""
    source, copy = ROOT / "clients" / name, work / name
    for file in run("git", "ls-files", "-z", cwd=source).split("\0")[:-1]:
        (copy / file).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(source / file, copy / file)
    manifest = copy / ("pyproject.toml" if name == "python" else "package.json")
    if not re.search(rf'version"? ?[:=] "{re.escape(version)}"', manifest.read_text()):
        sys.exit(f"clients/{name}/{manifest.name} does not have the version {version}")
    return copy


def build_wheel(binary: Path, version: str, work: Path, out: Path) -> None:
    """Adds the binary to the client's wheel, as a script."""
    tools, name = install_tools(work, WHEEL_TOOLS), f"evalmesh-{version}"
    client = copy_client("python", work, version)
    run(tools / "pip", "wheel", "--quiet", "--disable-pip-version-check", "--no-deps", client,
        cwd=work)
    run(tools / "wheel", "unpack", *work.glob("*.whl"), cwd=work)
    place(binary, work / name / f"{name}.data/scripts")
    info = work / name / f"{name}.dist-info"
    (info / "WHEEL").write_text("Wheel-Version: 1.0\nGenerator: evalmesh\nRoot-Is-Purelib: false\n"
                                f"Tag: py3-none-{wheel_platform(binary)}\n")
    run(tools / "wheel", "pack", work / name, "--dest-dir", out)


def pack_for_npm(directory: Path, manifest: dict[str, Any], file: Path) -> None:
    (directory / "package.json").write_text(json.dumps(manifest, indent=2) + "\n")
    file.parent.mkdir(exist_ok=True)
    shutil.move(directory / run("npm", "pack", "--silent", cwd=directory).strip(), file)


def build_platform_package(binary: Path, version: str, npm_platform: str, work: Path,
                           out: Path) -> None:
    """It has only the command. npm installs the one whose `os`, `cpu` and `libc` fit."""
    name, (system, processor) = f"evalmesh-{npm_platform}", npm_platform.split("-")
    place(binary, work / name / "bin")
    for text in LICENSES:
        shutil.copy(ROOT / text, work / name)
    client = json.loads((ROOT / "clients/node/package.json").read_text())
    manifest = {"name": name, "version": version, "license": client["license"],
                "description": f"The binary of the package evalmesh for {system} on {processor}",
                "bin": NPM_COMMAND, "os": [system], "cpu": [processor]}
    if system == "linux":
        manifest["libc"] = ["glibc"]
    pack_for_npm(work / name, manifest, out / f"{name}-{version}.tgz")


def build_npm_packages(binary: Path, version: str, work: Path, out: Path) -> None:
    client, processor = copy_client("node", work, version), PROCESSORS[platform.machine()][1]
    npm_platform = f"{sys.platform}-{processor}"
    run("npm", "ci", "--no-audit", "--no-fund", cwd=client)
    run("npm", "run", "build", cwd=client)
    shutil.copy(ROOT / "README.md", client)
    manifest = json.loads((client / "package.json").read_text())
    del manifest["scripts"], manifest["devDependencies"]

    # For a registry: one package for all platforms, which depends on that of each.
    binaries = {f"evalmesh-{name}": version for name in NPM_PLATFORMS}
    pack_for_npm(client, {**manifest, "optionalDependencies": binaries},
                 out / f"npm/evalmesh-{version}.tgz")
    build_platform_package(binary, version, npm_platform, work, out / "npm")

    # For `npm install FILE`: one package with both. It is private, since in a registry it would
    # take the name and version from all other platforms.
    place(binary, client / "bin")
    manifest.update(bin=NPM_COMMAND, files=[*manifest["files"], "bin"])
    pack_for_npm(client, {**manifest, "private": True, "os": [sys.platform], "cpu": [processor]},
                 out / f"evalmesh-{version}-{npm_platform}.tgz")


def build_archive(binary: Path, version: str, work: Path, out: Path) -> None:
    """The archive is laid out like /usr/local."""
    tree = work / f"evalmesh-{version}-{rust_target()}"
    place(binary, tree / "bin")
    run(binary, "man-pages", tree / "share/man/man1")
    for shell, name in COMPLETIONS.items():
        (tree / "share" / name).parent.mkdir(parents=True)
        (tree / "share" / name).write_text(run(binary, "completions", shell))
    (tree / "share/doc/evalmesh").mkdir(parents=True)
    for text in TEXTS:
        shutil.copy(ROOT / text, tree / "share/doc/evalmesh")

    def anonymous(entry: tarfile.TarInfo) -> tarfile.TarInfo:
        entry.uid, entry.gid, entry.uname, entry.gname = 0, 0, "", ""
        entry.mode = 0o755 if entry.mode & 0o100 else 0o644
        return entry

    with tarfile.open(out / f"{tree.name}.tar.gz", "w:gz", compresslevel=6) as archive:
        archive.add(tree, tree.name, filter=anonymous)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--binary", type=Path, help="package this binary, and compile nothing")
    parser.add_argument("--out", type=Path, default=ROOT / "target/packages",
                        help="where the packages go [default: target/packages]")
    args = parser.parse_args()
    if sys.platform not in ("linux", "darwin") or platform.machine() not in PROCESSORS:
        sys.exit("there are packages only for Linux and macOS, on x86-64 and Arm")
    with tempfile.TemporaryDirectory() as directory:
        work, packages = Path(directory), Path(directory, "packages")
        binary = args.binary.resolve() if args.binary else compile_binary(work)
        version = re.match(r"evalmesh (\S+)", run(binary, "--version"))
        if not version:
            sys.exit(f"{binary} is not evalmesh")
        packages.mkdir()
        for build in (build_wheel, build_npm_packages, build_archive):
            build(binary, version[1], work, packages)
        (args.out / "npm").mkdir(parents=True, exist_ok=True)
        sums = ""
        for package in sorted(filter(Path.is_file, packages.rglob("*"))):
            name = package.relative_to(packages)
            sums += f"{hashlib.sha256(package.read_bytes()).hexdigest()}  {name}\n"
            print(shutil.move(package, args.out / name))
        (args.out / f"SHA256SUMS-{rust_target()}").write_text(sums)


if __name__ == "__main__":
    main()
