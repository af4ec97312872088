#!/usr/bin/env python3
"""Measures `evalmesh map`, beside GNU parallel and HyperQueue if they are installed.

    pip install hyperqueue
    benches/map.py target/release/evalmesh [throughput] [cores] [kill] [memory] [split]

The nodes are processes on the loopback interface, without discovery.
"""

import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

# `spin(rounds, n)` counts `rounds` down and returns `n`.
SPIN = bytes.fromhex(
    "0061736d01000000 01070160027f7f017f 03020100 070801047370696e0000"
    "0a12011000 0340 2000 4101 6b 2200 0d00 0b 2001 0b"
)
HYPERQUEUE = """
import sys, time
from hyperqueue import Job, LocalCluster
with LocalCluster() as cluster:
    cluster.start_worker()
    client, job = cluster.client(), Job()
    for n in range(int(sys.argv[1])):
        job.program(["true", str(n)], stdout=None, stderr=None)
    began = time.monotonic()
    client.wait_for_jobs([client.submit(job)])
    print(time.monotonic() - began)
"""
EVALMESH = str(Path(sys.argv[1]).resolve()) if sys.argv[1:] else sys.exit(__doc__)


class Fleet:
    """Nodes with one data directory each. The first one is asked."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.nodes: list[subprocess.Popen[bytes]] = []
        (root / "spin.wasm").write_bytes(SPIN)

    def command(self, node: int, subcommand: str, *arguments: str) -> list[str]:
        return [EVALMESH, subcommand, "--data", str(self.root / str(node)), *arguments]

    def output(self, node: int, subcommand: str, *arguments: str, stdin: str = "") -> str:
        command = self.command(node, subcommand, *arguments)
        done = subprocess.run(command, input=stdin, capture_output=True, text=True, check=False)
        return done.stdout

    def add(self, prefix: list[str], jobs: str) -> None:
        number = len(self.nodes)
        up = self.command(number, "up", "--listen", "127.0.0.1:0", "--no-mdns")
        env = os.environ | {"EVALMESH_JOBS": jobs, "EVALMESH_GPU": "false"}
        self.nodes.append(subprocess.Popen(prefix + up, env=env, stderr=subprocess.DEVNULL))
        while not self.output(number, "status"):
            time.sleep(0.05)
        if number > 0:
            self.output(number, "join", stdin=self.output(0, "invite"))

    def computed(self, node: int) -> int:
        status = json.loads(self.output(node, "status", "--format", "json"))
        return int(status["answers"]["computed"])

    def start_map(self, rounds: int, inputs: range) -> "subprocess.Popen[bytes]":
        (self.root / "inputs").write_text("".join(f"{n}\n" for n in inputs))
        spin = ["--entry", "spin", str(self.root / "spin.wasm"), str(rounds)]
        with open(self.root / "inputs") as stdin, open(self.root / "outputs", "w") as stdout:
            return subprocess.Popen(self.command(0, "map", *spin), stdin=stdin, stdout=stdout)

    def check_outputs(self) -> None:
        if (self.root / "outputs").read_text() != (self.root / "inputs").read_text():
            sys.exit("the outputs are wrong")

    def map(self, rounds: int, inputs: range) -> float:
        seconds = timed(lambda: self.start_map(rounds, inputs).wait())
        self.check_outputs()
        return seconds

    def rounds_for(self, seconds: float) -> int:
        self.map(1, range(1))
        return int(2e8 * seconds / self.map(200_000_000, range(1)))


@contextmanager
def fleet(prefixes: list[list[str]], jobs: str = "auto") -> Iterator[Fleet]:
    with tempfile.TemporaryDirectory() as root:
        nodes = Fleet(Path(root))
        try:
            for prefix in prefixes:
                nodes.add(prefix, jobs)
            time.sleep(1)
            yield nodes
        finally:
            for node in nodes.nodes:
                node.kill()
                node.wait()


def timed(work: Callable[[], object]) -> float:
    began = time.monotonic()
    work()
    return time.monotonic() - began


def throughput(tasks: int = 10_000) -> None:
    def row(name: str, count: int, seconds: float) -> None:
        print(f"{name:34}{count / seconds:8.0f} tasks/s", flush=True)

    def piped(command: list[str], count: int) -> float:
        lines = "".join(f"{n}\n" for n in range(count))
        return timed(lambda: subprocess.run(command, input=lines, text=True, check=True, cwd=root))

    with fleet([[]]) as one, tempfile.TemporaryDirectory() as root:
        row("evalmesh map, wasm", tasks, one.map(1, range(tasks)))
        row("evalmesh map, wasm, cached", tasks, one.map(1, range(tasks)))
        row("evalmesh map true", 1000, piped(one.command(0, "map", "true"), 1000))
        if shutil.which("parallel"):
            row("GNU parallel true", tasks, piped(["parallel", "--will-cite", "true"], tasks))
        command = [sys.executable, "-c", HYPERQUEUE, str(tasks)]
        queue = subprocess.run(command, capture_output=True, text=True, cwd=root, check=False)
        if queue.returncode == 0:
            row("HyperQueue true", tasks, float(queue.stdout.split()[-1]))


def cores() -> None:
    pinned = [["taskset", "-c", str(core)] for core in sorted(os.sched_getaffinity(0))[:2]]
    with fleet(pinned[:1]) as one:
        rounds = one.rounds_for(0.1)
        alone = one.map(rounds, range(100))
    with fleet(pinned) as two:
        both = two.map(rounds, range(100))
    print(f"100 tasks: one core {alone:.1f} s, two nodes {both:.1f} s, {alone / both:.2f} x")


def kill(tasks: int = 2000) -> None:
    with fleet([[]] * 8, jobs="1") as eight:
        rounds = eight.rounds_for(0.01)
        before = sum(eight.computed(node) for node in range(8))
        running = eight.start_map(rounds, range(tasks))
        while min(eight.computed(6), eight.computed(7)) < 20 and running.poll() is None:
            time.sleep(0.2)
        begun = 0
        for node in (6, 7):
            begun += eight.computed(node)
            eight.nodes[node].kill()
        running.wait()
        eight.check_outputs()
        survivors = sum(eight.computed(node) for node in range(6))
        eight.map(rounds, range(tasks))
        again = sum(eight.computed(node) for node in range(6)) - survivors
        twice = begun + survivors - before - tasks
        print(f"2 of 8 killed: {twice} of {tasks} computed twice, {again} in a second run")


def memory() -> None:
    with fleet([[]]) as one:
        for tasks in (10_000, 1_000_000):
            running, peak = one.start_map(1, range(tasks)), "?"
            while running.poll() is None:
                lines = Path(f"/proc/{running.pid}/status").read_text().splitlines()
                peak = next((line.split()[1] for line in lines if "VmHWM" in line), peak)
                time.sleep(0.05)
            one.check_outputs()
            print(f"{tasks} inputs: {peak} KiB in the process of `map`", flush=True)


def split(tests: int = 6, seconds: int = 5) -> None:
    names = [f"test_{n}.py" for n in range(tests)]
    test = f"class T(unittest.TestCase):\n    def test(self): time.sleep({seconds})\n"
    line = ["--json", "-j", "1", sys.executable, "-m", "unittest", "{}", ":::", *names]
    with fleet([[]] * 3) as three:
        checkouts = [three.root / f"checkout{node}" for node in range(3)]
        for checkout in checkouts:
            (checkout / ".git").mkdir(parents=True)
            for name in names:
                (checkout / name).write_text(f"import time, unittest\n{test}")
        began = time.monotonic()
        maps = [
            subprocess.Popen(three.command(node, "map", *line), cwd=path, stdout=subprocess.PIPE)
            for node, path in enumerate(checkouts)
        ]
        outputs = [running.communicate()[0].splitlines() for running in maps]
        took = time.monotonic() - began
    if any(running.returncode for running in maps):
        sys.exit("a test has failed")
    ran = [sum(not json.loads(job)["cached"] for job in output) for output in outputs]
    print(f"{tests} tests of {seconds} s on 3 nodes with one job each: {took:.1f} s, runs {ran}")


PARTS: list[Callable[[], None]] = [throughput, cores, kill, memory, split]
for part in PARTS:
    if part.__name__ in sys.argv[2:] or not sys.argv[2:]:
        part()
