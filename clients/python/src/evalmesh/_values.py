"""Converts between Python objects and the API's values, which are JSON with a few tags.

A value names no class that is loaded. Only the caller's annotations say what is built from it,
because it may come from another machine.
"""

import base64
import dataclasses
import datetime
import decimal
import enum
import json
import math
import pathlib
import sys
import types
import typing
import uuid
from collections import abc
from typing import Any

_MAX_EXACT_INT = 2**53 - 1
_TIMES = (datetime.date, datetime.time)
_TEXTS = (pathlib.PurePath, decimal.Decimal, uuid.UUID)
_SETS = (set, frozenset)
_SCALARS = (str, int, float, bytes)
_BUILT_IN: tuple[type, ...] = (*_SCALARS, tuple, list, dict, *_SETS)

to_json = json.JSONEncoder(separators=(",", ":")).encode


def encode(value: Any, named: bool = False) -> Any:
    """Raises `TypeError` for what has no encoding. `named` adds the names of classes."""
    kind = type(value)
    if kind is str or kind is bool or value is None:
        return value
    if kind is int:
        if abs(value) <= _MAX_EXACT_INT:
            return value
        # The API's integers have at most 128 bits.
        return {"$int": str(value)} if -(2**127) <= value < 2**128 else {"@int": hex(value)}
    if kind is float:
        return value if math.isfinite(value) else {"$float": str(value)}
    if kind is list or kind is tuple:
        return [encode(item, named) for item in value]
    if kind is dict:
        is_object = all(type(key) is str for key in value)
        if is_object and not (len(value) == 1 and next(iter(value)).startswith("$")):
            return {key: encode(item, named) for key, item in value.items()}
        return {"$map": [[encode(key, named), encode(item, named)] for key, item in value.items()]}
    if kind is bytes:
        return {"$bytes": base64.b64encode(value).decode()}
    if kind in _SETS:
        content = {"$set": [encode(item, named) for item in value]}
    else:
        content = encode(_content(value), named)
    return {"@type": kind.__qualname__, "value": content} if named else content


def _content(value: Any) -> Any:
    """The built-in value that stands for an instance of another class."""
    if isinstance(value, enum.Enum):
        return value.value
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    if _is_model(type(value)):
        # The SDKs of model providers send only the fields that are set, so these must stay unset.
        unset = type(value).model_fields.keys() - value.model_fields_set
        omitted = {name for name in unset if type(value).model_fields[name].default is None}
        fields = {**vars(value), **(value.model_extra or {})}
        names = [*type(value).model_fields, *(value.model_extra or ())]
        return {it: fields[it] for it in names if it not in omitted or fields.get(it) is not None}
    if isinstance(value, _TIMES):
        return value.isoformat()
    if _is_text(type(value)):
        return str(value)
    if isinstance(value, bytearray):
        return bytes(value)
    for base in _BUILT_IN:
        if isinstance(value, base):
            return base(value)
    raise TypeError(f"{type(value).__qualname__} is not JSON, bytes, a dataclass or a model")


def _is_model(kind: type) -> bool:
    pydantic = sys.modules.get("pydantic.main")
    return pydantic is not None and issubclass(kind, pydantic.BaseModel)


def _is_text(kind: type) -> bool:
    return issubclass(kind, _TEXTS) or kind.__module__ == "pydantic.networks"


def decode(data: Any, hint: Any = Any) -> Any:
    """Builds what `hint` describes. Raises `TypeError` if a class rejects the value."""
    try:
        return _build(_untag(data), hint, False)
    except Exception as error:  # constructors and annotations may raise anything
        raise TypeError(f"it does not fit the annotation: {error}") from error


def _untag(data: Any, is_key: bool = False) -> Any:
    if type(data) is list:
        items = [_untag(item, is_key) for item in data]
        return tuple(items) if is_key else items
    if type(data) is not dict:
        return data
    if len(data) == 1:
        [(tag, content)] = data.items()
        match tag:
            case "$bytes":
                return base64.b64decode(content)
            case "$int":
                return int(content)
            case "$float":
                return float(content)
            case "$set":
                return _untag(content, is_key)
            case "$map":
                return {_untag(key, True): _untag(item) for key, item in content}
            case "@int" if isinstance(content, str):
                return int(content, 16)
    return {key: _untag(item) for key, item in data.items()}


def _build(value: Any, hint: Any, exact: bool) -> Any:
    """`exact` rejects a value that `hint` does not describe. Otherwise it is left as it is."""
    if hint is Any or hint is object or hint is type(value):
        return value
    kind, arguments = typing.get_origin(hint) or hint, typing.get_args(hint)
    if kind is typing.Union or kind is types.UnionType:
        return _build_one_of(value, arguments, exact)
    if kind is typing.Literal:
        for literal in arguments:
            if value == encode(literal):
                return literal
    elif kind is typing.Annotated or not isinstance(kind, type):
        # An alias, a `NewType`, or a wrapper such as `Annotated`.
        inner = getattr(kind, "__value__", None) or getattr(kind, "__supertype__", None)
        return _build(value, inner or (arguments[0] if arguments else Any), exact)
    elif issubclass(kind, enum.Enum):
        return kind(tuple(value) if isinstance(value, list) else value)
    elif isinstance(value, dict) and (dataclasses.is_dataclass(kind) or _is_model(kind)):
        return _build_record(value, kind, arguments, exact)
    elif isinstance(value, dict) and issubclass(kind, abc.Mapping):
        return _build_map(value, kind, arguments, exact)
    elif isinstance(value, list | tuple) and _is_collection(kind):
        return _build_collection(value, kind, arguments, exact)
    elif isinstance(value, str) and issubclass(kind, _TIMES):
        return kind.fromisoformat(value)
    elif isinstance(value, str) and _is_text(kind):
        return typing.cast(Any, kind)(value)
    elif isinstance(value, bytes | list) and kind in (bytes, bytearray):
        return kind(value)
    elif type(value) is int and kind is float and not exact:
        return float(value) if float(value) == value else value
    elif type(value) in _SCALARS and issubclass(kind, type(value)) and kind is not bool:
        return typing.cast(Any, kind)(value)
    if exact and not (type(value) is int and kind is float):
        raise TypeError(f"{type(value).__name__} is not {hint}")
    return value


def _is_collection(kind: type) -> bool:
    abstract = (abc.Sequence, abc.MutableSequence, abc.Collection, abc.Iterable, abc.Set)
    return kind in abstract or issubclass(kind, (list, tuple, *_SETS))


def _build_one_of(value: Any, hints: tuple[Any, ...], exact: bool) -> Any:
    if not isinstance(value, dict | list) and type(value) in hints:
        return value
    for is_exact in (True,) if exact else (True, False):
        for hint in hints:
            try:
                built = _build(value, hint, is_exact)
            except (TypeError, ValueError, ArithmeticError):
                continue
            if is_exact or built is not value:
                return built
    if exact:
        raise TypeError(f"{type(value).__name__} is none of {hints}")
    return value


def _build_map(value: dict[Any, Any], kind: Any, arguments: tuple[Any, ...], exact: bool) -> Any:
    if hasattr(kind, "__required_keys__"):  # a TypedDict
        hints = typing.get_type_hints(kind)
        return {key: _build(item, hints.get(key, Any), exact) for key, item in value.items()}
    keys, items = (*arguments, Any, Any)[:2]
    built = {_build(key, keys, exact): _build(item, items, exact) for key, item in value.items()}
    return kind(built) if issubclass(kind, dict) else built


def _build_collection(value: Any, kind: Any, arguments: tuple[Any, ...], exact: bool) -> Any:
    is_named = hasattr(kind, "_fields")
    if is_named:
        annotations = typing.get_type_hints(kind)
        hints = [annotations.get(name, Any) for name in kind._fields]
    elif kind is tuple and arguments and arguments[-1] is not ...:
        hints = list(arguments)
    else:
        hints = [arguments[0] if arguments else Any] * len(value)
    items = [_build(item, hint, exact) for item, hint in zip(value, hints, strict=True)]
    if is_named:
        return kind(*items)
    if kind is abc.Set:
        return set(items)
    return kind(items) if issubclass(kind, (list, tuple, *_SETS)) else items


def _build_record(value: dict[str, Any], kind: Any, arguments: tuple[Any, ...], exact: bool) -> Any:
    """Builds a dataclass or a pydantic model."""
    if is_model := _is_model(kind):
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
    if exact and not takes_any and value.keys() - hints.keys():
        raise TypeError(f"{kind.__qualname__} has other fields")
    fields = {
        name: _build(item, hints.get(name, Any), exact)
        for name, item in value.items()
        if takes_any or name in hints
    }
    # The fields are final. Validators and `__post_init__` must not change them a second time.
    if is_model:
        return kind.model_construct(**fields)
    initial = {field.name for field in dataclasses.fields(kind) if field.init}
    record = kind(**{name: item for name, item in fields.items() if name in initial})
    for name, item in fields.items():
        object.__setattr__(record, name, item)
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


def difference(value: Any, copy: Any) -> str | None:
    """How a decoded copy differs from a value, if it does. A tuple may have become a list."""
    kinds = {type(value), type(copy)}
    if kinds <= {list, tuple}:
        pairs: Any = zip(value, copy, strict=True)
    elif kinds <= {int, float}:
        return None
    elif len(kinds) > 1:
        return f"{type(value).__qualname__} would come back as {type(copy).__qualname__}"
    elif value is None or isinstance(value, str | bytes | bool):
        return None
    elif isinstance(value, dict | set | frozenset) and set(value) != set(copy):
        return f"the keys of a {type(value).__qualname__} would come back changed"
    elif isinstance(value, dict):
        pairs = ((item, copy[key]) for key, item in value.items())
    elif isinstance(value, _SETS):
        return None
    else:
        pairs = [(_content(value), _content(copy))]
    return next(filter(None, (difference(*pair) for pair in pairs)), None)
