"""Stores results so that a hit equals what the function returned, in value and in type.

A result has the plain form if that loses nothing. Otherwise it has the *exact* form, which only
Python reads: its tags say which built-in types and codecs were used.

Invariant: a result is stored only after its copy has been decoded and compared with it.
"""

import base64
import contextlib
import dataclasses
import datetime
import enum
import os
import re
from types import AsyncGeneratorType, GeneratorType
from typing import Any

from . import _codecs
from ._arrays import Buffer
from ._build import How, Record, build
from ._values import (
    SETS,
    attributes,
    content,
    encode,
    field_names,
    hidden,
    is_cached_property,
    is_model,
    untag,
)

_EXACT = "@exact"
_COLLECTIONS = {"@tuple": tuple, "@set": set, "@frozenset": frozenset}
# These are compared without their codecs, since a fixed offset may be of several classes.
_CLOCK_TIMES = (datetime.datetime, datetime.time)
_SIMPLE = (str, int, float, bool, bytes, type(None))


def store(value: Any, hint: Any, is_shared: bool = False) -> Any:
    """Raises `TypeError` if a hit would differ. Other languages may read what `is_shared`."""
    if isinstance(value, GeneratorType | AsyncGeneratorType):
        raise TypeError(
            "it is a generator, whose calls come too late to get the tool's directory and tape; "
            "yield its items instead"
        )
    try:
        if not is_shared and _is_made_by_code(value):
            with contextlib.suppress(TypeError):
                return _store_exactly(value, hint)
        return _store(value, hint)
    except RecursionError:
        raise TypeError("it contains itself") from None
    except TypeError:
        raise
    except Exception as error:  # a codec may raise anything
        raise TypeError(f"it cannot be encoded: {error!r}") from error


def _store(value: Any, hint: Any) -> Any:
    # Arrays and registered types have no plain form.
    with contextlib.suppress(TypeError):
        plain = encode(value)
        if not difference(value, load(plain, hint)):
            return plain
    return _store_exactly(value, hint)


def _is_made_by_code(value: Any) -> bool:
    """Whether its plain form would need a constructor, which may have effects or read the clock."""
    kind = type(value)
    if kind in _SIMPLE:
        return False
    if field_names(kind):
        has_hook = hasattr(kind, "__post_init__") or getattr(kind, "__pydantic_post_init__", None)
        return bool(has_hook or attributes(value)) or _is_made_by_code(content(value))
    if isinstance(value, dict):
        return any(map(_is_made_by_code, value.values()))
    return isinstance(value, (list, tuple, *SETS)) and any(map(_is_made_by_code, value))


def _store_exactly(value: Any, hint: Any) -> Any:
    exact = {_EXACT: _pack(value)}
    if change := difference(value, load(exact, hint)):
        raise TypeError(f"{change}; annotate the return type, or use `evalmesh.register_type`")
    return exact


def is_exact(data: Any) -> bool:
    return type(data) is dict and data.keys() == {_EXACT}


def load(data: Any, hint: Any = Any) -> Any:
    """Builds what `hint` describes. Raises `TypeError` if a class rejects the value."""
    try:
        if is_exact(data):
            return build(_unpack(data[_EXACT]), hint, How(converts=False))
        return build(untag(data), hint, How(converts=True))
    except Exception as error:  # constructors and annotations may raise anything
        raise TypeError(f"it does not fit the annotation: {error}") from error


def _pack(value: Any) -> Any:
    kind = type(value)
    if kind in _SIMPLE:
        return encode(value)
    if kind is list:
        return [_pack(item) for item in value]
    if kind is dict:
        if all(type(key) is str and not key.startswith(("@", "$")) for key in value):
            return {key: _pack(item) for key, item in value.items()}
        return {"@dict": [[_pack(key), _pack(item)] for key, item in value.items()]}
    if kind in _COLLECTIONS.values():
        return {f"@{kind.__name__}": [_pack(item) for item in value]}
    if kind is Buffer:
        return {"@buffer": value.data}
    if codec := _codecs.of(kind):
        form = [_codecs.forms[codec.name]] if kind in _codecs.registered else []
        return {"@object": [codec.name, _pack(codec.encode(value)), *form]}
    if dataclasses.is_dataclass(kind) or is_model(kind):
        return {"@record": [kind.__qualname__, _pack(content(value)), _pack(_state(value))]}
    return _pack(content(value))


def _state(value: Any) -> dict[str, Any]:
    """Hidden state, with the values of cached properties, since they may have been assigned."""
    state = hidden(value)
    if dataclasses.is_dataclass(value) or is_model(type(value)):
        fields = field_names(type(value))
        for name, item in sorted(getattr(value, "__dict__", {}).items()):
            if name not in fields and is_cached_property(type(value), name) and _is_storable(item):
                state[name] = item
    return state


def _is_storable(value: Any) -> bool:
    """Whether it comes back without an annotation."""
    try:
        return not difference(value, _unpack(_pack(value)))
    except (TypeError, RecursionError):
        return False


def _unpack(data: Any) -> Any:
    if type(data) is list:
        return [_unpack(item) for item in data]
    if type(data) is not dict:
        return data
    tag = next(iter(data), "")
    inner: Any = data.get(tag)
    if tag in _COLLECTIONS:
        return _COLLECTIONS[tag](map(_unpack, inner))
    if tag == "@dict":
        return {_unpack(key): _unpack(item) for key, item in inner}
    if tag == "@buffer":
        raw = inner["$bytes"] if type(inner) is dict else inner
        return Buffer(base64.b64decode(raw) if isinstance(raw, str) else raw)
    if tag == "@object":
        return _codecs.named(inner[0], *inner[2:]).decode(_unpack(inner[1]))
    if tag == "@record":
        return Record(*_unpack(inner))
    if tag.startswith(("@", "$")):
        return untag(data)
    return {key: _unpack(item) for key, item in data.items()}


def difference(value: Any, copy: Any) -> str | None:
    """How a decoded copy differs from a value, if it does."""
    kind = type(value)
    if kind is not type(copy):
        other = dict if type(copy) is Record else type(copy)
        return f"{kind.__qualname__} would come back as {other.__qualname__}"
    is_same = True
    pairs: Any = ()
    if kind is float:
        is_same = repr(value) == repr(copy)
    elif kind in _SIMPLE or isinstance(value, enum.Enum):
        is_same = value == copy
    elif kind is Buffer:
        is_same = value.data == copy.data
    elif kind is list or kind is tuple:
        is_same, pairs = len(value) == len(copy), zip(value, copy, strict=False)
    elif kind is dict:
        pairs = [(list(value), list(copy)), (list(value.values()), list(copy.values()))]
    elif kind in SETS:
        equals = {item: item for item in copy}
        is_same, pairs = value == copy, ((item, equals[item]) for item in value)
    elif (codec := _codecs.of(kind)) and (kind not in _CLOCK_TIMES):
        pairs = [(codec.encode(value), codec.encode(copy))]
    elif difference(_state(value), _state(copy)):
        names = ", ".join(sorted(it.lstrip("@") for it in {*_state(value), *_state(copy)}))
        return f"the state of {kind.__qualname__} ({names}) would come back changed"
    else:
        pairs = [(content(value), content(copy))]
    if not is_same:
        return f"{kind.__qualname__} would come back changed"
    return next(filter(None, (difference(*pair) for pair in pairs)), None)


def mentions(data: Any, text: str, is_whole: bool = False) -> bool:
    """With `is_whole`, it does not count at the start of a longer word."""
    if isinstance(data, dict | list):
        items = [*data, *data.values()] if isinstance(data, dict) else data
        return any(mentions(item, text, is_whole) for item in items)
    if isinstance(data, bytes):
        return os.fsencode(text) in data
    if not isinstance(data, str) or text not in data:
        return False
    return not is_whole or bool(re.search(re.escape(text) + "(?![a-z])", data))
