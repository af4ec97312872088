#!/usr/bin/env python3
"""Builds tiny C, C++ and Rust projects, changes one thing between runs, and compares the status,
the output and the files under `evalmesh run` with those of the bare command.

    tests/differential/variations.py                  a few trials with every tool
    tests/differential/variations.py --trials 2000    a long run
    EVALMESH=path tests/differential/variations.py    instead of target/debug/evalmesh

Trials come in series, each of one project and one seed. Exit status 1 if one shows a difference,
or if no whole command or no part was ever cached. tests/tools.sh installs the tools.
"""

import argparse
import collections
import contextlib
import functools
import multiprocessing
import os
import pathlib
import resource
import shutil
import sys
import tempfile

from run import DISK, EVALMESH, running_node, search_path
from twins import Setting
from variation import changes, projects, series

# The trials of a series. A shorter one spends more of its time on its first run.
LENGTH = 20
# Without `--trials`, each kind of project gets one series of this length, by its language.
QUICK_LENGTH = {"c": 4, "c++": 4, "rust": 2}
# A cache that never hits is never wrong. So many trials must have hits, of wholes and of parts.
ENOUGH_TRIALS = 25
COLUMNS = ["trials", "runs", "hits", "parts", "disturbed", "unsteady", "differences"]
LEGEND = """hits: of whole commands; parts: cached parts; disturbed: runs that waited at both gates;
unsteady: runs in which an item was left out, because it differs between two bare runs"""


def parse_arguments():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--trials", type=int, help="the number of trials")
    parser.add_argument("--seed", type=int, default=0, help="the seed of the first series")
    parser.add_argument("--jobs", type=int, default=len(os.sched_getaffinity(0)) + 1)
    parser.add_argument("--kind", choices=projects.KINDS, help="only this kind of project")
    parser.add_argument("--verbose", action="store_true", help="also print the equal trials")
    arguments = parser.parse_args()
    if arguments.jobs < 1 or (arguments.trials is not None and arguments.trials < 1):
        parser.error("--trials and --jobs must be positive")
    if not os.access(EVALMESH, os.X_OK):
        parser.error(f"there is no program {EVALMESH}; run `cargo build`, or set EVALMESH")
    return arguments


def plans(kinds, seed, trials):
    """The series. Each is of the kind that is furthest behind its share."""
    if trials is None:
        return [series.Plan(kind, seed, QUICK_LENGTH[kind.split()[0]]) for kind in kinds]
    chosen, had = [], collections.Counter()
    for number, done in enumerate(range(0, trials, LENGTH)):
        kind = min(kinds, key=lambda it: (had[it] + 0.5) / projects.KINDS[it][1])
        had[kind] += 1
        chosen.append(series.Plan(kind, seed + number, min(LENGTH, trials - done)))
    return chosen


def play(todo, path, compilers, arguments):
    """Plays the series on one node. Returns their counts, and whether the node stayed well."""
    counts = collections.Counter()
    with contextlib.ExitStack() as stack:
        places = {
            place: stack.enter_context(tempfile.TemporaryDirectory(prefix="varied-", dir=parent))
            for place, parent in {"disk": DISK, "tmp": "/tmp"}.items()
        }
        os.environ["HOME"] = places["tmp"]
        data = pathlib.Path(places["tmp"], "data")
        # For a node that a command starts after the first one has died.
        series.write(data, {"config.toml": 'listen = ["127.0.0.1:0"]\nmdns = false\n'})
        environment = {"PATH": path, "LC_ALL": "C", "EVALMESH_DATA": str(data)}
        setting = Setting(EVALMESH, environment, places)
        log = stack.enter_context(tempfile.TemporaryFile("w+"))
        node = stack.enter_context(running_node(data, log))
        pool = stack.enter_context(multiprocessing.Pool(arguments.jobs))
        work = functools.partial(series.play, setting, compilers, arguments)
        # The Rust series are the longest, so none of them should come last.
        todo = sorted(todo, key=lambda plan: not plan.kind.startswith("rust"))
        for tally in pool.imap_unordered(work, todo):
            counts.update(tally.counts)
            for report in tally.reports:
                print(report, end="\n\n", flush=True)
        pool.close()
        pool.join()
        log.seek(0)
        is_well = "panicked at" not in (logged := log.read()) and node.poll() is None
        if not is_well:
            print(f"FAILED: the node has panicked or ended\n{logged[-4000:]}")
    return counts, is_well


def print_table(title, rows, counts):
    print(f"{title:14}", *(f"{it:>{len(it) + 1}}" for it in COLUMNS))
    for row in rows:
        print(f"{row:14}", *(f"{counts[row, it]:{len(it) + 1}}" for it in COLUMNS))
    print()


def main():
    arguments = parse_arguments()
    path = search_path()
    if nextest := shutil.which("cargo-nextest"):
        path += f":{os.path.dirname(nextest)}"
    kinds = [arguments.kind] if arguments.kind else list(projects.KINDS)
    wanted = {name for kind in kinds for name in projects.KINDS[kind][0]} | {"clang", "clang++"}
    missing = {name for name in wanted if not shutil.which(name, path=path)}
    kinds = [kind for kind in kinds if missing.isdisjoint(projects.KINDS[kind][0])]
    if missing:
        print(f"skipped: trials with {', '.join(sorted(missing))}; run tests/tools.sh")
        if os.environ.get("EVALMESH_NO_SKIP") or not kinds:
            return 1
    compilers = ["gcc", "gcc", "gcc" if missing & {"clang", "clang++"} else "clang"]

    todo = plans(kinds, arguments.seed, arguments.trials)
    counts, is_well = play(todo, path, compilers, arguments)
    print_table("project", kinds, counts)
    print_table("change", ["first", *changes.WEIGHTS], counts)
    total = {name: sum(counts[kind, name] for kind in kinds) for name in COLUMNS}
    is_vacuous = total["trials"] >= ENOUGH_TRIALS and not (total["hits"] and total["parts"])
    if is_vacuous:
        print("FAILED: no whole command or no part has hit")
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    print(LEGEND)
    print(f"{(usage.ru_utime + usage.ru_stime) / total['trials']:.2f} CPU seconds per trial")
    print(", ".join(f"{count} {name}" for name, count in total.items()))
    return int(is_vacuous or not is_well or total["differences"] > 0)


if __name__ == "__main__":
    sys.exit(main())
