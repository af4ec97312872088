#!/usr/bin/env python3
"""Four scripted agents in four worktrees and sandboxes, with and without evalmesh.

    benches/agents.py EVALMESH REPOSITORY VENV SOURCE

Each has ten rounds of its own edit of the file SOURCE, `pytest -q`, and `pytest -q` again. In one
round the edit breaks the file. VENV has pytest and the project's dependencies, but not the project.
Needs root and bubblewrap. It counts the CPU time of the whole machine, so nothing else may run.
"""

import json
import re
import statistics
import subprocess
import sys
import tempfile
import time
import tomllib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

SANDBOX = str(Path(__file__).resolve().parent.parent / "tests/agents/sandbox.py")
AGENTS, ROUNDS, BROKEN_ROUND = 4, 10, 5
CHECK = "pytest -q"
Result = tuple[int, str]


def busy_seconds() -> float:
    user, nice, system = map(int, Path("/proc/stat").read_text().split()[1:4])
    return (user + nice + system) / 100


class Team:
    def __init__(self, home: Path, evalmesh: str | None) -> None:
        self.env = {"HOME": str(home), "PATH": f"{VENV}/bin:/usr/bin:/bin", "PYTHONPATH": "src:."}
        self.trees = [home / f"tree{number}" for number in range(AGENTS)]
        self.sandbox = [SANDBOX]
        self.prepare(home, "git", "clone", REPOSITORY, "main")
        for tree in self.trees:
            self.prepare(home / "main", "git", "worktree", "add", str(tree))
        if evalmesh:
            self.prepare(home / "main", evalmesh, "init", "--agents", "codex", "--require", CHECK)
            settings = tomllib.loads((home / "main/.codex/config.toml").read_text())
            self.env |= settings["shell_environment_policy"]["set"]
            self.sandbox += ["--bind", *settings["sandbox_workspace_write"]["writable_roots"] * 2]
            self.hook = settings["hooks"]["Stop"][0]["hooks"][0]["command"]

    def prepare(self, cwd: Path, *argv: str) -> None:
        subprocess.run(argv, cwd=cwd, env=self.env, check=True, capture_output=True)

    def check(self, tree: Path) -> Result:
        done = subprocess.run([*self.sandbox, "--", "bash", "-c", CHECK], cwd=tree, env=self.env,
                              stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
        text = (done.stdout + done.stderr).replace(str(tree.parent), "~")
        noise = r" in \d+\.\d+s.*|evalmesh: (waiting for|no slot).*\n"
        return done.returncode, re.sub(noise, "", text)

    def work(self, tree: Path) -> list[Result]:
        original, results = (tree / SOURCE).read_text(), []
        for number in range(ROUNDS):
            value = "1 / 0" if number == BROKEN_ROUND else repr(tree.name * (number + 1))
            (tree / SOURCE).write_text(f"{original}\n_EDIT = {value}\n")
            results += [self.check(tree), self.check(tree)]
        return results

    def time_hook(self, is_green: bool) -> float:
        event = json.dumps({"cwd": str(self.trees[0]), "stop_hook_active": False})
        began = time.perf_counter()
        said = subprocess.check_output(self.hook, shell=True, env=self.env, input=event, text=True)
        took = time.perf_counter() - began
        assert (said == "") == is_green, said
        return took * 1000


def measure(evalmesh: str | None) -> tuple[float, list[Result]]:
    with tempfile.TemporaryDirectory(dir="/var/tmp") as home, ThreadPoolExecutor(AGENTS) as pool:
        team = Team(Path(home), evalmesh)
        cpu, wall = busy_seconds(), time.monotonic()
        results = [result for own in pool.map(team.work, team.trees) for result in own]
        cpu, wall = busy_seconds() - cpu, time.monotonic() - wall
        passes = sum(status == 0 for status, _ in results)
        print(f"{'evalmesh' if evalmesh else 'bare'}: {cpu:.0f} s of CPU in {wall:.0f} s;"
              f" {passes} of {len(results)} passed", flush=True)
        for is_green in [True, False] if evalmesh else []:
            times = [team.time_hook(is_green) for _ in range(21)]
            print(f"hook, {'green' if is_green else 'after an edit'}: first {times[0]:.0f} ms,"
                  f" median {statistics.median(times):.0f} ms", flush=True)
            (team.trees[0] / SOURCE).write_text("")
        return cpu, results


if len(sys.argv) != 5:
    sys.exit(__doc__)
EVALMESH, REPOSITORY, VENV = (str(Path(path).resolve()) for path in sys.argv[1:4])
SOURCE = sys.argv[4]
our_cpu, ours = measure(EVALMESH)
bare_cpu, bare = measure(None)
differences = [pair for pair in zip(ours, bare) if pair[0] != pair[1]]
print(f"{our_cpu / bare_cpu:.0%} of the CPU time, {len(differences)} differences", *differences[:1])
sys.exit(bool(differences))
