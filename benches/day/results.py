"""What a day has found, and the tables that are printed from it."""

import statistics
from dataclasses import dataclass, field

SAME = "same checkout: again, after a doc edit, a revert, a commit, a bare run"
WORKTREE = "a git worktree with its own `.venv` or `node_modules`"
SHELL = "the same user's other terminal, editor or coding agent"
USER = "another user with the same system and tools (after `evalmesh init`)"


@dataclass
class Step:
    name: str
    # The row in which it counts, or "" if an ideal tool would have to run the command too.
    row: str
    hit: bool
    report: str
    explanation: str
    # How the answer differs from that of the bare command.
    difference: str
    wall: float


@dataclass
class Result:
    pair: str
    command: str
    steps: list[Step] = field(default_factory=list)
    # Shells in which the bare command prints something else, with the difference.
    not_counted: dict[str, str] = field(default_factory=dict)
    bare_cpu: float = 0
    miss_cpu: float = 0
    # Why the day could not be played to its end.
    broken: str = ""

    @property
    def misses(self) -> list[Step]:
        return [step for step in self.steps if step.row and not step.hit]

    @property
    def wrong(self) -> list[Step]:
        return [step for step in self.steps if step.difference]


def print_findings(result: Result) -> None:
    for step in result.misses:
        print(f"MISS {result.pair}, {step.name}\n    {step.report}")
        print_indented(step.explanation, "explain: ")
    for step in result.wrong:
        print(f"WRONG {result.pair}, {step.name}\n    {step.report}")
        print_indented(step.difference)
    for shell, difference in result.not_counted.items():
        print(f"NOT COUNTED {result.pair}, {shell}: the bare command prints something else there")
        print_indented(difference)
    if result.broken:
        print(f"BROKEN {result.pair}")
        print_indented(result.broken)


def print_indented(text: str, label: str = "") -> None:
    for line in text.strip().splitlines():
        print(f"    {label}{line}")


def print_tables(results: list[Result]) -> None:
    print("\n| pair | command | hits | bare, CPU | miss, CPU | ratio | hit, wall |")
    print("|---|---|---|---|---|---|---|")
    for result in results:
        walls = [step.wall for step in result.steps if step.hit and step.row == SAME]
        wall = f"{statistics.median(walls) * 1000:.0f} ms" if walls else "-"
        bare, miss = result.bare_cpu, result.miss_cpu
        cost = f"{bare:.3f} s | {miss:.3f} s | {miss / bare:.2f}" if bare else "- | - | -"
        counted = [step for step in result.steps if step.row]
        print(f"| {result.pair} | `{result.command}` | {share(counted)} | {cost} | {wall} |")
    steps = [step for result in results for step in result.steps]
    print("\n| where | answered from the cache |\n|---|---|")
    for row in (SAME, WORKTREE, SHELL, USER):
        print(f"| {row} | {share([step for step in steps if step.row == row])} |")
    wrong = sum(len(result.wrong) for result in results)
    print(f"\n{wrong} wrong answers in {len(steps)} steps of {len(results)} pairs")


def share(steps: list[Step]) -> str:
    hits = sum(step.hit for step in steps)
    return f"{hits} of {len(steps)} ({100 * hits // len(steps)} %)" if steps else "-"
