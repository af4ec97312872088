#!/usr/bin/env python3
"""Compares the builds of two commits, in fresh clones below DIRECTORY. Both are built at the same
time with one job each, so that the ratio holds on a machine whose speed changes.

    benches/builds.py demo OLD NEW DIRECTORY       the build of `cargo run -- demo`
    benches/builds.py install OLD NEW DIRECTORY    the build of `cargo install`

Each clone's target/cargo-timings has the time of each crate. `install` also leaves the stripped
binary and the benchmarks of the ledger and of wasm in DIRECTORY/install-old and -new, for
benches/versions.py. DIRECTORY must be outside of this checkout, whose flags would apply to both.
"""

import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parent.parent
OPTIONS = {"demo": [], "install": ["--release"]}
BENCHMARKS = {"ledger": "benches/ledger.rs", "wasm": "benches/wasm/main.rs"}


def clone(commit: str, checkout: Path) -> None:
    # A name such as HEAD~1 or a branch is that of this repository.
    name = subprocess.check_output(["git", "rev-parse", "--verify", commit], cwd=REPOSITORY)
    subprocess.check_call(["git", "clone", "--quiet", "--no-checkout", REPOSITORY, checkout])
    subprocess.check_call(["git", "checkout", "--quiet", "--detach", name.strip()], cwd=checkout)
    subprocess.check_call(["cargo", "fetch", "--quiet", "--locked"], cwd=checkout)


def build(checkout: Path, options: list[str]) -> float:
    """Returns the CPU minutes of cargo and of all that it has started."""
    command = ["cargo", "build", "--quiet", "--locked", "--jobs", "1", *options]
    env = {**os.environ, "CARGO_TARGET_DIR": str(checkout / "target")}
    with subprocess.Popen(command, cwd=checkout, env=env) as cargo:
        _, status, usage = os.wait4(cargo.pid, 0)
    if status != 0:
        raise subprocess.CalledProcessError(os.waitstatus_to_exitcode(status), command)
    return (usage.ru_utime + usage.ru_stime) / 60


def keep_programs(checkout: Path) -> float:
    """Returns the megabytes of the stripped binary."""
    release = checkout / "target/release"
    subprocess.check_call(["strip", "-o", checkout / "evalmesh", release / "evalmesh"])
    # As programs of the package, the benchmarks get the library that was just built. `cargo bench`
    # would build everything again, with the features of the dev-dependencies.
    with (checkout / "Cargo.toml").open("a") as manifest:
        for name, path in BENCHMARKS.items():
            manifest.write(f'\n[[bin]]\nname = "{name}"\npath = "{path}"\n')
    build(checkout, ["--release", "--bins"])
    for name in BENCHMARKS:
        (checkout / name).hardlink_to(release / name)
    return (checkout / "evalmesh").stat().st_size / 1e6


def print_row(name: str, old: float, new: float) -> None:
    print(f"{name:24}{old:9.2f}{new:9.2f}{new / old:7.2f}", flush=True)


def main() -> None:
    if len(sys.argv) != 5 or sys.argv[1] not in OPTIONS:
        sys.exit(__doc__)
    kind, old, new, directory = sys.argv[1:]
    checkouts = [Path(directory, f"{kind}-{age}").resolve() for age in ("old", "new")]
    if checkouts[0].is_relative_to(REPOSITORY):
        sys.exit(f"{directory} is within this checkout; name a directory outside of it")
    for commit, checkout in zip((old, new), checkouts, strict=True):
        clone(commit, checkout)
    print(f"{kind:24}{'old':>9}{'new':>9}{'ratio':>7}", flush=True)
    options = [*OPTIONS[kind], "--timings"]
    with ThreadPoolExecutor() as pool:
        print_row("CPU minutes", *pool.map(lambda checkout: build(checkout, options), checkouts))
        if kind == "install":
            print_row("MB, stripped", *pool.map(keep_programs, checkouts))


if __name__ == "__main__":
    try:
        main()
    except subprocess.CalledProcessError as error:
        sys.exit(f"benches/builds.py: {error}")
