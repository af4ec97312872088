"""Describes the objects that are neither built-in constants nor code, for a walk; see `_walk`."""

import contextlib
import enum
import re
from typing import TYPE_CHECKING, Any

from . import _classes, _codecs, _decorators, _held, _kinds
from ._constants import is_secret_name
from ._values import (
    BUILT_IN,
    attributes,
    content,
    field_names,
    hidden,
    is_model,
    is_text,
    type_arguments,
)
from ._way import Way

if TYPE_CHECKING:
    from ._walk import Walk


def describe(walk: "Walk", value: Any, way: Way) -> str:
    kind = type(value)
    if _held.is_machinery(kind):
        if _held.is_variable(kind) and not way.by_content:
            walk.leave_out(way)
            walk.state.append(held := _held.present(value))
            walk.bindings.check(lambda: _held.present(value) is held)
        start = _held.initializer(value)
        own = walk.inner(kind, way) if walk.home.has_class(kind) else ""
        return own + (walk.inner(start, way) if start else "harmless")
    if kind is re.Pattern:
        return f"pattern{walk.inner((value.pattern, value.flags), way)}"
    if issubclass(kind, enum.Enum):
        return f"{walk.inner(kind, way)}({walk.inner(value.value, way.to(way.name, True))})"
    name, codec = walk.inner(kind, way), _codecs.of(kind)
    with contextlib.suppress(TypeError):
        if codec and (way.by_content or not _kinds.is_mutable(codec.name)):
            return f"{codec.name}{walk.inner(codec.encode(value), way.to(way.name, True))}"
        if is_text(kind):
            added = walk.values(hidden(value), way) if hidden(value) else ""
            return name + walk.inner(str(value), way) + added
        is_zone = issubclass(kind, _classes.ZONE) and not walk.home.has_class(kind)
        if way.by_content and is_zone and " at 0x" not in repr(value):
            return repr(value)
        is_open = bool(field_names(kind)) or issubclass(kind, BUILT_IN)
        if _kinds.is_frozen(kind) or (way.by_content and (is_open or walk.home.has_class(kind))):
            state = content(value) if is_open else None
            name += walk.values(given, way) if (given := type_arguments(value)) else ""
            if issubclass(kind, tuple) and any(map(is_secret_name, getattr(kind, "_fields", ()))):
                return name + walk.values(attributes(value) | value._asdict(), way)
            if field_names(kind):
                if is_model(kind):
                    # A secret that is not set must not differ from one that is.
                    state = dict.fromkeys(field_names(kind)) | (state or {})
                    name += str(
                        sorted(it for it in value.model_fields_set if not is_secret_name(it))
                    )
                return name + walk.values({**attributes(value), **(state or {})}, way)
            return name + walk.inner(state, way) + walk.values(attributes(value), way)
    if way.by_content and _classes.is_field(value):
        return walk.values(_classes.settings_of_field(value), way)
    if _classes.is_no_default(value) or way.by_content and _classes.is_marker(value):
        return f"{name}?"
    walk.follow_code_in(value)
    wrapped = _kinds.wrapped_by(value)
    if callable(wrapped):
        name += _decorators.arguments(walk, value, way)
    return name + (walk.inner(wrapped, way) if callable(wrapped) else "") + walk.leave_out(way)
