#!/usr/bin/env python3
"""Measures the loop of edit and test: bare, under an observer that does nothing, and with evalmesh.

Each way has a user and a checkout of its own, and they take turns. The figures are medians of CPU
time, with that of the node. Needs the tools of the pairs, and ccache for the builds from clean.
"""

import argparse
import contextlib
import ctypes
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import sandbox
from checkouts import Checkout, User
from downloads import HERE, Downloads
from pairs import Pair
from process import Broken, Command, call
from run import BY_NAME, ROOT, has_tools

MEASURED = ["lua-make", "lua-ninja", "semver-test", "go", "click-pytest", "click-ruff", "vitest"]
FROM_CLEAN = "lua-make"
# evalmesh hashes a file again in every run until it is this many seconds old.
SETTLING_TIME = 2.1
# The first rounds fill caches, and do not count.
WARM_ROUNDS = 2


@dataclass
class Way:
    checkout: Checkout
    prefix: Command
    node: int | None = None

    def cpu(self, command: str) -> float:
        before = self.cpu_of_node()
        finished = self.checkout.run(command, prefix=self.prefix)
        if finished.status:
            raise Broken(f"`{command}` failed: {finished.stdout}{finished.stderr}")
        if self.node:
            time.sleep(0.2)  # for what the node does after it has answered
        return finished.cpu + self.cpu_of_node() - before

    def cpu_of_node(self) -> float:
        if self.node is None:
            return 0
        clock = ctypes.c_int()
        if ctypes.CDLL(None).clock_getcpuclockid(self.node, ctypes.byref(clock)):
            raise Broken("the node has ended")
        return time.clock_gettime(clock.value)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("binaries", nargs="+", type=Path, metavar="EVALMESH", help="each gets a column")
    add("--pair", action="append", choices=BY_NAME, metavar="PAIR", help="see `run.py --list`")
    add("--rounds", type=int, default=9)
    add("--inside", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    binaries = [path.resolve() for path in options.binaries]
    if options.rounds < 1 or not all(os.access(path, os.X_OK) for path in binaries):
        parser.error("give executables, and at least one round")
    if not all(path.name.startswith("evalmesh") for path in binaries):
        parser.error("the name of each binary must start with `evalmesh`, or it has no parts")
    downloads = Downloads(ROOT / "target/day")
    pairs = [BY_NAME[name] for name in dict.fromkeys(options.pair or MEASURED)]
    if not options.inside:
        if not all(map(has_tools, pairs)) or not shutil.which("ccache"):
            raise Broken("install ccache and the tools of the pairs")
        for pair in pairs:
            downloads.fetch(pair)
        with tempfile.TemporaryDirectory(prefix="work-", dir=downloads.root) as work:
            inside = [sys.executable, *sys.argv, "--inside", work]
            return subprocess.call([*sandbox.unshare(), *inside])

    folder = sandbox.enter(options.inside, [ROOT, Path(sys.executable), Path.home(), *binaries])
    call(["cc", "-O2", "-pthread", "-o", "empty", HERE / "empty_observer.c"], folder)
    print("| CPU ms | bare | empty observer |", " | ".join(it.name for it in binaries), "|")
    print("|---" * (3 + len(binaries)) + "|")
    for pair in pairs:
        compare(pair, folder, downloads, binaries, options.rounds)
    return 0


def compare(
    pair: Pair, folder: Path, downloads: Downloads, binaries: list[Path], rounds: int
) -> None:
    def checkout(name: str) -> Checkout:
        return Checkout.create(User(folder / pair.name / name, pair, downloads), "src/project")

    ways = [Way(checkout("bare"), []), Way(checkout("idle"), [folder / "empty"])]
    with contextlib.ExitStack() as nodes:
        for number, binary in enumerate(binaries):
            own = checkout(f"dev{number}")
            node = nodes.enter_context(sandbox.node(binary, Checkout(own.user, own.user.home)))
            ways.append(Way(own, [binary, "run"], node))
        if pair.configure:
            for way in ways:
                way.cpu(pair.configure)
        time.sleep(SETTLING_TIME)
        print_row(pair.name, ways, rounds, edit_and_run)
        if pair.name == FROM_CLEAN:
            for way in ways[:2]:
                way.checkout.user.variables["CC"] = "ccache cc"
            print_row(f"{pair.name} from clean; the first two with ccache", ways, rounds, rebuild)


def print_row(name: str, ways: list[Way], rounds: int, step: Callable[[Way], float]) -> None:
    times = [[step(way) for way in ways] for _ in range(WARM_ROUNDS + rounds)]
    medians = [statistics.median(column) for column in zip(*times[WARM_ROUNDS:])]
    print(f"| {name} |", " | ".join(f"{it * 1000:.0f}" for it in medians), "|", flush=True)


def edit_and_run(way: Way) -> float:
    """The edit changes the compiled code, so that no later step can be skipped."""
    pair = way.checkout.user.pair
    file = way.checkout.folder / pair.red.file
    number = file.stat().st_size
    added = {
        ".c": f"int added{number} = 1;",
        ".go": f"func init() {{ print({number}) }}",
        ".py": f"ADDED{number} = 1",
        ".rs": f"#[no_mangle] #[used] static ADDED{number}: u8 = 1;",
    }
    way.checkout.append(pair.red.file, added.get(file.suffix, f"// {number}") + "\n")
    return way.cpu(pair.build or pair.command)


def rebuild(way: Way) -> float:
    way.checkout.git("clean", "-fdX")
    return edit_and_run(way)


if __name__ == "__main__":
    try:
        sys.exit(main())
    except Broken as error:
        sys.exit(f"benches/day: {error}")
    except KeyboardInterrupt:
        sys.exit(130)
