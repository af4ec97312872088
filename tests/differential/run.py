#!/usr/bin/env python3
"""Runs random scripts and builds bare and under `evalmesh run`, and compares what they do.

    tests/differential/run.py                               a quick run with fixed seeds
    tests/differential/run.py --trials 10000 --builds 200   a long one
    EVALMESH=path tests/differential/run.py                 instead of target/debug/evalmesh

Each trial follows from its seed. Exit status 1 if one fails, or if there are next to no hits.
"""

import argparse
import collections
import contextlib
import functools
import multiprocessing
import os
import pathlib
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import time

import builds
import scripts
from process import Wrong
from twins import HIT, KEPT, PART_HIT, Setting, Twins

ROOT = pathlib.Path(__file__).resolve().parents[2]
EVALMESH = os.path.abspath(os.environ.get("EVALMESH", ROOT / "target/debug/evalmesh"))
# For projects that are not below /tmp. Below ROOT, cargo would read ROOT/.cargo.
DISK = ROOT.parent
# A cache that never hits is never wrong. Among enough runs, this share must be hits.
LEAST_SHARE_OF_HITS, ENOUGH_RUNS = 0.05, 100


def parse_arguments():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--trials", type=int, default=100, help="the number of trials")
    parser.add_argument("--builds", type=int, help="how many of them are builds (one in 25)")
    parser.add_argument("--seed", type=int, default=0, help="the seed of the first trial")
    parser.add_argument("--jobs", type=int, default=len(os.sched_getaffinity(0)) + 1)
    parser.add_argument("--reduce", action="store_true", help="shorten the trials that fail")
    arguments = parser.parse_args()
    if arguments.builds is None:
        arguments.builds = arguments.trials // 25
    if not 0 <= arguments.builds <= arguments.trials or min(arguments.trials, arguments.jobs) < 1:
        parser.error("--trials and --jobs must be positive, and --builds at most --trials")
    if not os.access(EVALMESH, os.X_OK):
        parser.error(f"there is no program {EVALMESH}; run `cargo build`, or set EVALMESH")
    return arguments


def search_path():
    """The system's programs, and the Rust toolchain itself, since rustup needs its own HOME."""
    folders = ["/usr/local/bin", "/usr/bin", "/bin"]
    if shutil.which("rustc"):
        sysroot = subprocess.check_output(["rustc", "--print", "sysroot"], text=True)
        folders.insert(0, f"{sysroot.strip()}/bin")
    return ":".join(folders)


@contextlib.contextmanager
def running_node(data, log):
    """One node for all trials."""
    up = [EVALMESH, "up", "--data", data, "--listen", "127.0.0.1:0", "--no-mdns", "--no-gpu"]
    node = subprocess.Popen(up, stdin=subprocess.DEVNULL, stderr=log)
    try:
        status = [EVALMESH, "status", "--data", data]
        while (
            node.poll() is None
            and subprocess.run(status, capture_output=True, check=False).returncode
        ):
            time.sleep(0.05)
        yield node
    finally:
        # This also ends a node that a command has started after the first one died.
        subprocess.run([EVALMESH, "stop", "--data", data], capture_output=True, check=False)
        node.terminate()
        node.wait()


def play(setting, trial):
    """The failure of a trial or None, and its twins, whose files are removed."""
    twins = Twins(setting, trial.place)
    try:
        trial.play(twins)
        return None, twins
    except Wrong as wrong:
        return wrong, twins
    finally:
        twins.remove()


def reduced(setting, trial, wrong, twins):
    """Leaves out parts of a trial as long as it fails in the same way."""
    while True:
        for smaller in trial.smaller():
            other, other_twins = play(setting, smaller)
            if other and other.args[0] == wrong.args[0]:
                trial, wrong, twins = smaller, other, other_twins
                break
        else:
            return wrong, twins


def attempt(setting, tools, reduces, job):
    """Plays the trial of a seed. Returns the counts of its runs, and a report if it failed."""
    seed, is_build = job
    # Commands must not inherit an ignored SIGINT, which a shell gives to its background jobs.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    if is_build:
        trial = builds.generate(random.Random(seed), tools)
    else:
        is_temporary = setting.places["disk"].startswith(("/tmp/", "/var/tmp/", "/dev/shm/"))
        trial = scripts.generate(random.Random(seed), is_temporary)
    wrong, twins = play(setting, trial)
    counts = twins.counts
    if not wrong:
        return counts, None
    if reduces:
        wrong, twins = reduced(setting, trial, wrong, twins)
    kind, details = wrong.args
    again = f"tests/differential/run.py --seed {seed} --trials 1 --builds {int(is_build)} --reduce"
    log = "\n".join(twins.log).replace("\n", "\n    ")
    return counts, f"FAILED seed {seed}: {kind}: {details}\n    {log}\n  again: {again}\n"


def main():
    arguments = parse_arguments()
    path = search_path()
    needs = {"make": ["make", "cc"], "cargo": ["cargo", "cc"], "python": []}
    tools = [tool for tool in needs if all(shutil.which(name, path=path) for name in needs[tool])]
    for tool in sorted(needs.keys() - tools):
        print(f"{tool} or a C compiler is not installed, so its builds are left out")
    jobs = [(arguments.seed + n, n < arguments.builds) for n in range(arguments.trials)]
    counts, failed = collections.Counter(), 0
    with contextlib.ExitStack() as stack:
        parents = {"disk": DISK, "tmp": "/tmp", "shm": "/dev/shm"}
        places = {
            place: stack.enter_context(tempfile.TemporaryDirectory(prefix="twins-", dir=parent))
            for place, parent in parents.items()
        }
        data = f"{places['tmp']}/data"
        setting = Setting(EVALMESH, {"PATH": path, "LC_ALL": "C", "EVALMESH_DATA": data}, places)
        log = stack.enter_context(tempfile.TemporaryFile("w+"))
        node = stack.enter_context(running_node(data, log))
        pool = stack.enter_context(multiprocessing.Pool(arguments.jobs))
        work = functools.partial(attempt, setting, tools, arguments.reduce)
        for its_counts, report in pool.imap_unordered(work, jobs):
            counts.update(its_counts)
            if report:
                failed += 1
                print(report, flush=True)
        passed = len(jobs) - failed
        log.seek(0)
        if "panicked at" in (logged := log.read()) or node.poll() is not None:
            failed += 1
            print(f"FAILED: the node has panicked or ended\n{logged[-4000:]}")
    part_hits = counts.pop(PART_HIT, 0)
    if counts.total() >= ENOUGH_RUNS and counts[HIT] < LEAST_SHARE_OF_HITS * counts.total():
        failed += 1
        print("FAILED: there are next to no hits")
    if counts.total() >= ENOUGH_RUNS and not part_hits:
        failed += 1
        print("FAILED: no part has hit")
    not_kept = counts.total() - counts[HIT] - counts[KEPT]
    print(f"{counts[HIT]} hits, {counts[KEPT]} cached, {not_kept} not cached")
    print(f"{part_hits} hits of parts")
    print(f"{passed} passed, {failed} failed")
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main())
