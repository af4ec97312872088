"""Which tools exist at the moment, by name.

The result of a tool holds only while the tools that it has asked are defined as they were. Its
lookup does not run it, and so takes all tools with those names. A variant is a tool with all its
options.

What a running tool makes did not exist at its lookup. A tool that it derives with `options` or
`sample` keeps the variant that it came from. Its own is seen only by the tools that are defined in
that run or below it. A tool that it defines is hidden until the run has ended, except from its
siblings and all later tools. A sample that another thread takes during a run counts as derived once
the run asks it. Other options do not: they may be those of a variable that was bound anew.

The run of a volatile or effectful tool is never reused, and may bind variables anew. So what it
makes counts as made outside any run.
"""

import threading
import weakref
from typing import Any, NamedTuple

from . import _runs
from ._identity import Identity
from ._runs import Run, current, next_number, running

TOOL_PREFIX = "=tool "

_by_name: "dict[str, weakref.WeakSet[Variant]]" = {}


class Origin(NamedTuple):
    """When and where the decorator has made a tool. Later options capture nothing more."""

    number: int
    runs: frozenset[int] | None
    """The `began` of the enclosing runs. `None` in a thread that may work for any run."""


def _enclosing_runs() -> frozenset[int] | None:
    if run := current.get():
        return frozenset(it.began for it in run.stack())
    return frozenset() if threading.current_thread() is threading.main_thread() else None


class Variant:
    """It is registered for as long as its tool exists."""

    def __init__(self, settings: dict[str, Any], identity: Identity, site: object) -> None:
        """`site` stands for the line of code that has defined the tool."""
        self.__setstate__((settings, identity, site))

    def __getstate__(self) -> tuple[dict[str, Any], Identity, object]:
        return self.settings, self.identity, self.site

    def __setstate__(self, state: tuple[dict[str, Any], Identity, object]) -> None:
        """Registers it, also in a worker that its tool is sent to."""
        self.settings, self.identity, self.site = state
        self.number = next_number()
        self.origin = Origin(self.number, _enclosing_runs())
        self.is_derived = False
        self.sample_of: weakref.ref[Variant] | None = None
        run = running()
        self._defined_in = weakref.ref(run) if run else None
        self._run_began = run.began if run else None
        with _runs.lock:
            _by_name.setdefault(self.settings["name"], weakref.WeakSet()).add(self)

    def describe(self, is_taped: bool) -> dict[str, Any]:
        """The tool as it is now, for a caller with or without a tape."""
        # The keys come first, since the identity has the secrets that were last found in them.
        keys = self.identity.keys
        return {**self.settings, "keys": keys, "identity": self.identity.of_nested(is_taped)}

    def defined_in(self) -> Run | None:
        """The run that has defined the tool, while that lasts."""
        run = self._defined_in() if self._defined_in else None
        return run if run and not run.is_closed else None

    def is_visible(self, to: "Variant") -> bool:
        if self.is_derived:
            number, runs = to.origin
            return self.number < number if runs is None else self._run_began in runs
        return self.number < to.number or self.defined_in() in (None, to.defined_in())

    def is_made_on_demand(self, to: "Variant | None") -> bool:
        """Whether it exists only because of a later run, which a replay would skip."""
        if not to or self._run_began in (None, to._run_began):
            return False
        return self.number > to.origin.number

    def original(self, run: Run) -> "Variant | None":
        """The variant that existed before a run, if this one is a later sample of it."""
        original = self.sample_of() if self.sample_of and run.is_memoised else None
        return original if original and original.number < run.began < self.number else None

    def asked_by(self, run: Run) -> "Variant":
        """The variant that stands for this one in a nested call."""
        if not (original := self.original(run)):
            return self
        self._defined_in = self._defined_in or weakref.ref(run)
        return original


def visible(name: str, to: Variant | None) -> list[Variant]:
    """The variants with a name that the lookup of a tool finds."""
    with _runs.lock:
        variants = list(_by_name.get(name, ()))
    if to is None:
        return variants
    return [it for it in variants if it.is_visible(to)]


def descriptions(variants: list[Variant], is_taped: bool) -> list[dict[str, Any]]:
    """What the node is told of the variants with one name."""
    described = [it.describe(is_taped) for it in variants]
    if any(it != described[0] for it in described):
        # A variable may have been bound anew to a tool like one that is not collected yet.
        _, newest = max(zip(variants, described, strict=True), key=lambda it: it[0].number)
        described.append(newest | {"identity": f"=newest {newest['identity']}"})
    return described
