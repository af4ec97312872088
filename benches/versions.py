#!/usr/bin/env python3
"""Compares the speed of two versions. They take turns, and the times are medians. The ratio is
the median of those of the rounds, so that it holds on a machine whose speed changes.

    benches/versions.py OLD NEW           hits and misses of two binaries, with their nodes
    benches/versions.py ledger OLD NEW    two executables of the ledger's benchmark
    benches/versions.py wasm OLD NEW      two executables of wasm's benchmark

`benches/builds.py install` makes all of them. Needs Linux and cargo.
"""

import os
import re
import resource
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

INPUTS = 5000
CARGO_TEST = ["cargo", "test", "--quiet", "--offline"]
READ_INPUTS = ["sh", "-c", "cat inputs/* | wc -c"]
HIT_ROUNDS, MISS_ROUNDS = 201, 101
# A file that is younger than two seconds is read again for each hit.
SETTLE_SECONDS = 3
BENCH_ROUNDS = 11
# The arguments of each run of a benchmark, and how it prints a row's name and microseconds.
BENCHES = {
    "ledger": {
        "get 0.1": r"^random (get, \w+) tier: (\S+) us",
        "bulk 0.1": r"^bulk (append)s: .* (\S+) us",
        "verify 0.1": r"^(verify): .* (\S+) us",
    },
    "wasm": {"calls": r"^(.+?) {2,}([\d.]+) "},
}


@dataclass
class Version:
    binary: Path
    project: Path
    env: dict[str, str]
    node_pid: int

    def cpu_seconds(self) -> float:
        """Of the node's threads, and of all commands that have ended."""
        threads = Path(f"/proc/{self.node_pid}/task").glob("*/schedstat")
        nanoseconds = sum(int(thread.read_text().split()[0]) for thread in threads)
        commands = resource.getrusage(resource.RUSAGE_CHILDREN)
        return nanoseconds / 1e9 + commands.ru_utime + commands.ru_stime

    def measure(self, command: list[str], is_hit: bool) -> float:
        if not is_hit:
            shutil.rmtree(self.project / "target", ignore_errors=True)
        options = [] if is_hit else ["--fresh"]
        before = self.cpu_seconds()
        done = subprocess.run([self.binary, "run", "--verbose", *options, *command], check=False,
                              cwd=self.project, env=self.env, stdin=subprocess.DEVNULL,
                              capture_output=True, text=True)
        expected = "evalmesh: same inputs" if is_hit else "evalmesh: ran"
        if done.returncode != 0 or expected not in done.stderr:
            sys.exit(f"{self.binary} did not say `{expected}`:\n{done.stderr}")
        return self.cpu_seconds() - before


@contextmanager
def running(binary: Path) -> Iterator[Version]:
    with tempfile.TemporaryDirectory() as work:
        # How a binary came into the page cache changes the time of a hit by a tenth.
        binary = Path(shutil.copy(binary, Path(work, "evalmesh")))
        project = Path(work, "project")
        for name in (".git", "src", "inputs"):
            (project / name).mkdir(parents=True)
        (project / "Cargo.toml").write_text('[package]\nname = "small"\nedition = "2021"\n')
        (project / "src/lib.rs").write_text("#[test]\nfn adds() { assert_eq!(1 + 1, 2) }\n")
        for number in range(INPUTS):
            (project / f"inputs/{number}").write_text(str(number))
        env = {**os.environ, "EVALMESH_DATA": f"{work}/data"}
        env.pop("CARGO_TARGET_DIR", None)
        up = [str(binary), "up", "--no-mdns", "--no-gpu", "--listen", "127.0.0.1:0"]
        with subprocess.Popen(up, env=env, stderr=subprocess.DEVNULL) as node:
            try:
                time.sleep(SETTLE_SECONDS)
                if node.poll() is not None:
                    sys.exit(f"the node of {binary} has ended with status {node.returncode}")
                yield Version(binary, project, env, node.pid)
            finally:
                node.terminate()


def print_row(name: str, pairs: list[tuple[float, float]]) -> None:
    before, after = map(statistics.median, zip(*pairs, strict=True))
    ratio = statistics.median(new / old for old, new in pairs)
    print(f"{name:46}{before:9.2f}{after:9.2f}{ratio:7.2f}", flush=True)


def compare(name: str, old: Version, new: Version, command: list[str]) -> None:
    for kind, rounds in (("miss", MISS_ROUNDS), ("hit", HIT_ROUNDS)):
        is_hit = kind == "hit"
        pairs = [(old.measure(command, is_hit), new.measure(command, is_hit))
                 for _ in range(rounds)]
        print_row(f"{name}, {kind}", [(before * 1e3, after * 1e3) for before, after in pairs])
        time.sleep(SETTLE_SECONDS)


def compare_bench(binaries: list[Path], arguments: str, pattern: str) -> None:
    rows: dict[str, tuple[list[float], list[float]]] = defaultdict(lambda: ([], []))
    for _ in range(BENCH_ROUNDS):
        for column, binary in enumerate(binaries):
            output = subprocess.check_output([binary, *arguments.split()], text=True)
            found = re.findall(pattern, output, re.MULTILINE)
            if not found:
                sys.exit(f"`{binary} {arguments}` printed no figure; is it this benchmark?")
            for name, microseconds in found:
                rows[name][column].append(float(microseconds))
    for name, columns in rows.items():
        print_row(name, list(zip(*columns, strict=True)))


def main() -> None:
    operands = sys.argv[1:]
    bench = BENCHES[operands.pop(0)] if operands and operands[0] in BENCHES else None
    binaries = [Path(operand).resolve() for operand in operands]
    if len(binaries) != 2 or not all(binary.is_file() for binary in binaries):
        sys.exit(__doc__)
    if bench:
        print(f"{'us':46}{'old':>9}{'new':>9}{'ratio':>7}")
        for arguments, pattern in bench.items():
            compare_bench(binaries, arguments, pattern)
        return
    with running(binaries[0]) as old, running(binaries[1]) as new:
        print(f"{'CPU, ms':46}{'old':>9}{'new':>9}{'ratio':>7}")
        compare("cargo test", old, new, CARGO_TEST)
        compare(f"{INPUTS} inputs", old, new, READ_INPUTS)


if __name__ == "__main__":
    main()
