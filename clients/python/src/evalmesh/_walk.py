"""Hashes a function with the project's functions, classes, constants and wrappers that it uses.

Each value becomes a text. A function or class of the project gets a number, and is described once,
in the order in which it was found. One of a library counts by its name. Nothing in the texts
depends on the version of Python, unless a function has no source.

What cannot be described is named in a warning. Last come the parts that need none: other tools,
which warn themselves, annotations, and the code in values that were left out.

A tape must replay on other machines and under mocks. What differs there is kept apart, as *local*.
"""

import builtins
import dataclasses
import decimal
import enum
import functools
import hashlib
import importlib.util
import inspect
import os
import sys
import time
import types
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from . import (
    _classes,
    _codecs,
    _decorators,
    _held,
    _instances,
    _kinds,
    _libraries,
    _source,
    _statements,
)
from ._arrays import Buffer
from ._bindings import ABSENT, TOOL, Bindings
from ._constants import SECRET, Texts
from ._kinds import public_name
from ._project import Home
from ._values import (
    SCALARS,
    SETS,
    attributes,
)
from ._way import Way

# In place of the id of a variable's scope, for an attribute that the code assigns.
_ATTRIBUTE = 0
_OF_TOOL = ("options", "sample", "forget", "answer")


class Walk:
    def __init__(self, home: Home, has_code: bool = True, texts: Texts | None = None) -> None:
        """Without `has_code`, classes count only by their names and fields."""
        self.home, self.has_code = home, has_code
        self.bindings, self.texts = Bindings(), texts or Texts(home.root)
        self.unfollowed: dict[str, None] = {}
        self.has_project_code = False
        self.caches: dict[Any, None] = {}
        """The project's functions with `functools.cache`."""
        self.has_inputs = False
        """Whether the code reaches a tool that takes a `Call`."""
        self.runs_programs = False
        self.local: dict[str, Any] = {}
        """What counts only without a tape, by name."""
        self.state: list[Any] = []
        """The values of the globals that the code assigns. Their code is local too."""
        self.unknown: dict[str, None] = {}
        """The names of the local values that no digest stands for, such as mocks."""
        self.has_decimals = self.has_draws = False
        """Whether the code uses the context of `decimal`, and the state of `random`."""
        self.followed: list[Any] = []
        """The classes, functions and modules whose code the last digest has."""
        self.variables: dict[tuple[int, str], dict[str, Any] | None] = {}
        """Each global with its scope, or with `None` if it does not matter how it was made."""
        self.packages: set[str] = set()
        """Those of the modules, classes and functions that the code names."""
        self.settings: set[tuple[int, str]] = set()
        """The attributes of libraries that count, each with the id of its owner."""
        self.versioned: set[int] = set()
        """The ids of the functions for which a version stands."""
        self._left_out = 0
        self.enums: dict[type, None] = {}
        self.sentinels: dict[object, str] = {}
        """Where each `object()` was found. They can be told apart only within one digest."""
        # The globals that the code has used, and the texts that were looked up in them.
        self._scopes: dict[int, dict[str, Any]] = {}
        self._hints: set[str] = set()
        # All texts of the code, any of which may be a query.
        self._strings: set[str] = set()
        self._numbers: dict[int, tuple[int, Any]] = {}
        self._pending: deque[Callable[[], str]] = deque()
        # The variables that the code assigns, and those that it reads.
        self._assigned: set[tuple[int, str]] = set()
        self._read: set[tuple[int, str]] = set()
        # The names that the code has, and the attributes of modules that count only if it has them.
        self.mentioned: set[str] = set()
        self._optional: set[str] = set()
        self._last: deque[Callable[[], str]] = deque()
        self.is_quiet = False
        # Those of `_last` that lead to code of which nobody else warns.
        self._unwarned: set[Callable[[], str]] = set()
        self._warns_of_code = False
        self._tool: Any = None
        # The functions whose captured values a `key` stands for.
        self._keyed: list[Any] = []
        self.open_aliases: set[int] = set()
        """The type aliases that are being described, since one may contain itself."""

    def digest(
        self, roots: Iterable[tuple[Any, Way]], tool: Any = None, has_key: bool = False
    ) -> str:
        """`tool` is the function whose defaults are arguments of the call."""
        self._tool, roots = tool, list(roots)
        while True:
            known, strings = set(self._assigned), len(self._strings)
            self.is_quiet, self._keyed = False, [tool] if has_key else []
            self._warns_of_code = True
            texts = [self.value(*root) for root in roots]
            while self._pending or self._last:
                if not self._pending:
                    self.is_quiet, self._warns_of_code = True, self._last[0] in self._unwarned
                texts.append((self._pending or self._last).popleft()())
            self.followed = [it for _, it in self._numbers.values()]
            self._numbers.clear()
            self._hints.clear()
            self._unwarned.clear()
            is_complete = not self._optional & self.mentioned
            # The first pass only collects the queries.
            is_complete &= (
                strings > 0 or not self._strings or not _kinds.runs_queries(self.mentioned)
            )
            if is_complete and not (self._assigned - known) & self._read:
                return hashlib.sha256(ascii([*filter(None, texts)]).encode()).hexdigest()[:32]
            self.bindings = Bindings()
            self._optional.clear()
            self.sentinels.clear()

    def value(self, value: Any, way: Way) -> str:
        try:
            return self.inner(value, way)
        except RecursionError:
            return self.leave_out(way)

    def values(self, values: Mapping[Any, Any], way: Way) -> str:
        """Attributes or keyword arguments."""
        named = {name: dataclasses.replace(way, name=f"{way.name}.{name}") for name in values}
        return str([(name, self.named(values[name], named[name])) for name in sorted(values)])

    def class_attribute(self, kind: type, name: str, way: Way) -> str:
        """One that the code fills on first use, such as a singleton, is left out."""
        value = self.bindings.item(vars(kind), name)
        if not isinstance(value, (*SCALARS, type)) and not inspect.isroutine(value):
            places = {(_ATTRIBUTE, f"{owner}.{name}") for owner in ("cls", kind.__name__)}
            self._read |= places
            if places & self._assigned:
                self.follow_code_in(value)
                self.leave_out(way.to(f"{way.name}.{name}"))
                return ""
        return self.values({name: value}, way)

    def named(self, value: Any, way: Way) -> str:
        name = way.name.rpartition(".")[2]
        if self._tool and value is self._tool and name == value.__name__:
            # The code calls the function itself, so its defaults are no arguments of the tool.
            return self.inner(value, way) + self._defaults(value)
        if self.texts.is_secret(name, value):
            if value == "":
                # It may be no secret, as with `PAD_TOKEN`, and then differs from `None`.
                self.local[way.name] = value
            return SECRET
        if not way.by_content and self.texts.may_be_secret(name, value):
            self.leave_out(way)
            return SECRET
        return self.inner(value, way)

    def leave_out(self, way: Way) -> str:
        self._left_out += 1
        if not way.is_quiet and not self.is_quiet:
            self.unfollowed[way.name] = None
        return "?"

    def _follow_last(self, describe: Callable[[], str]) -> None:
        """Its values get no warning, but the globals of the functions that it reaches do."""
        self._last.append(describe)
        if self._warns_of_code:
            self._unwarned.add(describe)

    def follow_globals(self, names: dict[str, Any], chains: list[tuple[str, ...]]) -> None:
        """Adds the settings of a class to the key. A mutable one counts by its statement."""

        def follow() -> str:
            texts = [self.variable(names, it, Way("")) for it in chains]
            for name, *_ in chains:
                if type(names.get(name)) in (dict, list, set) and name not in self.unfollowed:
                    self.variables[id(names), name] = names
            return str([*filter(None, texts)])

        self._follow_last(follow)

    def follow_hints(self, hints: Iterable[Any]) -> None:
        """Adds what the texts among them name. Any module of the code may evaluate them."""
        texts = {it for it in hints if type(it) is str} - self._hints
        self._hints |= texts

        def follow() -> str:
            scopes = list(self._scopes.values())
            return "".join(self._in_hints(texts, names) for names in scopes)

        if texts and self.has_code:
            self._follow_last(follow)

    def add_scope(self, module: str) -> None:
        """Lets the texts of annotations name the globals of this module, if it is the project's."""
        if module in sys.modules and self.home.has(names := vars(sys.modules[module])):
            self._scopes[id(names)] = names

    def _in_hints(self, texts: Iterable[str], names: dict[str, Any]) -> str:
        chains = {chain for text in texts for chain in _kinds.in_hint(text, names)}
        return "".join(self.variable(names, it, Way("")) for it in sorted(chains))

    def follow_code_in(self, value: Any, is_warned: bool = True) -> None:
        """For a value that is left out. It adds nothing if its code is reached in another way."""

        def follow() -> str:
            search = _held.Search(value, self.home)
            is_log = issubclass(type(value), list | deque) and "append" in self.mentioned
            if search.is_worth_repeating() and not is_log:
                self.bindings.check(search.finds_the_same)
            for code in search.found:
                self.value(code, Way(""))
            return ""

        if self.has_code:
            (self._last.append if is_warned else self._follow_last)(follow)

    def inner(self, value: Any, way: Way) -> str:
        """As `value`, for a part of another one. If that contains itself, all of it is left out."""
        kind = type(value)
        if kind is str:
            self._strings.add(value)
            return self.texts.describe(value)
        if kind is int:
            return hex(value)
        if kind is bytes or kind is Buffer:
            return hashlib.sha256(getattr(value, "data", value)).hexdigest()
        if value is None or value is ... or kind in (bool, float):
            return repr(value)
        if value is ABSENT:
            return kind.__name__
        if kind is object:
            self.sentinels.setdefault(value, way.name)
            return f"sentinel {list(self.sentinels).index(value)}"
        if way.by_content and kind is dict and all(type(key) is str for key in value):
            named = (dataclasses.replace(way, name=f"{way.name}.{key}") for key in value)
            return str(
                [(key, self.named(value[key], it)) for key, it in zip(value, named, strict=True)]
            )
        if kind in (tuple, frozenset) or (way.by_content and kind in (list, set, dict)):
            items = value.items() if kind is dict else value
            if kind in SETS:
                # The numbers of functions and classes must not depend on the order of hashes.
                items = sorted(items, key=_kinds.order_in_set)
            return f"{kind.__name__}{[self.inner(item, way) for item in items]}"
        if issubclass(kind, types.ModuleType):
            return self._module(value, way)
        if issubclass(kind, type):
            return self._class(value, way)
        _kinds.check_bound(value)
        if _kinds.is_hint(kind):
            try:
                return _classes.annotation(self, value, way)
            except NameError:  # a lazy alias or bound with a name that only type checkers have
                return self.leave_out(way)
        return self._callable(value, way) or _instances.describe(self, value, way)

    def _later(self, value: Any, describe: Callable[[], str], is_last: bool = False) -> str:
        self.has_project_code = True
        if id(value) not in self._numbers:
            self._numbers[id(value)] = (len(self._numbers), value)
            (self._last if is_last else self._pending).append(describe)
        return f"#{self._numbers[id(value)][0]}"

    def _class(self, kind: type, way: Way) -> str:
        codec = _codecs.registered.get(kind) if self.has_code else None
        is_own = self.home.has_class(kind) or self.has_code and _kinds.is_generated_model(kind)
        self.has_decimals |= issubclass(kind, decimal.Decimal)
        if is_own:
            self._note_extension(kind.__module__)
        if issubclass(kind, enum.Enum):
            self.enums[kind] = None
        if not is_own and not codec:
            self.packages.add(_kinds.package_of(kind))
            if way.is_signature:
                # Libraries move their classes between modules.
                return f"{public_name(kind).partition('.')[0]}.{kind.__name__}"
            return public_name(kind)

        def describe() -> str:
            text = _classes.describe(self, kind, own) if is_own else public_name(kind)
            return text + (self.value(tuple(codec), own) if codec else "")

        own = Way(kind.__name__)
        return self._later(kind, describe)

    def _note_extension(self, module: str) -> None:
        """Compiled code of the project counts by its file."""
        names = getattr(sys.modules.get(module), "__dict__", {})
        if self.has_code and _kinds.is_extension(names.get("__file__")) and self.home.has(names):
            if digest := _kinds.extension_digest(names["__file__"]):
                self.local[module] = digest
            else:
                self.unknown[f"{module}, which was built while the program ran"] = None

    def _module(self, module: types.ModuleType, way: Way) -> str:
        """A module that is used as a whole."""
        names = vars(module)
        if not self.home.has(names):
            return f"module {module.__name__}"

        def describe() -> str:
            present = {it for it in self.bindings.names(names) if it.isidentifier()}
            # Which of its submodules a package has depends on what else was imported.
            optional = {it for it in present if _kinds.is_submodule(module, it)}
            if optional:
                optional -= _source.imported_by(names)
            optional |= {it for it in present if it.startswith("__")}
            self._optional |= optional - self.mentioned
            # The code may go through the module in the order of its definitions.
            counted = [it for it in list(names) if it in present and it not in optional]
            counted += sorted(optional & self.mentioned)
            texts = [self.variable(names, (it,), Way("")) for it in counted]
            if doc := self.bindings.item(names, "__doc__"):
                texts.append(self.texts.describe(_classes.docstring(doc)))
            return str([*filter(None, texts)])

        return self._later(module, describe)

    def _callable(self, value: Any, way: Way) -> str | None:
        kind = type(value)
        if kind is types.MethodType:
            inner = inspect.unwrap(value.__func__)
            name = "self" if inner is self._tool else f"{way.name}.__self__"
            owner, bound = dataclasses.replace(way, name=name), value.__self__
            if self._has_key(inner) and not isinstance(bound, type):
                self.follow_code_in(bound)
                bound = type(bound)
            return f"method({self.inner(value.__func__, way)}, {self.inner(bound, owner)})"
        if kind in (functools.partial, functools.partialmethod):
            given = way.to(way.name, way.by_content)
            arguments = self.inner(value.args, given) + self.values(
                self.bindings.items(value.keywords), given
            )
            arguments += _decorators.titles(self, vars(value), way)
            return f"partial({self.inner(value.func, way)}, {arguments}{list(value.keywords)})"
        if kind in (staticmethod, classmethod):
            return f"{kind.__name__}({self.inner(value.__func__, way)})"
        if issubclass(kind, property):
            held = {it: self.bindings.attribute(value, it) for it in attributes(value)}
            added = "" if kind is property else self._class(kind, way) + self.values(held, way)
            return f"property({self.inner((value.fget, value.fset, value.fdel), way)}){added}"
        if kind in (functools.cached_property, functools.singledispatchmethod):
            return self.inner(getattr(value, "dispatcher", value.func), way)
        if kind is types.FunctionType:
            return self._function(value, way)
        if inspect.isbuiltin(value) or isinstance(value, _classes.NATIVE):
            bound = getattr(value, "__self__", None)
            self._note_extension(_kinds.module_name(value))
            is_of_library = isinstance(bound, type) and not self.home.has_class(bound)
            if bound is None or is_of_library or isinstance(bound, types.ModuleType):
                return public_name(value)
            if way.by_content:
                self.bindings.content(bound)
            return f"{value.__name__} of {self.inner(bound, way)}"
        wrapped = _kinds.wrapped_by(value)
        if callable(wrapped) and not self.home.has_class(kind):
            if kind.__name__ == "_lru_cache_wrapper" and _decorators.is_own(self, wrapped):
                self.caches[value] = None
            if issubclass(kind, dict):
                # A table of overloads.
                self.follow_code_in(value)
            held = getattr(value, "__dict__", {})
            settings = (
                _decorators.settings(self, _kinds.module_name(kind), held, way)
                if _decorators.is_own(self, wrapped)
                else ""
            )
            settings += self._mentioned_attributes(held, way) + _decorators.titles(self, held, way)
            return f"{public_name(kind)}({self.inner(wrapped, way)}){settings}"
        if kind.__name__ != "ufunc":
            return None
        # `numpy.frompyfunc` makes one of any function.
        self.follow_code_in(value)
        return f"ufunc {value.__name__}"

    def _function(self, function: types.FunctionType, way: Way) -> str:
        tool, way = vars(function).get(TOOL), Way(way.name)
        self.runs_programs |= _kinds.runs_programs(function)
        # `functools.wraps` copies the attributes of a tool to its wrapper.
        if tool and function.__globals__.get("__package__") == __package__:
            label, inner, has_key = tool.as_used()
            self.bindings.attribute(tool.identity, "keys")
            self.has_inputs |= tool.may_change()
            if self.has_code:
                added = vars(function).keys() - {*getattr(tool.function, "__dict__", ()), *_OF_TOOL}
                label += self._attributes_of(function, added, way)
            if inner is None:
                self.versioned |= {id(tool.function), id(tool.inner)}
                if self.has_code:
                    # Its version does not stand for the methods that a caller uses on its result.
                    result = Way(way.name, by_content=True, is_quiet=True, is_signature=True)
                    self._pending.append(lambda: self.value(tool.identity.result_hint(), result))
                return str(label)

            def describe() -> str:
                self._keyed += [tool.inner] if has_key else []
                return self.value(inner, way)

            # A tool warns itself, unless the code goes around it.
            is_last = "__wrapped__" not in self.mentioned
            return f"{label}{self._later(function, describe, is_last)}"
        if self.home.has(function.__globals__):
            return self._later(function, lambda: self._code(function, way))
        if not function.__closure__ and not _decorators.is_own(self, function):
            return public_name(function) + self._mentioned_attributes(vars(function), way)

        def of_library() -> str:
            text = _decorators.describe(self, function, way)
            return text + self._mentioned_attributes(vars(function), way)

        return self._later(function, of_library)

    def _mentioned_attributes(self, held: Mapping[str, Any], way: Way) -> str:
        """Those of a wrapper, which may have state too. They count if the code names them."""
        if not self.has_code:
            return ""
        self.bindings.size(held)
        reserved = (_kinds.OF_FUNCTIONS, _kinds.OF_WRAPPERS)
        names = {name for name in held if not any(it.fullmatch(name) for it in reserved)}
        self._optional |= names - self.mentioned
        found = {it: self.bindings.item(held, it) for it in names & self.mentioned}
        # The wrapper's own methods, such as `register`, hold its state.
        added = {name: it for name, it in found.items() if not _decorators.is_of_library(self, it)}
        return self.values(added, way) if added else ""

    def _has_key(self, function: Any) -> bool:
        return any(function is it for it in self._keyed)

    def _code(self, function: types.FunctionType, way: Way) -> str:
        code, names = self.bindings.attribute(function, "__code__"), function.__globals__
        uses = _source.uses(code)
        cells = dict(zip(code.co_freevars, function.__closure__ or (), strict=True))
        self._assigned |= {(id(names), name) for name in uses.assigned_globals}
        self._assigned |= {(id(cells[name]), name) for name in uses.assigned_captured}
        self._assigned |= {(_ATTRIBUTE, name) for name in uses.assigned_attributes}
        self.mentioned |= uses.names
        self._strings |= uses.texts
        for name in sorted(uses.names & _kinds.DYNAMIC_METHODS):
            self.leave_out(way.to(name))
        if "sql" in uses.names and not any("from" in it.lower() for it in self._strings):
            # The query may be an argument of the tool.
            for name in _kinds.tables_in(names):
                self.leave_out(way.to(name))
        if uses.names & _kinds.READ_TIME_ZONE:
            self.local["the time zone"] = self.bindings.attribute(time, "tzname"), time.timezone
        has_key = self._has_key(function)
        texts = [_source.text(code, names)]
        chains = uses.globals | _kinds.in_expressions(uses, names, self._strings)
        was_quiet, self.is_quiet = self.is_quiet, not self._warns_of_code
        texts += [self.variable(names, chain, way) for chain in sorted(chains)]
        self.is_quiet = was_quiet
        texts += [self._captured(cells[it[0]], it, has_key) for it in sorted(uses.captured)]
        if "__wrapped__" in vars(function):
            held = [self.bindings.attribute(it, "cell_contents") for it in cells.values()]
            texts += [_decorators.arguments(self, it, way) for it in held]
        texts += [self._import(names, *it, way) for it in sorted(uses.imports)]
        for chain in sorted(uses.imported):
            _libraries.note_import(self, chain)
        if self.has_code:
            self._follow_last(lambda: self._heading(function, way))
            self._follow_last(lambda: self._in_hints(uses.hints, names))
        self._scopes[id(names)] = names
        own = way.to(function.__name__)
        if function is not self._tool:
            texts.append(self._defaults(function))
        if TOOL not in vars(function):
            texts.append(self._attributes_of(function, vars(function), own))
        else:
            texts.append(self._mentioned_attributes(vars(function), own))
        # Compilers differ in how often they repeat a use.
        return str(list(dict.fromkeys(filter(None, texts))))

    def _defaults(self, function: types.FunctionType) -> str:
        parameters = function.__code__.co_varnames[: function.__code__.co_argcount]
        defaults = self.bindings.attribute(function, "__defaults__") or ()
        given = dict(zip(reversed(parameters), reversed(defaults), strict=False))
        given |= self.bindings.items(self.bindings.attribute(function, "__kwdefaults__") or {})
        return self.values(given, Way(function.__name__))

    def _heading(self, function: types.FunctionType, way: Way) -> str:
        # Most annotations never run.
        self._warns_of_code &= bool(self.mentioned & _kinds.READ_ANNOTATIONS)
        return _classes.heading(self, function, way)

    def _attributes_of(self, function: types.FunctionType, names: Iterable[str], way: Way) -> str:
        self.bindings.size(vars(function))
        added = [it for it in names if not _kinds.OF_FUNCTIONS.fullmatch(it)]
        return self.values({it: self.bindings.item(vars(function), it) for it in added}, way)

    def variable(self, names: dict[str, Any], chain: tuple[str, ...], way: Way) -> str:
        name, way = chain[0], way.to(chain[0])
        if name == "__annotations__":
            return ""  # the body of a class reads its own
        self._scopes[id(names)] = names
        self._read.add((id(names), name))
        self.variables[id(names), name] = None
        if (id(names), name) in self._assigned:
            self.state.append(names.get(name))
            return self.leave_out(way)
        value = self.bindings.item(names, name)
        if value is ABSENT and (
            name in _kinds.DYNAMIC or "__getattr__" in names and name not in vars(builtins)
        ):
            self.leave_out(way)
        if value is ABSENT and name in vars(builtins):
            built_in = self.bindings.item(vars(builtins), name)
            _libraries.note_replacement(self, name, built_in)
            value = built_in if _kinds.is_added_to_builtins(name, built_in) else value
        # Built-in names are left out, since compilers add and remove uses of them.
        if value is ABSENT or name == "__name__":
            return ""
        origin = _kinds.first_name(value, names) if type(value) is object else ""
        self.packages.add(_kinds.package_of(value))
        left_out, text = self._left_out, self._attributes(value, chain[1:], way)
        if callable(value) or self._left_out == left_out and not _statements.is_plain(value):
            self.variables[id(names), name] = names
        return f"{name}={origin}{text}"

    def _attributes(self, value: Any, chain: tuple[str, ...], way: Way) -> str:
        if not chain or not issubclass(type(value), types.ModuleType):
            if any(value is it for it in (os.environ, os.getenv)):
                return self.leave_out(way)
            if _kinds.is_dynamic(value):
                self.leave_out(way)
            try:
                return self.named(value, way) + _decorators.constant(self, value, chain, way)
            except RecursionError:
                return self.leave_out(way)
        if self.home.has(vars(value)):
            if hasattr(type(value), chain[0]) and chain[0] not in vars(value):
                # `__dict__`, or a property that the module's own class has.
                return self._module(value, way) + self._class(type(value), way)
            if chain[0] == "__name__":
                return str(value.__name__)
            return self.variable(vars(value), chain, way)
        _libraries.warn_of_dynamic(self, ".".join((value.__name__, *chain)))
        setting = _libraries.setting(self, value, chain, way) if self.has_code else None
        return setting or f"module {value.__name__}"

    def _captured(self, cell: types.CellType, chain: tuple[str, ...], has_key: bool) -> str:
        name = chain[0]
        self._read.add((id(cell), name))
        if (id(cell), name) in self._assigned:
            return "" if has_key else self.leave_out(Way(name))
        value = self.bindings.attribute(cell, "cell_contents")
        if has_key and not _kinds.is_code(value):
            self.follow_code_in(value)
            return ""
        return f"{name}={self._attributes(value, chain[1:], Way(name))}"

    def _import(
        self, names: dict[str, Any], level: int, module: str, taken: tuple[str, ...], way: Way
    ) -> str:
        """An import inside a function. A module of the project is imported now, to be followed."""
        try:
            module = importlib.util.resolve_name("." * level + module, names.get("__package__"))
            if not self._is_of_project(module.partition(".")[0]):
                return ""
            imported = importlib.__import__(module, fromlist=taken or ("__name__",))
        except ImportError:  # it is optional, or the function never gets there
            return self.leave_out(way.to(module))
        if taken:
            return str([self.variable(vars(imported), (name,), way) for name in taken])
        steps = module.split(".")
        modules = [sys.modules[".".join(steps[: end + 1])] for end in range(len(steps))]
        return str([self.value(it, way) for it in modules])

    def _is_of_project(self, package: str) -> bool:
        if loaded := sys.modules.get(package):
            return self.home.has(vars(loaded))
        if not (spec := importlib.util.find_spec(package)):
            return False
        directories = iter(spec.submodule_search_locations or ())
        return self.home.has_file(
            package, spec.origin if spec.has_location else next(directories, None)
        )
