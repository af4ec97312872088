#!/usr/bin/env python3
"""What `evalmesh run` costs before a command: an answer from memory as a whole process, and the
processor time of a run that is observed against the bare command.

    cargo build --release && benches/commands.py target/release/evalmesh
"""

import os
import resource
import shutil
import statistics
import subprocess
import sys
import tempfile
import time

RUNS = 9
PROGRAM = os.path.abspath(sys.argv[1] if len(sys.argv) > 1 else "target/release/evalmesh")
PROJECT = {
    "Cargo.toml": '[package]\nname = "small"\nedition = "2021"\n',
    "src/lib.rs": "#[test]\nfn adds() { assert_eq!(1 + 1, 2) }\n",
}


def measure(command, folder, prepare=lambda: None):
    """The medians of the wall time and of the processor time, in milliseconds."""
    walls, cpus = [], []
    for _ in range(RUNS):
        prepare()
        before, begun = resource.getrusage(resource.RUSAGE_CHILDREN), time.monotonic()
        subprocess.run(command, cwd=folder, stdin=subprocess.DEVNULL, capture_output=True)
        walls.append(time.monotonic() - begun)
        after = resource.getrusage(resource.RUSAGE_CHILDREN)
        cpus.append(after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime)
    return statistics.median(walls) * 1e3, statistics.median(cpus) * 1e3


def main():
    with tempfile.TemporaryDirectory() as folder:
        os.environ["EVALMESH_DATA"] = os.path.join(folder, "data")
        os.environ.pop("CARGO_TARGET_DIR", None)
        first, second = (os.path.join(folder, name) for name in ("a", "b"))
        for clone in (first, second):
            os.makedirs(os.path.join(clone, ".git"))
            os.makedirs(os.path.join(clone, "src"))
            for name, text in PROJECT.items():
                with open(os.path.join(clone, name), "w") as file:
                    file.write(text)
        test = ["cargo", "test", "--quiet", "--offline"]
        run = [PROGRAM, "run"]
        subprocess.run(
            run + test, cwd=first, stdin=subprocess.DEVNULL, capture_output=True, check=True
        )
        print(f"{'answered from memory':32}{'wall ms':>9}{'cpu ms':>9}")
        for name, clone in (("in the same clone", first), ("in another clone", second)):
            print(
                f"{name:32}{measure(run + test, clone)[0]:9.1f}{measure(run + test, clone)[1]:9.1f}"
            )
        print(f"\n{'run and observed, cpu ms':32}{'bare':>9}{'observed':>9}{'ratio':>9}")
        target = os.path.join(first, "target")
        rows = [
            ("cargo test, nothing built", test, lambda: shutil.rmtree(target, ignore_errors=True)),
            ("cargo test, all built", test, lambda: None),
            ("cargo --version", ["cargo", "--version"], lambda: None),
        ]
        for name, command, prepare in rows:
            bare = measure(command, first, prepare)[1]
            observed = measure(run + ["--fresh"] + command, first, prepare)[1]
            print(f"{name:32}{bare:9.0f}{observed:9.0f}{observed / bare:9.2f}")
        subprocess.run([PROGRAM, "stop"], capture_output=True)


main()
