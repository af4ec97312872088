"""The variables that a key was made from, so that a call notices when one is bound anew."""

import operator
import types
import weakref
from collections.abc import Callable, Mapping
from typing import Any

ABSENT: Any = object()
# The attribute of a tool's function that holds its definition.
TOOL = "__evalmesh_tool__"


class Bindings:
    def __init__(self) -> None:
        self._items: list[tuple[Mapping[str, Any], str, Any]] = []
        self._attributes: list[tuple[object, str, Any]] = []
        self._sizes: list[tuple[Mapping[Any, Any], int]] = []
        self._contents: list[tuple[Any, list[Any]]] = []
        self._checks: list[Callable[[], bool]] = []

    def check(self, holds: Callable[[], bool]) -> None:
        self._checks.append(holds)

    def item(self, names: Mapping[str, Any], name: str) -> Any:
        value = names.get(name, ABSENT)
        self._items.append((names, name, _held(value)))
        return value

    def items(self, names: Mapping[str, Any]) -> dict[str, Any]:
        self.size(names)
        return {it: self.item(names, it) for it in names}

    def changed(self) -> list[str]:
        """The names of the variables that are bound anew."""
        return [it for names, it, held in self._items if not _is(names.get(it, ABSENT), held)]

    def attribute(self, owner: object, name: str) -> Any:
        value = _attribute(owner, name)
        self._attributes.append((owner, name, _held(value)))
        return value

    def names(self, names: Mapping[str, Any]) -> list[str]:
        self.size(names)
        return sorted(names)

    def size(self, table: Mapping[Any, Any]) -> None:
        self._sizes.append((table, len(table)))

    def content(self, value: Any) -> None:
        """Binds the items of the built-in containers in a value."""
        if type(value) in (list, dict, set, tuple):
            if any(value is it for it, _ in self._contents):
                return
            items = _items(value)
            if type(value) is not tuple:
                self._contents.append((value, items))
            for item in items:
                self.content(item)

    def extend(self, other: "Bindings") -> None:
        self._items += other._items
        self._attributes += other._attributes
        self._sizes += other._sizes
        self._contents += other._contents
        self._checks += other._checks

    def hold(self) -> bool:
        """Whether all are bound as they were."""
        # Each hit runs this, so the common case makes no call of `_is`.
        for names, name, held in self._items:
            if (value := names.get(name, ABSENT)) is not held and not _is(value, held):
                return False
        for owner, name, held in self._attributes:
            if (value := _attribute(owner, name)) is not held and not _is(value, held):
                return False
        for value, held in self._contents:
            if len(items := _items(value)) != len(held) or any(map(operator.is_not, items, held)):
                return False
        for names, size in self._sizes:
            if len(names) != size:
                return False
        return not self._checks or all(holds() for holds in self._checks)


class _WeakTool(weakref.ref[Any]):
    """A tool must not be kept alive, or lookups would go on finding it by its name."""


def _items(container: Any) -> list[Any]:
    return [*container, *container.values()] if type(container) is dict else list(container)


def _held(value: Any) -> Any:
    return _WeakTool(value) if type(value) is types.FunctionType and TOOL in vars(value) else value


def _is(value: Any, held: Any) -> bool:
    return value is held or (type(held) is _WeakTool and value is not None and value is held())


def _attribute(owner: object, name: str) -> Any:
    try:
        return getattr(owner, name)
    except (AttributeError, ValueError):  # deleted, or a captured variable without a value yet
        return ABSENT
