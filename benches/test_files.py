#!/usr/bin/env python3
"""What caching single test files saves on a project's own history, beside the bare runner.

    benches/test_files.py target/release/evalmesh CHECKOUT [OPTIONS] -- npx vitest run

The checkout needs its packages installed. It is copied, and the copy is taken through its last
commits, or through an edit of each source in turn. The packages stay those of the newest commit.
CPU time includes the node. Run it in a network namespace, since it runs the project's tests.
"""

import argparse
import fnmatch
import os
import re
import resource
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path


@dataclass
class Run:
    wall: float
    cpu: float
    status: int
    stderr: str

    def counts(self) -> tuple[int, int]:
        """The files that ran and that were cached. A hit of the whole command has neither."""
        found = re.search(r"test files: (\d+) ran, (\d+) cached", self.stderr)
        return (int(found[1]), int(found[2])) if found else (0, 0)


class Bench:
    def __init__(self, evalmesh: Path, checkout: Path, work: Path, command: list[str]) -> None:
        self.checkout, self.command = work / "checkout", command
        self.evalmesh = str(evalmesh.resolve())
        subprocess.run(["cp", "-a", checkout, self.checkout], check=True)
        settings = self.checkout / "evalmesh.toml"
        if not settings.exists():
            settings.write_text("test_files = true\n")
        self.env = os.environ | {"EVALMESH_DATA": str(work / "data")}
        self.node = subprocess.Popen(
            [self.evalmesh, "up", "--listen", "127.0.0.1:0", "--no-mdns"], env=self.env,
            stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        # evalmesh hashes a file again in every run until it is two seconds old.
        time.sleep(3)

    def git(self, *args: str) -> str:
        return subprocess.check_output(["git", *args], cwd=self.checkout, text=True).strip()

    def cpu(self) -> float:
        usage = resource.getrusage(resource.RUSAGE_CHILDREN)
        fields = Path(f"/proc/{self.node.pid}/stat").read_text().rpartition(")")[2].split()
        ticks = int(fields[11]) + int(fields[12])
        return usage.ru_utime + usage.ru_stime + ticks / os.sysconf("SC_CLK_TCK")

    def run(self, line: list[str], **variables: str) -> Run:
        wall, cpu = time.monotonic(), self.cpu()
        done = subprocess.run(
            line, cwd=self.checkout, env=self.env | variables, stdin=subprocess.DEVNULL,
            capture_output=True, text=True, errors="replace", check=False)
        return Run(time.monotonic() - wall, self.cpu() - cpu, done.returncode, done.stderr)

    def ours(self, **variables: str) -> Run:
        return self.run([self.evalmesh, "run", "-v", *self.command], **variables)

    def commits(self, count: int) -> Iterator[tuple[str, list[str]]]:
        """Yields each state's name, and vitest's option for what has changed."""
        commits = self.git("rev-list", "--first-parent", f"-{count + 1}", "HEAD").split()
        for commit in reversed(commits):
            self.git("checkout", "--quiet", commit)
            yield commit[:8], ["--changed", "HEAD~1"]

    def edits(self, pattern: str) -> Iterator[tuple[str, list[str]]]:
        yield "start", []
        for name in fnmatch.filter(self.git("ls-files").splitlines(), pattern):
            path = self.checkout / name
            text = path.read_bytes()
            path.write_bytes(text + b"\n// edited\n")
            yield name, ["--changed"]
            path.write_bytes(text)


def summary(name: str, runs: list[Run], bare: list[Run]) -> None:
    if runs:
        wall, bare_wall = (statistics.mean(run.wall for run in it) for it in (runs, bare))
        cpu, bare_cpu = (statistics.mean(run.cpu for run in it) for it in (runs, bare))
        median = statistics.median(run.wall for run in runs)
        print(f"{name}, mean of {len(runs)}: {wall:.1f} s ({wall / bare_wall:.0%} of bare), "
              f"{cpu:.1f} CPU s ({cpu / bare_cpu:.0%}); median {median:.1f} s")


def play(bench: Bench, options: argparse.Namespace) -> bool:
    """Returns whether all statuses were those of the bare runner."""
    states = bench.edits(options.edit) if options.edit else bench.commits(options.commits)
    next(states)
    bench.ours()
    ours, bare, changed, beside_changed = [], [], [], []
    is_right = True
    for index, (name, since) in enumerate(states):
        ours.append(bench.ours())
        line = f"{name}: {ours[-1].wall:.1f} s, ran and cached {ours[-1].counts()}"
        line += f", status {ours[-1].status}"
        if options.changed_every and index % options.changed_every == 0:
            beside_changed.append(ours[-1])
            changed.append(bench.run(bench.command + since))
            line += f"; --changed {changed[-1].wall:.1f} s"
        if index % options.bare_every == 0:
            bare.append(bench.run(bench.command))
            is_right &= bare[-1].status == ours[-1].status
            line += f"; bare {bare[-1].wall:.1f} s, status {bare[-1].status}"
        print(line, flush=True)
    summary("bare", bare, bare)
    summary("evalmesh", ours, bare)
    summary("vitest --changed", changed, bare)
    summary("evalmesh in the same states", beside_changed, bare)
    return is_right


def run_all_files(bench: Bench, rounds: int) -> None:
    """A new value of a variable makes every file miss."""
    ours, bare = [], []
    for number in range(rounds):
        ours.append(bench.ours(BENCHMARK_ROUND=str(number)))
        bare.append(bench.run(bench.command))
    summary("bare", bare, bare)
    summary("every file runs", ours, bare)


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("evalmesh", type=Path)
    parser.add_argument("checkout", type=Path)
    parser.add_argument("--commits", type=int, default=50)
    parser.add_argument("--edit", metavar="PATTERN", help="edit these files instead of commits")
    parser.add_argument("--changed-every", type=int, metavar="N", help="time `vitest --changed`")
    parser.add_argument("--bare-every", type=int, default=1, metavar="N")
    parser.add_argument("--cold-rounds", type=int, default=3, metavar="N")
    parser.add_argument("command", nargs="+")
    options = parser.parse_args()
    # evalmesh has other rules for files below /tmp.
    parent = options.checkout.resolve().parent
    with tempfile.TemporaryDirectory(prefix="test-files-", dir=parent) as work:
        bench = Bench(options.evalmesh, options.checkout, Path(work), options.command)
        try:
            is_right = not (options.commits or options.edit) or play(bench, options)
            run_all_files(bench, options.cold_rounds)
        finally:
            bench.node.terminate()
            bench.node.wait()
    return 0 if is_right else 1


if __name__ == "__main__":
    sys.exit(main())
