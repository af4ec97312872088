"""Describes the classes and annotations of a project for a walk; see `_walk`.

What Python, dataclasses and pydantic add to a class differs between their versions, and follows
from what the user wrote. So it is left out by name, and all else counts. The source of the class
statement counts too, for the settings that a library keeps where no walk finds them.
"""

import abc
import contextlib
import dataclasses
import datetime
import enum
import inspect
import re
import sys
import types
import typing
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from . import _source
from ._values import SCALARS, attributes, field_names, is_model

if TYPE_CHECKING:
    from ._walk import Walk
    from ._way import Way

NATIVE = (types.MethodDescriptorType, types.WrapperDescriptorType, types.MethodWrapperType)
ZONE = datetime.tzinfo
_SLOTS = (types.MemberDescriptorType, types.GetSetDescriptorType)
_ADDED = ("_abc_impl", "_is_protocol", "_is_runtime_protocol")
_ADDED_TO_MODELS = ("model_config", "model_fields", "model_computed_fields")
_ADDED_SPECIAL = re.compile(
    r"__(module|qualname|doc|dict|weakref|slots|slotnames|hash|annotat.*|firstlineno"
    r"|static_attributes|classcell|classdictcell|abstractmethods|orig_bases|parameters|type_params"
    r"|match_args|protocol_attrs|non_callable_proto_members|callable_proto_members_only"
    r"|(readonly|mutable)_keys|closed|extra_items|signature|class_vars|private_attributes"
    r"|(dataclass|pydantic|attrs)_.*|is_pydantic_dataclass)__"
)
_OF_DATACLASS = ("init", "repr", "eq", "order", "unsafe_hash", "frozen")
_OF_FIELD = ("name", "default", "default_factory", "init", "repr", "hash", "compare", "kw_only")
# These follow from the annotation, or from the other settings.
_DERIVED = ("annotation", "alias_priority", "wrapped_property", "return_type")


def describe(walk: "Walk", kind: type, way: "Way") -> str:
    # Definitions are lists and dictionaries too, of which only the defaults may change.
    whole = dataclasses.replace(way, by_content=True, is_quiet=not walk.has_code)
    hints = _hints(kind)
    bases = [it for it in kind.__bases__ if walk.has_code or walk.home.has_class(it)]
    # A library's metaclass follows from the bases, and Python has renamed that of enums.
    if walk.home.has_class(type(kind)):
        bases.append(type(kind))
    texts = [kind.__qualname__, walk.value(tuple(bases), way), walk.values(hints, whole)]
    if issubclass(kind, enum.Enum):
        members = [(it.name, it.value) for it in kind.__members__.values()]
        for member in kind.__members__.values():
            walk.bindings.content(member.value)
            for name in (it for it in vars(member) if not _is_special(it)):
                walk.bindings.item(vars(member), name)
        texts.append(walk.value(members, dataclasses.replace(whole, is_quiet=way.is_quiet)))
    if issubclass(kind, tuple) and not walk.has_code:
        # Its values are stored by position.
        texts.append(" ".join(getattr(kind, "_fields", ())))
    if walk.has_code:
        outline = _source.outline(kind)
        source, settings = outline.text, outline.settings
        if not field_names(kind) and not issubclass(kind, enum.Enum):
            texts += _moved_fields(walk, kind, outline, way)
        if settings:
            walk.follow_globals(vars(sys.modules[kind.__module__]), settings)
        # A class that a function has made has no source to show the order of its fields.
        texts.append(walk.texts.describe(source or " ".join(hints)))
        texts.append(walk.values(_definitions(kind), way.to(way.name, by_content=True)))
        for default in _defaults(kind):
            walk.bindings.content(default)
        own = vars(kind)
        # `model_rebuild` replaces the second.
        for name in own.keys() & {"__doc__", "__pydantic_validator__"}:
            walk.bindings.item(own, name)
        if "_abc_impl" in own and hasattr(abc, "_get_dump"):
            # Which classes were registered depends on what else was imported.
            walk.texts.local |= dict.fromkeys(sorted(repr(it()) for it in abc._get_dump(kind)[0]))
        if given := _given_types(kind):
            walk.add_scope(kind.__module__)
            walk.follow_hints(given)
            texts.append(walk.value(given, whole))
        for name in walk.bindings.names(own):
            if _is_written(walk, kind, name, own[name]):
                # A library has derived it from the class statement, as SQLAlchemy does `__table__`.
                is_derived = _is_special(name) and bool(source) and name not in source
                place = dataclasses.replace(way, is_quiet=is_derived)
                texts.append(walk.class_attribute(kind, name, place))
    return str([it for it in texts if it])


def _moved_fields(walk: "Walk", kind: type, outline: _source.Outline, way: "Way") -> list[str]:
    """What a library such as attrs or msgspec has taken out of the class."""
    shown = {name for name, it in vars(kind).items() if not isinstance(it, _SLOTS)}
    texts = [walk.values({k: v}, way) for k, v in outline.constants.items() if k not in shown]
    for name, chains in outline.fields.items():
        if name not in shown:
            texts += [walk.variable(vars(sys.modules[kind.__module__]), it, way) for it in chains]
    has_fields = any(hasattr(kind, it) for it in ("__attrs_attrs__", "__struct_fields__"))
    if has_fields and (not outline.text or "<locals>" in kind.__qualname__):
        walk.leave_out(way.to(f"the fields of {way.name}"))
    return texts


def _given_types(kind: type) -> tuple[Any, ...]:
    """The type parameters and arguments of a class and of its bases, which its code can look up."""
    own = vars(kind)
    # Versions of Python write the parameters of these in different ways.
    bases = own.get("__orig_bases__", ())
    bases = [it for it in bases if getattr(it, "__name__", "") not in ("Generic", "Protocol")]
    given = [it for base in bases for it in typing.get_args(base)]
    given += [it for it in own.get("__parameters__", ()) if isinstance(it, typing.TypeVar)]
    return (*given, *own.get("__pydantic_generic_metadata__", {}).get("args", ()))


def heading(walk: "Walk", function: types.FunctionType, way: "Way") -> str:
    """The name, docstring and annotations of a function, from which schemas are made."""
    written: dict[str, Any] = {}
    with contextlib.suppress(NameError):
        written = function.__annotations__
    hints = written | resolve(written, function.__globals__, True)
    words = docstring(walk.bindings.attribute(function, "__doc__"))
    way = dataclasses.replace(way, by_content=True, is_signature=True)
    positional = function.__code__.co_posonlyargcount
    if isinstance(signature := vars(function).get("__signature__"), inspect.Signature):
        hints["its parameters"] = [(it.name, it.default) for it in signature.parameters.values()]
    return walk.value((function.__name__, words, positional, list(hints.items())), way)


def docstring(text: object) -> str:
    """Without its indentation, which Python 3.13 removes."""
    return inspect.cleandoc(str(text)).strip()


def _hints(kind: Any) -> dict[str, Any]:
    if is_model(kind) and "__pydantic_generic_metadata__" in vars(kind):
        kind.model_rebuild(raise_errors=False)
        return {name: field.annotation for name, field in kind.model_fields.items()}
    module = sys.modules.get(kind.__module__)
    try:
        written = inspect.get_annotations(kind)
    except NameError:
        return {}
    # A field counts also if its type cannot be found.
    return dict.fromkeys(written) | resolve(written, vars(module) if module else {}, True)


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
    is_written = isinstance(text, str) and not _is_generated_doc(kind, text)
    found: dict[str, Any] = {"doc": inspect.cleandoc(text) if is_written else None}
    if is_model(kind):
        private = {
            name: (it.default, it.default_factory)
            for name, it in kind.__private_attributes__.items()
        }
        found |= {"fields": kind.model_fields, "config": kind.model_config, "private": private}
    elif dataclasses.is_dataclass(kind):
        fields, options = dataclasses.fields(kind), typing.cast(Any, kind).__dataclass_params__
        found["fields"] = {
            field.name: [dict(field.metadata), *(getattr(field, it) for it in _OF_FIELD)]
            for field in fields
        }
        found["options"] = [getattr(options, it) for it in _OF_DATACLASS]
        found["config"] = getattr(kind, "__pydantic_config__", None)
    elif of_attrs := vars(kind).get("__attrs_attrs__"):
        plain = (it for it in of_attrs if type(it.default) in (*SCALARS, bool, type(None)))
        found["fields"] = {it.name: it.default for it in plain}
    elif issubclass(kind, tuple):
        found["fields"] = (getattr(kind, "_fields", ()), getattr(kind, "_field_defaults", {}))
        found["defaults"] = getattr(kind.__new__, "__defaults__", None) or ()
    if issubclass(kind, enum.Enum):
        found["members"] = {
            name: {k: v for k, v in attributes(member).items() if not _is_special(k)}
            for name, member in kind.__members__.items()
        }
    if decorators := vars(kind).get("__pydantic_decorators__"):
        found["decorators"] = {
            name: (group, _settings(it.info))
            for group, methods in _settings(decorators).items()
            for name, it in methods.items()
        }
    return found


def _is_generated_doc(kind: type, text: str) -> bool:
    if dataclasses.is_dataclass(kind) or issubclass(kind, tuple):
        return text.startswith(f"{kind.__name__}(") and text.endswith(")")
    return text == "An enumeration."


def _defaults(kind: Any) -> list[Any]:
    """Those of its fields. A global may be the same list, which the program then changes."""
    if is_model(kind):
        fields = [*kind.model_fields.values(), *kind.__private_attributes__.values()]
        return [it.default for it in fields]
    return list(vars(kind).get("_field_defaults", {}).values())


def _is_special(name: str) -> bool:
    return name.startswith("_") and name.endswith("_")


def _is_written(walk: "Walk", kind: type, name: str, value: Any) -> bool:
    """Whether the user may have put an attribute into a class."""
    function = value.__func__ if type(value) in (staticmethod, classmethod) else value
    is_special, is_function = _is_special(name), isinstance(function, types.FunctionType)
    if is_function and not name.startswith("_"):
        return True
    is_wrapper = inspect.getattr_static(function, "__wrapped__", None) is not None
    if is_function or is_wrapper and is_special:
        inner = inspect.unwrap(function)
        if name.startswith(("__annotate", "_new_member_")):
            return False
        if not is_special and not issubclass(kind, tuple):
            return True
        layers = (it for it in (function, inner) if isinstance(it, types.FunctionType))
        own = (it for it in layers if walk.home.has(it.__globals__))
        return any(not (is_special and _is_generated(it)) for it in own)
    if name in _ADDED or _ADDED_SPECIAL.fullmatch(name) or isinstance(value, _SLOTS):
        return False
    if is_special and (isinstance(function, NATIVE) or inspect.isbuiltin(function)):
        return False
    if is_model(kind):
        return name not in _ADDED_TO_MODELS
    if issubclass(kind, enum.Enum):
        is_reserved = is_special and not name.startswith("__")
        return not is_reserved and name not in kind.__members__
    if issubclass(kind, tuple):
        return name not in ("_fields", "_field_defaults", *getattr(kind, "_fields", ()))
    return True


def _is_generated(function: types.FunctionType) -> bool:
    """Whether it was compiled from a text, as the methods of a dataclass are."""
    file = function.__code__.co_filename
    is_of_tuple = function.__globals__.get("__name__", "").startswith("namedtuple_")
    if is_of_tuple or "__create_fn__" in getattr(function.__code__, "co_qualname", ""):
        return True
    return file.startswith("<") and file != function.__globals__.get("__file__", file)


def annotation(walk: "Walk", hint: Any, way: "Way") -> str:
    whole = dataclasses.replace(way, by_content=True, is_quiet=way.is_quiet or way.is_signature)
    if isinstance(hint, dataclasses.InitVar):
        return f"InitVar {walk.value(hint.type, whole)}" if walk.has_code else "InitVar"
    origin, arguments = typing.get_origin(hint), typing.get_args(hint)
    if origin is not typing.Literal:
        # The others of `Annotated` are not types.
        inner = arguments[:1] if origin is typing.Annotated else arguments
        walk.follow_hints([getattr(hint, "__forward_arg__", None), *inner])
    if origin is typing.Union or origin is types.UnionType:
        return f"one of {walk.value(arguments, whole)}"
    if origin is typing.Annotated:
        return walk.value(arguments, whole)
    if way.is_signature and getattr(origin, "__module__", "").startswith("numpy"):
        # The arguments of `NDArray` differ between the versions of numpy.
        return "numpy.ndarray"
    if origin is not None and origin is not hint:
        return walk.value((origin, arguments), whole)
    walk.add_scope(getattr(hint, "__module__", ""))
    for name in ("__value__", "__supertype__", "__forward_arg__"):
        if hasattr(hint, name) and id(hint) not in walk.open_aliases:
            walk.open_aliases.add(id(hint))
            text = walk.value(getattr(hint, name), whole)
            walk.open_aliases.remove(id(hint))
            if walk.has_code and name != "__forward_arg__":
                walk.follow_hints([getattr(hint, name)])
                # A schema has the name of an alias.
                text += "" if way.is_signature else getattr(hint, "__name__", "")
            return text
    if walk.has_code and isinstance(hint, typing.TypeVar):
        has_default = getattr(hint, "has_default", bool)()
        default = [getattr(hint, "__default__", None)] if has_default else []
        walk.follow_hints(default)
        return walk.value((hint.__name__, hint.__bound__, hint.__constraints__, *default), whole)
    return f"typing.{getattr(hint, '__name__', '')}"


def is_field(value: Any) -> bool:
    """Also pydantic's objects without fields, which hold constraints such as `pattern`."""
    kind = type(value)
    is_constraint = kind.__name__.endswith(("GeneralMetadata", "Json"))
    return kind.__name__ == "FieldInfo" or is_constraint and kind.__module__.startswith("pydantic.")


def is_no_default(value: Any) -> bool:
    return value is dataclasses.MISSING or type(value).__name__ == "PydanticUndefinedType"


def is_marker(value: Any) -> bool:
    """Whether it is a dataclass without state, such as pydantic's `SkipValidation`."""
    return (
        dataclasses.is_dataclass(value) and not dataclasses.fields(value) and not attributes(value)
    )


def settings_of_field(field: Any) -> dict[str, Any]:
    found = _settings(field)
    if hasattr(type(found.get("default")), "get_secret_value"):
        found["default"] = type(found["default"])
    return found


def _settings(record: Any) -> dict[str, Any]:
    """What is set in an object of pydantic. So a setting that a later version adds is left out."""
    fields = dataclasses.fields(record) if dataclasses.is_dataclass(record) else ()
    found = attributes(record) | {it.name: getattr(record, it.name) for it in fields}
    return {
        name: value
        for name, value in found.items()
        if not name.startswith("_") and name not in _DERIVED
        if value is not (True if name == "repr" else None)
        if name == "default" or not is_no_default(value)
    }
