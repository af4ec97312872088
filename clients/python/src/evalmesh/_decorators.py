"""Describes what the decorators of libraries have made of a function, for a walk; see `_walk`."""

import inspect
import re
import sys
import types
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from . import _kinds, _source
from ._bindings import TOOL
from ._kinds import public_name
from ._values import SCALARS

if TYPE_CHECKING:
    from ._walk import Walk
    from ._way import Way

# Another dictionary in a wrapper may be a cache.
_OPTIONS = re.compile("kw|args|param|option|config|setting")


def is_of_library(walk: "Walk", value: Any) -> bool:
    is_function = type(value) is types.FunctionType
    return is_function and TOOL not in vars(value) and not is_own(walk, value)


def is_own(walk: "Walk", function: Any) -> bool:
    return walk.home.has(getattr(inspect.unwrap(function), "__globals__", vars(sys)))


def describe(walk: "Walk", function: types.FunctionType, way: "Way") -> str:
    """The functions of the project that it wraps, and the values that it was given."""
    found, layers, pending, seen = [], [], [function], set()
    while pending:
        if id(inner := pending.pop()) in seen or not isinstance(inner, types.FunctionType):
            continue
        seen.add(id(inner))
        if TOOL in vars(inner) and inner is not function or walk.home.has(inner.__globals__):
            found.append(walk.value(inner, way))
            continue
        cells = zip(inner.__code__.co_freevars, inner.__closure__ or (), strict=True)
        held = {name: walk.bindings.attribute(cell, "cell_contents") for name, cell in cells}
        layers.append((inner, held))
        registry = vars(inner).get("registry")
        if isinstance(registry, Mapping):
            walk.bindings.size(registry)
            pending += [walk.bindings.item(registry, it) for it in registry]
            found += [walk.value(tuple(registry), way)] if walk.has_code else []
            if is_own(walk, function):
                found += [public_name(it) for it in registry.values() if is_of_library(walk, it)]
                handlers = list(registry.values())
                found.append(str([handlers.index(it) for it in handlers]))
                others = [it for it in registry.values() if not inspect.isfunction(it)]
                found += [walk.value(it, way) for it in others]
        pending += held.values()
        wrapped = vars(inner).get("__wrapped__")
        if isinstance(wrapped, types.FunctionType):
            pending.append(wrapped)
        elif callable(wrapped) and walk.has_code:
            found.append(walk.value(wrapped, way))
    name = "" if is_own(walk, function) else public_name(function)
    if not found and "<locals>" not in function.__qualname__:
        # The library has decorated a function of its own.
        return name
    for layer, held in layers:
        assigned = _source.uses(layer.__code__).assigned_captured
        constant = {it: held[it] for it in held if it not in assigned}
        found.append(settings(walk, layer.__globals__.get("__name__", ""), constant, way))
    return f"{name}{[text for text in found if text]}"


def settings(walk: "Walk", module: str, held: Mapping[str, Any], way: "Way") -> str:
    """What a library's wrapper holds, such as the model in `@prompt(model="large")`."""
    package = module.partition(".")[0]
    if package == "contextlib" and "self" in held and walk.has_code:
        return _context_manager(walk, held["self"], way)
    if module == "unittest.mock":
        return walk.leave_out(way.to(f"the patches of {way.name}"))
    if package in _kinds.NEUTRAL_PACKAGES:
        # They may have callbacks. A mapping is a cache.
        given = [it for it in held.values() if not issubclass(type(it), Mapping)]
        walk.follow_code_in(given, is_warned=False)
        return ""
    if package == "numba":
        # All else changes when it compiles.
        held = {"options": held.get("targetoptions")}
    texts = [package]
    for name, value in sorted(held.items()):
        if is_of_library(walk, value):
            texts.append(f"{name}={public_name(value)}")
        elif not name.startswith("__") and not isinstance(value, types.FunctionType):
            place = way.to(f"{way.name}.{name}", bool(_OPTIONS.search(name)))
            texts.append(f"{name}={walk.named(value, place)}")
    return str(texts)


def _context_manager(walk: "Walk", manager: Any, way: "Way") -> str:
    """One that decorates a function, as `@precision(3)` does."""
    given, way = getattr(manager, "__dict__", {}), way.to(f"the decorator of {way.name}")
    if type(manager).__module__ != "contextlib" or "func" not in given:
        # Without parameters it has no settings, but it may have state, as a timer does.
        make = type(manager).__init__
        has_settings = inspect.isfunction(make) and len(inspect.signature(make).parameters) > 1
        return walk.value(manager if has_settings else type(manager), way)
    return walk.value((given["func"], given["args"]), way) + walk.values(given["kwds"], way)


def arguments(walk: "Walk", decorator: Any, way: "Way") -> str:
    """What an instance of the project's class was given, as in `@Cut(2)`, and never changes."""
    kind = type(decorator)
    if not walk.has_code or not callable(decorator) or not walk.home.has_class(kind):
        return ""
    given, assigned = set[str](), set[str]()
    for name, method in (pair for base in kind.__mro__ for pair in vars(base).items()):
        if inspect.isfunction(method) and name == "__init__":
            given.update(inspect.signature(method).parameters)
        elif inspect.isfunction(method):
            stored = _source.uses(method.__code__).assigned_attributes
            assigned.update(it.rpartition(".")[2] for it in stored)
    held = getattr(decorator, "__dict__", {})
    names = [it for it in held if it.lstrip("_") in given and it not in assigned]
    return walk.values({it: walk.bindings.item(held, it) for it in names}, way) if names else ""


def constant(walk: "Walk", owner: Any, chain: tuple[str, ...], way: "Way") -> str:
    """A constant that the code takes from a function, wrapper or class, whoever has made that."""
    if not chain or not walk.has_code or not callable(owner):
        return ""
    name, is_class = chain[0], issubclass(type(owner), type)
    if is_class and name == "__name__":
        return str(walk.bindings.attribute(owner, name))
    is_described = walk.home.has_class(owner if is_class else type(owner))
    held = getattr(owner, "__dict__", {})
    if is_described or name.startswith("_") or type(held.get(name)) not in (*SCALARS, bool, tuple):
        return ""
    walk.settings.add((id(owner), name))
    return walk.values({name: walk.bindings.item(held, name)}, way)


def titles(walk: "Walk", held: Mapping[str, Any], way: "Way") -> str:
    """The name and description that a wrapper was given, as for the tool of an agent."""
    if not walk.has_code:
        return ""
    found = {it: walk.bindings.item(held, it) for it in ("__name__", "__doc__")}
    wrapped = held.get("__wrapped__")
    own = {k: v for k, v in found.items() if type(v) is str and v != getattr(wrapped, k, None)}
    return walk.values(own, way) if own else ""
