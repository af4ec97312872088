"""Calls that are nested in no run, but that some worker may have made for one.

Any library can run a function without the context of the tool that has handed it over. The stack of
such a call has that tool's code, and that of a worker, which runs whatever it gets. An independent
caller, such as a script or the handler of a request, names what it calls.
"""

import contextlib
import importlib.util
import os
import sys
import threading
import types
import weakref
from collections.abc import Collection, Iterator
from typing import Any, NamedTuple

from . import _runs
from ._bindings import TOOL
from ._definition import Definition
from ._identity import Identity
from ._project import Home
from ._walk import Walk
from ._way import Way

# Stands for the tool in the call of any wasm program or shader.
PROGRAM = "evalmesh.run"
_MAX_SITES = 1000
_COMPREHENSIONS = ("<listcomp>", "<setcomp>", "<dictcomp>", "<genexpr>")
# These give a task the context of whoever has submitted it.
_FOLLOWED = {"concurrent.futures.thread", "multiprocessing.pool", "anyio._backends._asyncio"}


class _Site(NamedTuple):
    tool: str
    stack: frozenset[tuple[str, types.CodeType]]
    """With the names of the modules."""
    is_in_task: bool
    """Whether a task of asyncio or of a pool has made the call."""
    late_work: types.CodeType | None
    """The function of its task or thread, if a run has started that, and has ended."""


class _Reach(NamedTuple):
    """What the code of a tool uses, without going through other tools."""

    tools: dict[str, str]
    """For each tool's name, that of its function."""
    code: set[types.CodeType]

    def has_job(self) -> bool:
        """Whether it makes a function that may lead to a call."""
        names = {*self.tools.values(), *(it.co_name for it in self.code)}
        made = (it for code in self.code for it in _defined_in(code))
        return any(_names(it) & names for it in made if it.co_name not in _COMPREHENSIONS)


# What `next_number` gave at the last call from each, in that order.
_sites: dict[_Site, int] = {}
_reaches: "weakref.WeakKeyDictionary[Identity, _Reach]" = weakref.WeakKeyDictionary()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_sites.clear)


def note_call(tool: str) -> None:
    """The present code calls a tool, or makes the coroutine of a call."""
    if not _runs.has_started_any() or _runs.parent():
        return
    task, thread = _runs.current_task(), vars(threading.current_thread())
    # A `Timer` has the second name.
    target = thread.get("_target") or thread.get("function")
    if hasattr(getattr(target, "func", target), TOOL):
        return
    coroutine = present.get_coro() if task and (present := task()) else None
    late_work = None
    if _runs.current.get():
        late_work = getattr(coroutine, "cr_code", None)
    elif _runs.starter.get():
        late_work = getattr(target, "__code__", None)
    stack = frozenset(_stack(getattr(coroutine, "cr_frame", None)))
    is_in_pool = any(module in _FOLLOWED for module, _ in stack)
    # The first is late work too. The second was noted where its coroutine was made.
    if (is_in_pool and _runs.current.get()) or (task and not stack):
        return
    site = _Site(tool, stack, bool(task) or is_in_pool, late_work)
    with _runs.lock:
        _sites.pop(site, None)
        _sites[site] = _runs.next_number()
        if len(_sites) > _MAX_SITES:
            del _sites[next(iter(_sites))]


def _stack(outermost: types.FrameType | None) -> Iterator[tuple[str, types.CodeType]]:
    frame: types.FrameType | None = sys._getframe()
    while frame:
        if frame.f_globals.get("__package__") != __package__:
            yield str(frame.f_globals.get("__name__")), frame.f_code
        frame = None if frame is outermost else frame.f_back


def suspect(tool: Definition, since: int, called: Collection[str]) -> str | None:
    """A tool that may have been called for a run, which has itself `called` these."""
    for site, number in reversed(_sites.copy().items()):
        if number < since:
            break
        if _has_closure_of(tool, site) or (site.tool not in called and _may_be_for(tool, site)):
            return site.tool
    return None


def _has_closure_of(tool: Definition, site: _Site) -> bool:
    closures = {*_defined_in(tool.inner.__code__)}
    return site.late_work not in closures and any(code in closures for _, code in site.stack)


def _may_be_for(tool: Definition, site: _Site) -> bool:
    if site.tool == tool.name or site.late_work in {*_defined_in(tool.inner.__code__)}:
        return False
    reach, home = _reach(tool), tool.identity.home
    if site.tool not in reach.tools:
        return False
    of_project = {code for module, code in site.stack if home.has_file(module, _file(code))}
    others = of_project - reach.code
    if not (others or site.is_in_task or site.late_work):
        return True
    callees = {reach.tools[site.tool], *(it.co_name for it in of_project & reach.code)}
    return reach.has_job() and not any(_names(it) & callees for it in others)


def _names(code: types.CodeType) -> set[str]:
    return {*code.co_names, *code.co_freevars, *code.co_cellvars}


def _file(code: types.CodeType) -> str | None:
    return None if code.co_filename.startswith("<") else code.co_filename


def _defined_in(code: types.CodeType) -> Iterator[types.CodeType]:
    for inner in code.co_consts:
        if isinstance(inner, types.CodeType):
            yield inner
            yield from _defined_in(inner)


def _reach(tool: Definition) -> _Reach:
    if tool.identity not in _reaches:
        walk = _ReachWalk(tool.identity.home)
        # It may have a `version` because its code cannot be followed.
        with contextlib.suppress(Exception):
            walk.digest([(tool.function, Way(tool.name))])
        if walk.runs_programs:
            walk.reach.tools[PROGRAM] = "run"
        _reaches[tool.identity] = walk.reach
    return _reaches[tool.identity]


class _ReachWalk(Walk):
    def __init__(self, home: Home) -> None:
        super().__init__(home)
        self.reach = _Reach({}, set())

    def _function(self, function: types.FunctionType, way: Way) -> str:
        if TOOL in vars(function) and function.__globals__.get("__package__") == __package__:
            self.reach.tools[vars(function)[TOOL].name] = function.__name__
            return "tool"
        self.reach.code.update((function.__code__, *_defined_in(function.__code__)))
        return super()._function(function, way)

    def _import(
        self, names: dict[str, Any], level: int, module: str, taken: tuple[str, ...], way: Way
    ) -> str:
        """The run has imported what it needed."""
        with contextlib.suppress(ImportError):  # a relative one in a script
            name = importlib.util.resolve_name("." * level + module, names.get("__package__"))
            if name in sys.modules:
                return super()._import(names, level, module, taken, way)
        return ""
