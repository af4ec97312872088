#!/usr/bin/env python3
"""Plays a developer's day with real projects and tools, and counts the cache hits.

Every step is compared with the bare command on equal files. The executable is $EVALMESH, or else
target/release/evalmesh. Exit status 1 if an answer was wrong or a day could not be played, and
with --quick also if fewer than 90 % of the expected hits came.
"""

import argparse
import os
import pickle
import shutil
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import sandbox
from day import Day
from downloads import Downloads
from pairs import PAIRS, Pair
from process import Broken, call, children_cpu
from results import Result, print_findings, print_tables

ROOT = Path(__file__).resolve().parents[2]
EVALMESH = Path(os.environ.get("EVALMESH", ROOT / "target/release/evalmesh")).resolve()
LEAST_SHARE_OF_HITS = 0.9
BY_NAME = {pair.name: pair for pair in PAIRS}


def main() -> int:
    options = parse_options()
    downloads = Downloads(options.cache.resolve())
    pairs = [BY_NAME[name] for name in dict.fromkeys(options.pairs)] or PAIRS
    if options.quick and not options.pairs:
        pairs = [pair for pair in pairs if pair.quick]
    if options.list:
        for pair in pairs:
            print(f"{pair.name:22}{'quick' if pair.quick else '':7}{pair.command}")
        return 0
    if options.inside:
        play(pairs[0], options.inside, downloads)
        return 0
    if options.download:
        for pair in filter(has_tools, pairs):
            downloads.fetch(pair)
        return 0
    if not os.access(EVALMESH, os.X_OK):
        raise Broken(f"{EVALMESH} is not an executable; build it, or set EVALMESH")
    call([*sandbox.unshare(), "true"], ROOT)
    playable = [pair for pair in pairs if has_tools(pair)]
    if not playable or (options.quick and playable != pairs):
        raise Broken("install the missing tools")
    for pair in playable:
        downloads.fetch(pair)
    results = play_all(playable, downloads, options.keep, options.jobs)
    expected = [step.hit for result in results for step in result.steps if step.row]
    has_too_few = options.quick and sum(expected) < LEAST_SHARE_OF_HITS * len(expected)
    return int(has_too_few or any(result.wrong or result.broken for result in results))


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("pairs", nargs="*", metavar="PAIR", help="play only these")
    add("--list", action="store_true", help="list the pairs of project and command")
    add("--quick", action="store_true", help="play a small share, and fail on many misses")
    add("--download", action="store_true", help="only install the projects and tools")
    add("--keep", type=Path, metavar="DIR",
        help="leave the checkouts and a steps.log in DIR/PAIR, which was mounted at /mnt")
    add("--jobs", type=int, default=1, metavar="N", help="play N days at a time")
    add("--cache", type=Path, default=ROOT / "target/day", metavar="DIR",
        help="where packages and tools are installed (default: target/day)")
    add("--inside", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.jobs < 1:
        parser.error("--jobs must be at least 1")
    if unknown := [name for name in options.pairs if name not in BY_NAME]:
        parser.error(f"no such pair: {', '.join(unknown)}; see --list")
    return options


def has_tools(pair: Pair) -> bool:
    missing = [tool for tool in pair.tools if not shutil.which(tool)]
    if missing:
        print(f"{pair.name} is left out: the PATH has no {', '.join(missing)}")
    return not missing


def play_all(pairs: list[Pair], downloads: Downloads, keep: Path | None, jobs: int) -> list[Result]:
    if keep and (taken := [pair.name for pair in pairs if (keep / pair.name).exists()]):
        raise Broken(f"{keep} already has {', '.join(taken)}; remove that or name another folder")
    work = keep.resolve() if keep else Path(tempfile.mkdtemp(prefix="work-", dir=downloads.root))

    def play_apart(pair: Pair) -> Result:
        folder = work / pair.name
        folder.mkdir(parents=True)
        inside = [__file__, pair.name, "--inside", str(folder), "--cache", str(downloads.root)]
        status = subprocess.call([*sandbox.unshare(), sys.executable, *inside])
        if status:
            return Result(pair.name, pair.command, broken=f"its process ended with {status}")
        result: Result = pickle.loads((folder / "result").read_bytes())
        if not keep:
            shutil.rmtree(folder)
        return result

    results, cpu = [], children_cpu()
    try:
        with ThreadPoolExecutor(jobs) as pool:
            for result in pool.map(play_apart, pairs):
                print_findings(result)
                sys.stdout.flush()
                results.append(result)
    finally:
        if not keep:
            shutil.rmtree(work)
    print_tables(results)
    print(f"{children_cpu() - cpu:.0f} s of CPU, without installations")
    return results


def play(pair: Pair, folder: Path, downloads: Downloads) -> None:
    """Runs inside the namespaces, and leaves its result in the folder."""
    result = Result(pair.name, pair.command)
    try:
        needed = [downloads.root, EVALMESH, ROOT, Path(sys.executable), Path.home()]
        needed += [Path(found).resolve() for found in map(shutil.which, pair.tools) if found]
        day = Day(pair, sandbox.enter(folder, needed), downloads, EVALMESH)
        result = day.result
        day.play()
    except Broken as error:
        result.broken = str(error)
    (folder / "result").write_bytes(pickle.dumps(result))


if __name__ == "__main__":
    try:
        sys.exit(main())
    except Broken as error:
        sys.exit(f"benches/day: {error}")
    except KeyboardInterrupt:
        sys.exit(130)
