"""Converts between Python objects and the API's values, which are JSON with a few tags.

This is the *plain* form, which other languages share. It leaves out the types of objects, and what
`hidden` returns. Bytes stay as they are until they are written.
"""

import base64
import collections
import dataclasses
import datetime
import decimal
import enum
import functools
import hashlib
import json
import math
import pathlib
import sys
import types
import uuid
from collections.abc import Callable
from typing import Any

from . import _codecs
from ._arrays import Buffer

_MAX_EXACT_INT = 2**53 - 1
_TEXTS = (pathlib.PurePath, decimal.Decimal, uuid.UUID)
TIMES = (datetime.date, datetime.time)
SETS = (set, frozenset)
SCALARS = (str, int, float, bytes)
BUILT_IN: tuple[type, ...] = (*SCALARS, tuple, list, dict, *SETS)
# Among the hidden state of a model: the fields that were not set, and that the plain form has.
UNSET = "@unset"
# Also among hidden state: the names in a named tuple, and the resolution of a time of pandas.
FIELDS = "@fields"
UNIT = "@unit"
# And the name of an enum's member, and the arguments of an exception.
NAME = "@name"
ARGS = "@args"
# These ignore what a subclass has defined, such as a `__str__` that masks the text.
_AS_SCALAR: dict[type, Callable[[Any], Any]] = {
    str: str.__str__,
    int: int.__int__,
    float: float.__float__,
    bytes: lambda it: bytes(memoryview(it)),
}


def tag_bytes(data: bytes) -> dict[str, str]:
    return {"$bytes": base64.b64encode(data).decode()}


to_json = json.JSONEncoder(separators=(",", ":"), default=tag_bytes).encode


def encode(value: Any, named: bool = False, note: Callable[[Any], Any] | None = None) -> Any:
    """Raises `TypeError` for what has no encoding. `named` adds the names of classes.

    With `note` it is a key, which need not be decoded. That function is called with each object
    that may hide state, and what it returns is added.
    """
    kind = type(value)
    if kind is str and named and not _is_unicode(value):
        return {"@str": value.encode(errors="surrogatepass")}
    if kind is str or kind is bool or kind is bytes or value is None:
        return value
    if kind is int:
        if abs(value) <= _MAX_EXACT_INT:
            return value
        # The API's integers have at most 128 bits.
        return {"$int": str(value)} if -(2**127) <= value < 2**128 else {"@int": hex(value)}
    if kind is float:
        return value if math.isfinite(value) else {"$float": str(value)}
    if kind is list or kind is tuple:
        return [encode(item, named, note) for item in value]
    if kind is dict:
        is_object = all(type(key) is str and (not named or _is_unicode(key)) for key in value)
        if is_object and not (len(value) == 1 and next(iter(value)).startswith("$")):
            return {key: encode(item, named, note) for key, item in value.items()}
        return {"$map": encode(list(value.items()), named, note)}
    inner: Any
    if kind in SETS:
        inner = {"$set": [encode(item, named, note) for item in value]}
    elif note is None:
        if kind in _codecs.registered:
            raise TypeError(f"{kind.__qualname__} has no plain form")
        inner = encode(content(value), named)
    elif kind is type and (value.__module__ == "numpy" or value in (*SCALARS, bool)):
        # As in `dtype=numpy.float32`.
        return {"@class": f"{value.__module__}.{value.__name__}"}
    elif kind is Buffer:
        return {"@sha256": hashlib.sha256(value.data).hexdigest()}
    else:
        if codec := codec_of_key(value):
            inner = {"@type": codec.name, "value": encode(codec.encode(value), True, note)}
        else:
            inner = encode(content(value), named, note)
        if noted := note(value):
            inner = {"@hidden": noted, "value": inner}
        if codec:
            return inner
    return {"@type": kind.__qualname__, "value": inner} if named else inner


def _is_unicode(text: str) -> bool:
    """The name of a file may have a lone surrogate, which the node's JSON cannot."""
    try:
        return text.isascii() or bool(text.encode())
    except UnicodeEncodeError:
        return False


def no_note(_: object) -> None:
    """For a key that leaves hidden state out."""


def codec_of_key(value: Any) -> _codecs.Codec | None:
    """What has a plain form keeps that in keys, unless the user has said otherwise."""
    is_plain = isinstance(value, (*BUILT_IN, *TIMES, *_TEXTS, bytearray))
    return _codecs.registered.get(type(value)) if is_plain else _codecs.of(type(value))


def content(value: Any) -> Any:
    """The built-in value that stands for an instance of another class."""
    if isinstance(value, enum.Enum):
        return value.value
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        # One with `init=False` may not be assigned yet.
        return {it: getattr(value, it) for it in field_names(type(value)) if hasattr(value, it)}
    if is_model(type(value)):
        # The SDKs of model providers send only the fields that are set, so these must stay unset.
        unset = type(value).model_fields.keys() - value.model_fields_set
        omitted = {name for name in unset if type(value).model_fields[name].default is None}
        fields = {**vars(value), **(value.model_extra or {})}
        names = [
            it for it in (*type(value).model_fields, *(value.model_extra or ())) if it in fields
        ]
        return {it: fields[it] for it in names if it not in omitted or fields.get(it) is not None}
    if isinstance(value, TIMES):
        return value.isoformat()
    if is_text(type(value)):
        return str(value)
    if isinstance(value, bytearray):
        return bytes(value)
    return _built_in(value)


def _built_in(value: Any) -> Any:
    for base in BUILT_IN:
        if isinstance(value, base):
            return _AS_SCALAR.get(base, base)(value)
    name = type(value).__qualname__
    raise TypeError(f"{name} is not JSON, bytes, an array, a dataclass, a model or registered")


def snapshot(value: Any) -> Any:
    """A copy of the built-in containers in a value. It shares all other objects."""
    kind = type(value)
    if kind is list or kind is tuple:
        return kind([snapshot(item) for item in value])
    if kind is dict:
        return {key: snapshot(item) for key, item in value.items()}
    return value.copy() if kind is set else value


def is_model(kind: type) -> bool:
    pydantic = sys.modules.get("pydantic.main")
    return pydantic is not None and issubclass(kind, pydantic.BaseModel)


def is_text(kind: type) -> bool:
    return issubclass(kind, _TEXTS) or kind.__module__ == "pydantic.networks"


def _is_standard_text(kind: type) -> bool:
    """Whether the text of an instance is all its state, which a subclass may add to."""
    package = kind.__module__.partition(".")[0]
    return package in ("pathlib", "decimal", "uuid") or kind.__module__ == "pydantic.networks"


def field_names(kind: type) -> list[str]:
    if dataclasses.is_dataclass(kind):
        return [field.name for field in dataclasses.fields(kind)]
    return list(getattr(kind, "model_fields", ())) if is_model(kind) else []


def attributes(value: Any) -> dict[str, Any]:
    """The attributes of an object that are not fields, nor computed from them on demand."""
    kind: type = type(value)
    found = dict(getattr(value, "__dict__", {}))
    if is_model(kind):
        found |= getattr(value, "__pydantic_private__", None) or {}
    for name in _slots(kind):
        if hasattr(value, name):
            found[name] = getattr(value, name)
    if not found:
        return found
    fields = field_names(kind)
    return {
        name: item
        for name, item in sorted(found.items(), key=lambda it: it[0])
        if name not in fields
        and not (name.startswith("__") and name.endswith("__"))
        and not is_cached_property(kind, name)
    }


@functools.lru_cache(maxsize=256)
def _slots(kind: type) -> list[str]:
    return [
        name
        for base in kind.__mro__
        if "__slots__" in vars(base) and not _is_standard_text(base)
        for name, member in vars(base).items()
        if isinstance(member, types.MemberDescriptorType) and not name.startswith("__pydantic_")
    ]


def is_cached_property(kind: type, name: str) -> bool:
    return isinstance(getattr(kind, name, None), functools.cached_property)


def type_arguments(value: Any) -> dict[str, Any]:
    """What an object that was made as `Box[Item](..)` knows of `Item`, as a part of its state."""
    alias: Any = getattr(value, "__dict__", {}).get("__orig_class__")
    return {"@types": alias.__args__} if hasattr(alias, "__args__") else {}


def hidden(value: Any) -> dict[str, Any]:
    """The state of an object that its `content` lacks."""
    kind = type(value)
    if _is_standard_text(kind) or codec_of_key(value):
        return {}
    if isinstance(value, enum.Enum):
        return {NAME: _member_name(value)}
    state = attributes(value)
    for base in _TEXTS:
        # Its own `__str__` may round or abbreviate.
        if isinstance(value, base) and (text := base.__str__(value)) != str(value):
            state["@text"] = text
    if isinstance(value, BaseException) and value.args and "args" not in field_names(kind):
        state[ARGS] = value.args
    if isinstance(value, BUILT_IN) and dataclasses.is_dataclass(kind) and _built_in(value):
        state["@items"] = _built_in(value)
    if issubclass(kind, dict) and not _codecs.of(kind):
        # Its own methods may show less than it holds, as those of a `MultiDict` do.
        held, shown = dict(dict.items(value)), dict(value)
        if any(name not in shown or shown[name] is not it for name, it in held.items()):
            state["@held"] = held
    if isinstance(value, datetime.datetime | datetime.time):
        if not _is_only_an_offset(value.tzinfo):
            state["@zone"] = value.tzinfo
        if value.fold:
            state["@fold"] = value.fold
        if unit := getattr(value, "unit", None):
            state[UNIT] = unit
    elif isinstance(value, tuple) and hasattr(kind, "_fields"):
        state[FIELDS] = list(kind._fields)
    elif isinstance(value, tuple) and hasattr(kind, "n_sequence_fields"):
        # Some fields of a `struct_time` or `stat_result` are not among its items.
        if others := value.__reduce__()[1][1]:
            state["@others"] = others
    elif isinstance(value, collections.OrderedDict):
        state["@order"] = list(value)
    elif isinstance(value, collections.defaultdict):
        state["@factory"] = value.default_factory
    elif is_model(kind) and (unset := content(value).keys() - value.model_fields_set):
        state[UNSET] = sorted(unset)
    return state


def _member_name(member: enum.Enum) -> str:
    if not isinstance(member, enum.Flag):
        return member.name
    # Python 3.10 gives no name to a combination.
    names = [name for name, it in type(member).__members__.items() if it.value & member.value]
    return sys.intern("|".join(names))


def in_order(data: Any) -> Any:
    """An encoded value with its sets sorted."""
    if type(data) is list:
        return [in_order(item) for item in data]
    if type(data) is not dict:
        return data
    inner = {key: in_order(item) for key, item in data.items()}
    return {"$set": sorted(inner["$set"], key=to_json)} if inner.keys() == {"$set"} else inner


def _is_only_an_offset(zone: datetime.tzinfo | None) -> bool:
    if isinstance(zone, datetime.timezone):
        return zone.tzname(None) == datetime.timezone(zone.utcoffset(None)).tzname(None)
    return zone is None or type(zone).__module__.startswith("pydantic_core")


def untag(data: Any, is_key: bool = False) -> Any:
    if type(data) is list:
        items = [untag(item, is_key) for item in data]
        return tuple(items) if is_key else items
    if type(data) is not dict:
        return data
    if len(data) == 1:
        [(tag, inner)] = data.items()
        match tag:
            case "$bytes":
                return base64.b64decode(inner) if isinstance(inner, str) else bytes(inner)
            case "$int":
                return int(inner)
            case "$float":
                return float(inner)
            case "$set":
                return untag(inner, is_key)
            case "$map":
                return {untag(key, True): untag(item) for key, item in inner}
            case "@int" if isinstance(inner, str):
                return int(inner, 16)
    return {key: untag(item) for key, item in data.items()}
