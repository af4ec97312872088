"""Builds the objects that an annotation describes from built-in values.

A value names no class that is loaded. Only the caller's annotations say what is built from it,
because it may come from another machine.
"""

import copy
import dataclasses
import enum
import types
import typing
from collections import abc
from typing import Any, NamedTuple

from . import _codecs
from ._values import ARGS, SCALARS, SETS, TIMES, UNSET, encode, field_names, is_model, is_text


class How(NamedTuple):
    converts: bool
    """Whether the value is plain, so that a list may stand for a tuple and a text for a date."""
    is_strict: bool = False
    """Whether a value that the annotation does not describe is rejected, or left as it is."""


class Record(dict[str, Any]):
    """The fields of a dataclass or model, with the name of its class and its hidden state."""

    def __init__(self, name: str, fields: dict[str, Any], hidden: dict[str, Any]) -> None:
        super().__init__(fields)
        self.name, self.hidden = name, hidden

    def __hash__(self) -> int:  # type: ignore[override]
        """It may be in a set, or the key of a dictionary, until it is built."""
        return id(self)


def build(value: Any, hint: Any, how: How) -> Any:
    if hint is Any or hint is object or hint is type(value):
        return value
    kind, arguments = typing.get_origin(hint) or hint, typing.get_args(hint)
    if kind is typing.Union or kind is types.UnionType:
        return _build_one_of(value, arguments, how)
    if kind is typing.Literal:
        for literal in arguments:
            if value == encode(literal):
                return literal
    elif kind is typing.Annotated or not isinstance(kind, type):
        # An alias, a `NewType`, or a wrapper such as `Annotated`.
        inner = getattr(kind, "__value__", None) or getattr(kind, "__supertype__", None)
        return build(value, inner or (arguments[0] if arguments else Any), how)
    elif issubclass(kind, enum.Enum):
        return kind(tuple(value) if isinstance(value, list) else value)
    elif isinstance(value, dict) and (dataclasses.is_dataclass(kind) or is_model(kind)):
        return _build_record(value, kind, arguments, how)
    elif isinstance(value, dict) and issubclass(kind, abc.Mapping):
        return _build_map(value, kind, arguments, how)
    elif isinstance(value, (list, tuple, *SETS)) and _is_collection(kind):
        return _build_collection(value, kind, arguments, how)
    elif not how.converts and _codecs.of(kind):
        # The value has its type already, which may be a subclass.
        if isinstance(value, kind):
            return value
    elif isinstance(value, str) and issubclass(kind, TIMES):
        return kind.fromisoformat(value)
    elif isinstance(value, str) and is_text(kind):
        return typing.cast(Any, kind)(value)
    elif isinstance(value, bytes | list) and kind in (bytes, bytearray):
        return kind(value)
    elif type(value) is int and kind is float and not how.is_strict and how.converts:
        return float(value) if float(value) == value else value
    elif type(value) in SCALARS and issubclass(kind, type(value)) and kind is not bool:
        return typing.cast(Any, kind)(value)
    if how.is_strict and not (type(value) is int and kind is float):
        raise TypeError(f"{type(value).__name__} is not {hint}")
    return value


def _is_collection(kind: type) -> bool:
    abstract = (abc.Sequence, abc.MutableSequence, abc.Collection, abc.Iterable, abc.Set)
    return kind in abstract or issubclass(kind, (list, tuple, *SETS))


def _build_one_of(value: Any, hints: tuple[Any, ...], how: How) -> Any:
    if not isinstance(value, dict | list) and type(value) in hints:
        return value
    for is_strict in (True,) if how.is_strict else (True, False):
        for hint in hints:
            try:
                built = build(value, hint, how._replace(is_strict=is_strict))
            except (TypeError, ValueError, ArithmeticError):
                continue
            if is_strict or built is not value:
                return built
    if how.is_strict:
        raise TypeError(f"{type(value).__name__} is none of {hints}")
    return value


def _build_map(value: dict[Any, Any], kind: Any, arguments: tuple[Any, ...], how: How) -> Any:
    if hasattr(kind, "__required_keys__"):  # a TypedDict
        hints = typing.get_type_hints(kind)
        return {key: build(item, hints.get(key, Any), how) for key, item in value.items()}
    keys, items = (*arguments, Any, Any)[:2]
    built = {build(key, keys, how): build(item, items, how) for key, item in value.items()}
    if not how.converts and _codecs.of(type(value)):
        rebuilt = copy.copy(value)
        rebuilt.clear()
        for key, item in built.items():
            rebuilt[key] = item
        return rebuilt
    return kind(built) if issubclass(kind, dict) else built


def _build_collection(value: Any, kind: Any, arguments: tuple[Any, ...], how: How) -> Any:
    is_named = hasattr(kind, "_fields")
    if is_named:
        annotations = typing.get_type_hints(kind)
        hints = [annotations.get(name, Any) for name in kind._fields]
    elif kind is tuple and arguments and arguments[-1] is not ...:
        hints = list(arguments)
    else:
        hints = [arguments[0] if arguments else Any] * len(value)
    items = [build(item, hint, how) for item, hint in zip(value, hints, strict=True)]
    if is_named:
        return kind(*items)
    if not how.converts and kind.__module__ in ("builtins", "collections.abc"):
        return type(value)(items)
    if kind is abc.Set:
        return set(items)
    return kind(items) if issubclass(kind, (list, tuple, *SETS)) else items


def _build_record(value: dict[str, Any], kind: Any, arguments: tuple[Any, ...], how: How) -> Any:
    """Builds a dataclass or a pydantic model."""
    if isinstance(value, Record) and value.name != kind.__qualname__:
        raise TypeError(f"{value.name} is not {kind.__qualname__}")
    if is_model(kind):
        kind.model_rebuild(raise_errors=False)
        hints = {name: field.annotation for name, field in kind.model_fields.items()}
        required = {name for name, field in kind.model_fields.items() if field.is_required()}
        if missing := required - value.keys():
            raise TypeError(f"{kind.__qualname__} needs {', '.join(sorted(missing))}")
        takes_any = kind.model_config.get("extra") == "allow"
    else:
        hints, takes_any = _field_hints(kind), False
        variables = dict(zip(getattr(kind, "__parameters__", ()), arguments, strict=False))
        hints = {name: _substitute(hint, variables) for name, hint in hints.items()}
    if how.is_strict and not takes_any and value.keys() - hints.keys():
        raise TypeError(f"{kind.__qualname__} has other fields")
    fields = {
        name: build(item, hints.get(name, Any), how)
        for name, item in value.items()
        if takes_any or name in hints
    }
    # The fields are final. Validators and `__post_init__` must not change them a second time.
    if isinstance(value, Record):
        return _restore(kind, fields, value.hidden)
    if is_model(kind):
        return kind.model_construct(**fields)
    initial = {field.name for field in dataclasses.fields(kind) if field.init}
    record = kind(**{name: item for name, item in fields.items() if name in initial})
    for name, item in fields.items():
        object.__setattr__(record, name, item)
    return record


def _restore(kind: Any, fields: dict[str, Any], hidden: dict[str, Any]) -> Any:
    attributes = {name: item for name, item in hidden.items() if name != UNSET}
    if is_model(kind):
        record = _construct(kind, fields)
        # The SDKs of model providers override that method, and ignore its argument for this.
        were_set = fields.keys() - hidden.get(UNSET, ())
        object.__setattr__(record, "__pydantic_fields_set__", were_set)
        for name in attributes.keys() & kind.__private_attributes__.keys():
            record.__pydantic_private__[name] = attributes.pop(name)
    else:
        if missing := set(field_names(kind)) - fields.keys():
            raise TypeError(f"{kind.__qualname__} needs {', '.join(sorted(missing))}")
        attributes = fields | attributes
        if issubclass(kind, BaseException):
            record = BaseException.__new__(kind, *attributes.pop(ARGS, ()))
        else:
            record = object.__new__(kind)
    for name, item in attributes.items():
        if name.startswith("__"):
            raise TypeError(f"{name} is not an attribute that can be stored")
        object.__setattr__(record, name, item)
    return record


def _construct(kind: Any, fields: dict[str, Any]) -> Any:
    """A model whose `model_post_init` has not run."""
    if not kind.__pydantic_post_init__ or kind.__pydantic_root_model__:
        return kind.model_construct(**fields)
    declared = {
        name: fields[name] if name in fields else it.get_default(call_default_factory=True)
        for name, it in kind.model_fields.items()
    }
    extra = {name: it for name, it in fields.items() if name not in declared}
    record = object.__new__(kind)
    for name, value in {
        "__dict__": declared,
        "__pydantic_extra__": extra if kind.model_config.get("extra") == "allow" else None,
        "__pydantic_private__": {} if kind.__private_attributes__ else None,
    }.items():
        object.__setattr__(record, name, value)
    return record


def _field_hints(kind: Any) -> dict[str, Any]:
    try:
        hints = typing.get_type_hints(kind)
    except NameError:
        hints = {}
    return {field.name: hints.get(field.name, field.type) for field in dataclasses.fields(kind)}


def _substitute(hint: Any, variables: dict[Any, Any]) -> Any:
    """Replaces the type variables of a generic dataclass."""
    if isinstance(hint, typing.TypeVar):
        return variables.get(hint, Any)
    if variables and typing.get_origin(hint) and (used := getattr(hint, "__parameters__", ())):
        return hint[tuple(variables.get(variable, Any) for variable in used)]
    return hint
