"""Describes the classes and annotations of a project for a walk; see `_walk`.

What Python, dataclasses and pydantic add to a class differs between their versions, and follows
from what the user wrote. So it is left out.
"""

import contextlib
import dataclasses
import datetime
import enum
import inspect
import sys
import types
import typing
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from ._values import is_model

if TYPE_CHECKING:
    from ._walk import Walk, Way

ALIASES = (types.GenericAlias, types.UnionType)
NATIVE = (types.MethodDescriptorType, types.WrapperDescriptorType, types.MethodWrapperType)
ZONE = datetime.tzinfo
_SLOTS = (types.MemberDescriptorType, types.GetSetDescriptorType)
_ADDED = ("_abc_impl", "_is_protocol", "_is_runtime_protocol", "model_config")
_OF_FIELD = ("default", "default_factory", "alias", "validation_alias", "serialization_alias")
_OF_FIELD_FOR_MODELS = ("title", "description", "examples", "metadata", "discriminator", "exclude")


def describe(walk: "Walk", kind: type, way: "Way") -> str:
    way = way.to(kind.__name__)
    # Definitions are lists and dictionaries too, but nobody changes them.
    whole = dataclasses.replace(way, by_content=True, is_quiet=True)
    bases = [it for it in kind.__bases__ if walk.has_code or walk.home.has_class(it)]
    # A library's metaclass follows from the bases, and Python has renamed that of enums.
    if walk.home.has_class(type(kind)):
        bases.append(type(kind))
    texts = [kind.__qualname__, walk.value(tuple(bases), way), walk.values(_hints(kind), whole)]
    if issubclass(kind, enum.Enum):
        texts.append(walk.value([(it.name, it.value) for it in kind.__members__.values()], whole))
    if walk.has_code:
        texts.append(walk.values(_definitions(kind), whole))
        own = vars(kind)
        names = [it for it in walk.bindings.names(own) if _is_written(walk, kind, it, own[it])]
        texts.append(walk.values({name: walk.bindings.item(own, name) for name in names}, way))
    return str(texts)


def _hints(kind: Any) -> dict[str, Any]:
    if is_model(kind):
        kind.model_rebuild(raise_errors=False)
        return {name: field.annotation for name, field in kind.model_fields.items()}
    module = sys.modules.get(kind.__module__)
    try:
        return resolve(inspect.get_annotations(kind), vars(module) if module else {}, True)
    except NameError:
        return {}


def resolve(
    annotations: Mapping[str, Any], names: dict[str, Any], with_extras: bool = False
) -> dict[str, Any]:
    """Evaluates annotations. Those that name something only for type checkers are left out."""
    hints: dict[str, Any] = {}
    for name, hint in annotations.items():
        holder = type("Holder", (), {"__annotations__": {name: hint}})
        with contextlib.suppress(Exception):
            hints |= typing.get_type_hints(holder, names, {}, with_extras)
    return hints


def _definitions(kind: Any) -> dict[str, Any]:
    """The order and settings of the fields. Models are shown the docstring of a class."""
    text = vars(kind).get("__doc__")
    is_written = isinstance(text, str) and not text.startswith((f"{kind.__name__}(", "An enumer"))
    found: dict[str, Any] = {"doc": inspect.cleandoc(text) if is_written else None}
    if is_model(kind):
        private = {
            name: (it.default, it.default_factory)
            for name, it in kind.__private_attributes__.items()
        }
        found |= {"fields": kind.model_fields, "config": kind.model_config, "private": private}
    elif dataclasses.is_dataclass(kind):
        fields = dataclasses.fields(kind)
        found["fields"] = [(it.name, it.default, it.default_factory, it.compare) for it in fields]
        found["is frozen"] = vars(kind).get("__dataclass_params__") and "__setattr__" in vars(kind)
    elif issubclass(kind, tuple):
        found["fields"] = (getattr(kind, "_fields", ()), getattr(kind, "_field_defaults", {}))
    return found


def _is_written(walk: "Walk", kind: type, name: str, value: Any) -> bool:
    """Whether the user has put an attribute into a class."""
    function = value.__func__ if type(value) in (staticmethod, classmethod) else value
    is_special = name.startswith("_") and name.endswith("_")
    if isinstance(function, types.FunctionType) and not name.startswith("_"):
        return True
    is_wrapper = inspect.getattr_static(function, "__wrapped__", None) is not None
    if isinstance(function, types.FunctionType) or is_wrapper and is_special:
        inner = inspect.unwrap(function)
        if not isinstance(inner, types.FunctionType) or name.startswith("__annotate"):
            return False
        return walk.home.has(inner.__globals__) and not (is_special and _is_generated(inner))
    if is_special or name in _ADDED or isinstance(value, _SLOTS):
        return False
    if issubclass(kind, tuple):
        return name not in ("_fields", "_field_defaults", *getattr(kind, "_fields", ()))
    return not (issubclass(kind, enum.Enum) and name in kind.__members__)


def _is_generated(function: types.FunctionType) -> bool:
    """Whether it was compiled from a text, as the methods of a dataclass are."""
    file = function.__code__.co_filename
    is_of_tuple = function.__globals__.get("__name__", "").startswith("namedtuple_")
    if is_of_tuple or "__create_fn__" in getattr(function.__code__, "co_qualname", ""):
        return True
    return file.startswith("<") and file != function.__globals__.get("__file__", file)


def annotation(walk: "Walk", hint: Any, way: "Way") -> str:
    whole = dataclasses.replace(way, by_content=True, is_quiet=True)
    origin, arguments = typing.get_origin(hint), typing.get_args(hint)
    if origin is typing.Union or origin is types.UnionType:
        return f"one of {walk.value(arguments, whole)}"
    if origin is typing.Annotated:
        return walk.value(arguments, whole)
    if origin is not None and origin is not hint:
        return walk.value((origin, arguments), whole)
    for name in ("__value__", "__supertype__", "__forward_arg__"):
        if hasattr(hint, name):
            return walk.value(getattr(hint, name), whole)
    return f"typing.{getattr(hint, '__name__', '')}"


def is_field(value: Any) -> bool:
    return type(value).__name__ == "FieldInfo"


def settings_of_field(field: Any) -> dict[str, Any]:
    names = (*_OF_FIELD, *_OF_FIELD_FOR_MODELS, "json_schema_extra")
    return {name: it for name in names if (it := getattr(field, name, None)) is not None}
