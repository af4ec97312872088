"""Plays one series: prepares the checkouts, runs each step twice and compares the results.

The bare command runs in a copy of the checkout that takes its place for the time. So both runs
start from equal files with equal times at the same path, and no path has to be rewritten.
"""

import collections
import dataclasses
import os
import pathlib
import random
import re
import shlex
import shutil
import subprocess
import tempfile
import time

import process
from process import Wrong
from twins import OWN_LINE

from variation import disturbances, projects, results, templates
from variation.changes import Changes
from variation.situation import CLEAN, CLONE, HOMES, INCREMENTAL, Step, Trial

# The chance that the next trial starts from the first situation again.
RETURN_TO_FIRST = 0.3


@dataclasses.dataclass(frozen=True)
class Plan:
    """A series follows from this, and from the compilers that are installed."""

    kind: str
    seed: int
    trials: int


@dataclasses.dataclass
class Tally:
    """Counts by kind of project and of change, and the reports of differences."""

    counts: collections.Counter = dataclasses.field(default_factory=collections.Counter)
    reports: list[str] = dataclasses.field(default_factory=list)


def play(setting, compilers, arguments, plan):
    chance = random.Random(f"{plan.kind} {plan.seed}")
    project = projects.generate(plan.kind, chance, compilers)
    changes = Changes(project, chance)
    place = setting.places[chance.choice(["disk", "disk", "disk", "tmp"])]
    tally = Tally()
    with tempfile.TemporaryDirectory(dir=place) as top:
        series = Series(setting, project, pathlib.Path(top))
        now = first = changes.first()
        # A second run gives even the shortest series a whole hit. With Rust it costs too much.
        repeats = [] if plan.kind.startswith("rust") else [Step(now, CLEAN)]
        kind, trial = "first", Trial("the first run", [Step(now, CLONE), *repeats])
        for number in range(plan.trials + 1):
            if number:
                kind, trial = changes.next(now)
            found = series.attempt(trial)
            counts = series.take_counts() + collections.Counter(trials=number > 0)
            counts["differences"] = bool(found)
            for name, count in counts.items():
                tally.counts[plan.kind, name] += count
                tally.counts[kind, name] += count
            if found or arguments.verbose or counts["unsteady"]:
                again = f"--kind '{plan.kind}' --seed {plan.seed} --trials {max(number, 1)}"
                title = f"{'DIFFERENT' if found else 'equal'}: {kind}: {trial.description}"
                lines = [title, f"again: tests/differential/variations.py {again}"]
                lines += [f"before: {now}", *series.log, *found]
                tally.reports.append("\n    ".join(lines).replace(top, "$TOP"))
            if trial.lasts and series.has_passed:
                now = trial.steps[-1].situation
            # Changes add up, and after a few of them hardly anything would be cached.
            if chance.random() < RETURN_TO_FIRST:
                now = first
    return tally


class Series:
    """The checkouts and homes of one project, below the folder `top`."""

    def __init__(self, setting, project, top):
        self.setting = setting
        self.project = project
        self.top = top
        self.counts = collections.Counter()
        self.log = []
        self.has_passed = False
        self.clones = 0
        header = templates.EXTRA_HEADER
        # Two homes have the same header.
        outside = {f"{it}/include/extra.h": header % len(it) for it in HOMES}
        outside |= {"outside/extra.h": header % 9, "tmp/keep": ""}
        outside["wrappers/as"] = '#!/bin/sh\nexec /usr/bin/as --defsym wrapped=1 "$@"\n'
        outside["wrappers/gcc"] = '#!/bin/sh\nexec /usr/bin/gcc -DMODE="${#FLAVOUR}" "$@"\n'
        write(top, outside)
        for wrapper in (top / "wrappers").iterdir():
            wrapper.chmod(0o755)

    def take_counts(self):
        counts, self.counts = self.counts, collections.Counter()
        return counts

    def attempt(self, trial):
        """The lines that describe a trial's first difference, or none."""
        self.log = []
        found = []
        for step in trial.steps:
            try:
                self.prepare(step)
                lines = self.disturbed(step) if step.disturbance else self.compared(step)
            except Wrong as wrong:
                lines = [": ".join(wrong.args)]
            found = found or lines
        return found

    def compared(self, step):
        situation, folder = step.situation, self.folder(step.situation)
        start = self.top / "start"
        copy(folder, start)
        bare = self.bare(situation, start)
        self.has_passed = bare["status"] == 0

        outcome, is_hit = self.observed(step)
        observed = results.result(outcome, folder)
        left_out = self.project.caches if is_hit else []
        names = results.differing(bare, observed, left_out)
        if not names:
            return []
        is_incremental_hit = is_hit and step.start == INCREMENTAL
        if is_incremental_hit and self.is_other_build(situation, start, bare, observed):
            return []

        # An item that differs between two bare runs says nothing about evalmesh.
        unsteady = results.differing(bare, self.bare(situation, start))
        if unsteady:
            self.counts["unsteady"] += 1
            self.log.append(f"two bare runs differ in {', '.join(unsteady)}")
        names = [name for name in names if name not in unsteady]
        return results.describe(names, bare, observed) if names else []

    def is_other_build(self, situation, start, bare, observed):
        """Whether a replay is right, although the bare command had other jobs to do.

        Build tools judge by the times of files, which are not tracked. So the files may be those of
        a clean build, and the messages those of any number of its jobs."""
        if self.project.preparation:
            return False
        cleaned = self.top / "cleaned"
        copy(start, cleaned)
        self.git(cleaned, "clean", "-dfxq")
        clean = dict(results.files(start)) | self.bare(situation, cleaned)
        idle = self.bare(situation, cleaned, times=2)
        streams = {"stdout", "stderr"}
        return all(results.is_between(idle[it], observed[it], clean[it]) for it in streams) and any(
            streams.issuperset(results.differing(it, observed, self.project.caches))
            for it in (bare, clean)
        )

    def bare(self, situation, start, times=1):
        """The last result of the bare command in a copy of the folder `start`."""
        folder = self.folder(situation)
        kept = folder.rename(self.top / "kept")
        try:
            copy(start, folder)
            outcomes = [self.run(situation, []) for _ in range(times)]
            return results.result(outcomes[-1], folder)
        finally:
            shutil.rmtree(folder)
            kept.rename(folder)

    def disturbed(self, step):
        situation, folder = step.situation, self.folder(step.situation)
        sources = sorted(self.project.sources.items())
        edit, name = sources[self.clones % len(sources)]
        # The number has as many digits as the present one, so the file keeps its size.
        other = self.project.files(situation.setting("edits", edit, 999), self.places(situation))
        self.counts["disturbed"] += disturbances.disturb(
            step.disturbance, lambda: self.observed(step), folder, folder / name, other[name],
            self.project.overwrite,
        )
        return []

    def observed(self, step):
        """The outcome under evalmesh, and whether the whole command was a hit."""
        outcome = self.run(step.situation, [self.setting.evalmesh, "run", "--verbose"])
        both = outcome.stdout + outcome.stderr
        said = b"; ".join(OWN_LINE.findall(both)).decode(errors="replace")
        command = shlex.join(self.project.command(step.situation, self.places(step.situation)))
        self.log.append(f"{step.start}, comment {step.situation.comment}: {command} -> {said}")
        is_hit = "same inputs" in said
        self.counts["runs"] += 1
        self.counts["hits"] += is_hit
        self.counts["parts"] += sum(map(int, re.findall(r"parts: \d+ ran, (\d+) cached", said)))
        return outcome, is_hit

    def run(self, situation, prefix, command=None):
        places = self.places(situation)
        argv = [*prefix, *(command or self.project.command(situation, places))]
        if situation.outside:
            argv = ["sh", "-c", f'{situation.outside}; exec "$@"', "sh", *argv]
        environment = self.setting.environment | {"HOME": places["home"]}
        environment |= self.project.environment(situation, places)
        environment |= {name: it.format(**places) for name, it in situation.variables.items()}
        return process.run(argv, self.folder(situation), environment, situation.conditions)

    def prepare(self, step):
        situation, folder = step.situation, self.folder(step.situation)
        files = self.project.files(situation, self.places(situation))
        if step.start == CLONE and folder.exists():
            shutil.rmtree(folder)
        if not folder.exists():
            write(folder, files)
            # Clones are minutes apart, as real ones are. Some tools count in seconds.
            self.clones += 1
            then = time.time() - 86400 + 60 * self.clones
            for name in files:
                os.utime(folder / name, (then, then))
            self.git(folder, "init", "--quiet", "--template=")
            self.git(folder, "add", ".")
        elif step.start == CLEAN:
            self.git(folder, "clean", "-dfxq")
        write(folder, files)
        if self.project.preparation:
            self.run(situation.but(outside=""), [], self.project.preparation)

    def git(self, folder, *arguments):
        environment = self.setting.environment
        subprocess.run(["git", *arguments], cwd=folder, env=environment, check=True)

    def folder(self, situation):
        return self.top / situation.checkout

    def places(self, situation):
        return {
            "here": str(self.folder(situation)),
            "home": str(self.top / situation.home),
            "top": str(self.top),
            "path": self.setting.environment["PATH"],
        }


def write(folder, files):
    """Leaves the files alone that already have their text."""
    for name, text in files.items():
        path = folder / name
        if not path.exists() or path.read_text() != text:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)


def copy(source, destination):
    shutil.rmtree(destination, ignore_errors=True)
    subprocess.run(["cp", "-a", source, destination], check=True)
