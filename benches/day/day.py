"""The steps of a developer's day with one pair of project and command."""

import difflib
import shlex
from pathlib import Path

from answers import Answer, answer_of, last_report
from checkouts import Checkout, User
from downloads import Downloads
from pairs import Pair
from process import Broken, Finished
from results import SAME, SHELL, USER, WORKTREE, Result, Step
from sandbox import fleet
from shells import AT_TERMINALS, COLLEAGUE, LOGIN, WITH_PIPES, Shell
from terminal import screen

# The cost is the least of so many runs.
COST_RUNS = 2


class Day:
    def __init__(self, pair: Pair, folder: Path, downloads: Downloads, evalmesh: Path) -> None:
        self.pair, self.evalmesh, self.folder = pair, evalmesh, folder
        self.result = Result(pair.name, pair.command)
        self.first, self.second, reference = (
            User(folder / "home" / name, pair, downloads) for name in ("dev1", "dev2", "twin")
        )
        # The twin gives the right answers. It shares no cache and no temporary file with the rest.
        (reference.home / "tmp").mkdir()
        reference.variables["TMPDIR"] = str(reference.home / "tmp")
        self.main = Checkout.create(self.first, f"src/{pair.source.name}")
        self.twin = self.main.clone(reference, f"src/{pair.source.name}")
        self.bare_answers: dict[object, Answer] = {}

    def play(self) -> None:
        if self.pair.configure:
            self.twin.call(shlex.split(self.pair.configure))
        self.expect_status(self.main, green=True)
        with fleet(self.evalmesh, self.first, self.second):
            self.same_checkout()
            self.other_shells()
            self.worktree()
            self.other_user()
            # After a build without evalmesh, answers are kept for that folder only. So it comes
            # last, where it does not decide the other rows.
            if self.pair.compiles:
                self.bare_run()
            self.cost()

    def same_checkout(self) -> None:
        main, pair = self.main, self.pair
        # The checkout was in use before evalmesh. But compiled files of unknown origin cannot be
        # proved current, so such a project starts with the clean build that the manual asks for.
        if not pair.compiles:
            main.run(pair.command)
        self.configure(main)
        self.step("first run", main)
        self.step("again", main, SAME)
        main.append(pair.doc, "\nOne more sentence.\n")
        self.step("after a doc edit", main, SAME)
        main.edit(pair.red)
        self.expect_status(main, green=False)
        self.step("after an edit that fails", main)
        self.step("the failure is confirmed", main)
        self.step("the failure, a third time", main, SAME)
        main.git("checkout", pair.red.file)
        self.step("after the revert", main, SAME)
        main.commit("Extend the documentation")
        self.step("after a commit", main, SAME)
        if not pair.compiles:
            self.bare_run()
        main.append("TODO.txt", "Write more tests.\n")
        self.step("with a new file in the root", main)
        self.step("again with the new file", main, SAME)
        main.commit("Add a list of tasks")

    def bare_run(self) -> None:
        """The source is saved again first, so that the bare run rewrites what is made from it."""
        (self.main.folder / self.pair.red.file).touch()
        if self.pair.build:
            self.main.run(self.pair.build)
        self.main.run(self.pair.command)
        self.step("after a bare run", self.main, SAME)

    def other_shells(self) -> None:
        for first, *others in (WITH_PIPES, AT_TERMINALS):
            if first != LOGIN:
                self.step(first.name, self.main, shell=first)
            for shell in others:
                # Some tools print something else for a coding agent. No cache can answer that.
                differs = difference(self.bare(self.main, first), self.bare(self.main, shell))
                self.step(shell.name, self.main, "" if differs else SHELL, shell)
                if differs:
                    self.result.not_counted[shell.name] = differs

    def worktree(self) -> None:
        tree = self.main.worktree("work/trees/of/today/feature")
        self.configure(tree)
        self.step("new worktree", tree, WORKTREE)
        self.add_comment(self.main, "Reviewed.")
        self.step("after an edit that passes", self.main)
        self.add_comment(tree, "Reviewed.")
        self.step("worktree, after an edit that the main checkout tested", tree, WORKTREE)
        tree.edit(self.pair.red)
        self.step("worktree, after an edit of its own that fails", tree)

    def other_user(self) -> None:
        init = self.main.run("init", prefix=[self.evalmesh])
        self.main.commit("Share answers with the team")
        self.step("after `evalmesh init`", self.main)
        clone = self.main.clone(self.second, "projects/team/checkout")
        self.configure(clone, COLLEAGUE)
        counted = [self.step("another user's clone", clone, USER, COLLEAGUE)]
        self.add_comment(self.main, "Reviewed again.")
        self.main.commit("Review")
        self.step("after a commit for the team", self.main)
        clone.git("pull", "--ff-only")
        counted.append(self.step("another user, after a pull", clone, USER, COLLEAGUE))
        if init.status:
            for step in counted:
                step.hit = False
                step.explanation = f"`evalmesh init` failed: {screen(init.stderr)[0]}"

    def cost(self) -> None:
        """Measures in a warm checkout. The node's own CPU time is not included."""
        bare, miss = [], []
        for _ in range(COST_RUNS):
            miss.append(self.observed(self.main, self.pair.command, LOGIN, "--fresh").cpu)
            bare.append(self.main.run(self.pair.command).cpu)
        self.result.bare_cpu, self.result.miss_cpu = min(bare), min(miss)

    def step(self, name: str, checkout: Checkout, row: str = "", shell: Shell = LOGIN) -> Step:
        """Runs the command through evalmesh. With a `row`, an ideal tool would have the answer."""
        command, explanation = self.pair.command, ""
        if self.pair.build:
            self.observed(checkout, self.pair.build, shell)
        if row:
            explained = self.observed(checkout, command, shell, "--explain")
            explanation = "\n".join(screen(explained.stdout + explained.stderr))
        finished = self.observed(checkout, command, shell, "--verbose")
        report = last_report(finished)
        hit = report.startswith("evalmesh: same inputs")
        differs = difference(self.bare(checkout, shell), answer_of(finished, checkout))
        step = Step(name, row, hit, report, explanation, differs, finished.wall)
        self.result.steps.append(step)
        with open(self.folder / "steps.log", "a") as log:
            log.write(f"### {name}: {report}\n{finished.stdout}{finished.stderr}\n")
        return step

    def bare(self, checkout: Checkout, shell: Shell = LOGIN) -> Answer:
        """The answer without evalmesh, on equal files and in the same kind of shell."""
        files = checkout.files()
        key = (frozenset(files.items()), shell.name)
        if key not in self.bare_answers:
            self.twin.make_equal(files)
            if self.pair.build:
                self.twin.call(shlex.split(self.pair.build))
            self.bare_answers[key] = answer_of(self.twin.run(self.pair.command, shell), self.twin)
        return self.bare_answers[key]

    def expect_status(self, checkout: Checkout, green: bool) -> None:
        answer = self.bare(checkout)
        if (answer.status == 0) != green:
            raise Broken("\n".join([f"the bare command ends with {answer.status}", *answer.lines]))

    def observed(self, checkout: Checkout, command: str, shell: Shell, *options: str) -> Finished:
        return checkout.run(command, shell, [self.evalmesh, "run", *options])

    def configure(self, checkout: Checkout, shell: Shell = LOGIN) -> None:
        if self.pair.configure:
            self.observed(checkout, self.pair.configure, shell)

    def add_comment(self, checkout: Checkout, text: str) -> None:
        file = self.pair.red.file
        checkout.append(file, f"{'#' if file.endswith('.py') else '//'} {text}\n")


def difference(right: Answer, given: Answer) -> str:
    if right.status != given.status:
        return "\n".join([f"exit status {given.status}, not {right.status}", *given.lines[-10:]])
    lines = difflib.unified_diff(right.lines, given.lines, lineterm="", n=0)
    return "\n".join(list(lines)[2:20])
