"""Which tools exist at the moment, by name.

The result of a tool holds only while the tools that it has asked are defined as they were. Its
lookup does not run it, and so takes all tools with those names. A variant is a tool with all its
options.

What a running tool makes did not exist at its lookup. A tool that it derives with `options` or
`sample` keeps the variant that it came from. One that it defines is hidden until the run has
ended, except from its siblings. A sample that another thread takes during a run counts as derived
once the run asks it. Other options do not: they may be those of a variable that was bound anew.
"""

import contextvars
import itertools
import os
import threading
import weakref
from typing import Any, Protocol

TOOL_PREFIX = "=tool "


class Run(Protocol):
    """A call whose function may be running."""

    is_closed: bool
    # What `next_number` gave before the run.
    began: int


# The innermost call whose function is running.
current: contextvars.ContextVar[Any] = contextvars.ContextVar("call", default=None)
_by_name: "dict[str, weakref.WeakSet[Variant]]" = {}
_numbers = itertools.count()
# Reentrant, because a finalizer may define a tool.
_lock = threading.RLock()


def _renew_lock() -> None:
    global _lock
    _lock = threading.RLock()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_renew_lock)


def next_number() -> int:
    return next(_numbers)


def running() -> Run | None:
    """The call whose function the present code is part of. A task may outlive that."""
    run: Run | None = current.get()
    return run if run and not run.is_closed else None


class Variant:
    """It is registered for as long as its tool exists."""

    def __init__(self, description: dict[str, Any], site: object) -> None:
        """`site` stands for the line of code that has defined the tool."""
        self.description, self.site, self.number = description, site, next_number()
        self.sample_of: weakref.ref[Variant] | None = None
        run = running()
        self._defined_in = weakref.ref(run) if run else None
        with _lock:
            _by_name.setdefault(description["name"], weakref.WeakSet()).add(self)

    def __reduce__(self) -> tuple[Any, ...]:
        """Registers it in the worker that its tool is sent to."""
        return Variant, (self.description, self.site)

    def defined_in(self) -> Run | None:
        """The run that has defined the tool, while that lasts."""
        run = self._defined_in() if self._defined_in else None
        return run if run and not run.is_closed else None

    def original(self, run: Run) -> "Variant | None":
        """The variant that existed before a run, if this one is a later sample of it."""
        original = self.sample_of() if self.sample_of else None
        return original if original and original.number < run.began < self.number else None

    def asked_by(self, run: Run) -> "Variant":
        """The variant that stands for this one in a nested call."""
        if not (original := self.original(run)):
            return self
        self._defined_in = self._defined_in or weakref.ref(run)
        return original


def visible(name: str, to: Variant | None) -> list[Variant]:
    """The variants with a name that the lookup of a tool finds."""
    with _lock:
        variants = list(_by_name.get(name, ()))
    siblings = to.defined_in() if to else None
    return [it for it in variants if it.defined_in() in (None, siblings)]


def descriptions(variants: list[Variant]) -> list[dict[str, Any]]:
    """What the node is told of the variants with one name."""
    described = [it.description for it in variants]
    if any(it != described[0] for it in described):
        # A variable may have been bound anew to a tool like one that is not collected yet.
        newest = max(it.number for it in variants)
        described.append({"name": described[0]["name"], "identity": f"=newest {newest}"})
    return described
