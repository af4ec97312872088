"""What a run depends on, and how it starts."""

import dataclasses

from process import USUAL, Conditions

# Of different lengths and depths. One is in a home, and one has the name of another as its prefix.
CHECKOUTS = ["a", "b", "a-second", "much/deeper/and-longer", "home/work/a", "v1.2+x"]
HOMES = ["home", "emoh", "home-of-another"]

# What is in the checkout at the start: the last run's files, only the sources, or new copies.
INCREMENTAL, CLEAN, CLONE = "incremental", "clean", "clone"


@dataclasses.dataclass(frozen=True)
class Situation:
    """In flags and variables, `{here}`, `{home}` and `{top}` stand for absolute paths."""

    compiler: str = "gcc"
    checkout: str = CHECKOUTS[0]
    home: str = HOMES[0]
    variables: dict[str, str] = dataclasses.field(default_factory=dict)
    # At most one choice from each group of `flags.py`, and the way they take to the compiler.
    flags: dict[str, str] = dataclasses.field(default_factory=dict)
    route: str = "file"
    # The options of the outermost tool, or of the test runner.
    options: str = ""
    # The number that each source holds. Those that are not listed hold 0.
    edits: dict[str, int] = dataclasses.field(default_factory=dict)
    # The test "passes", "fails", is "flaky", is "slow" or "talks" a lot.
    behaviour: str = "passes"
    # Shell commands that come first in the command's own script, and before evalmesh starts.
    inside: str = ""
    outside: str = ""
    conditions: Conditions = USUAL
    # Whether a build script and a macro wait at the gates. A part that takes a lock is not cached.
    has_gates: bool = False
    # A comment in a file that only the outermost tool reads. A new one makes the whole miss.
    comment: int = 0

    def but(self, **fields):
        return dataclasses.replace(self, **fields)

    def setting(self, field, name, value):
        """A copy with one entry of a dictionary set, or removed if the value is None."""
        entries = {**getattr(self, field), name: value}
        return self.but(**{field: {key: it for key, it in entries.items() if it is not None}})

    def __str__(self):
        usual = vars(Situation())
        unusual = {name: it for name, it in vars(self).items() if it != usual[name]}
        return ", ".join(f"{name}={it}" for name, it in unusual.items())


@dataclasses.dataclass(frozen=True)
class Step:
    """One run."""

    situation: Situation
    start: str
    # One of `disturbances.KINDS`. Such a run is not compared.
    disturbance: str | None = None


@dataclasses.dataclass(frozen=True)
class Trial:
    """A change. Its last step shows the effect, and any earlier ones prepare the cache."""

    description: str
    steps: list[Step]
    # Whether the next trial starts from the last situation of this one, provided that it passes.
    lasts: bool = True
