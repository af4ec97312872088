"""Tells the kinds of values apart for a walk; see `_walk`. It knows no tool."""

import ast
import dataclasses
import functools
import hashlib
import importlib.machinery
import inspect
import os
import re
import sys
import time
import types
import typing
from collections.abc import Mapping
from typing import Any

from . import _source
from ._values import is_model

# What these reach is known only when they run.
DYNAMIC = {"eval", "exec", "globals", "__import__"}
DYNAMIC_IN_MODULES = {
    "os.environ",
    "os.environb",
    "os.getenv",
    "os.path.expandvars",
    "click.get_current_context",
    "inspect.getsource",
    "inspect.getmodule",
    "pydantic.ImportString",
    "sys.modules",
    "sys.argv",
    "sys.path",
    "site.addsitedir",
    "importlib.import_module",
    "importlib.util.spec_from_file_location",
    "pkgutil.resolve_name",
    "pydoc.locate",
    "runpy.run_module",
    "runpy.run_path",
    # The objects that these make may be of any class of the project.
    *(f"{it}.{name}" for it in ("pickle", "cloudpickle", "dill") for name in ("load", "loads")),
    "pickle.Unpickler",
    "joblib.load",
    "torch.load",
    "pandas.read_pickle",
    "shelve.open",
}
# The objects in which libraries keep what a program has configured.
SETTINGS = re.compile("(option|setting|config|params|flags|default|url|mode)s?$", re.IGNORECASE)
DYNAMIC_METHODS = {"__subclasses__", "f_globals", "parse_args", "parse_known_args"}
READ_TIME_ZONE = {"astimezone", "fromtimestamp", "localtime", "mktime"}
READ_ANNOTATIONS = {"get_type_hints", "get_annotations", "__annotations__", "annotation"}
# The settings of these packages' wrappers do not change a result.
NEUTRAL_PACKAGES = {
    "tenacity",
    "backoff",
    "stamina",
    "cachetools",
    "joblib",
    *sys.stdlib_module_names,
}
# In the expressions that pandas takes in these methods, `@name` is a variable.
_TAKE_EXPRESSIONS = {"query", "eval", "evaluate"}
# In those of `pandas.eval` and `numexpr.evaluate`, any name is one.
_EVAL = [("eval",), ("evaluate",)]
# DuckDB and Polars take the name of a table for that of a variable.
_TAKE_SQL = {"query", "sql", "execute"}
_TABLES = ("DataFrame", "LazyFrame", "Table", "DuckDBPyRelation")
_IN_EXPRESSION = re.compile(r"(?<!\w)@(\w+(?:\.\w+)*)")
_MUTABLE_CODECS = ("bytearray", "Counter", "OrderedDict", "deque", "defaultdict", "user.")
_IMMUTABLE_OF_ARRAYS = (
    "numpy.scalar",
    "numpy.dtype",
    "pandas.dtype",
    "pandas.Time",
    "pandas.NA",
    "pandas.NaT",
    "pandas.Period",
    "pandas.Interval",
)
# What Python and this package keep among the attributes of a function.
OF_FUNCTIONS = re.compile(
    r"__(wrapped|signature|module|name|qualname|doc|annotat.*|type_params|isabstractmethod"
    r"|final|override|deprecated|evalmesh_tool)__"
)
# What the wrappers of tools, and those that dispatch, retry or cache, keep there.
OF_WRAPPERS = re.compile(r"registry|retry|statistics|cache(_.*)?|options|sample|forget|answer")
# What these run is not part of the calling tool.
PROCESSES = {"Pool", "Process", "ProcessPoolExecutor", "Parallel"}
_LOADED_AT = time.time()


def in_hint(text: str, names: dict[str, Any]) -> list[tuple[str, ...]]:
    """The globals that a text names, if it is an annotation."""
    chains = [tuple(it.split(".")) for it in re.findall(r"[^\W\d][\w.]*", text)]
    if re.search(r"\w\[", text) and _is_expression(text):
        # Also the constants in `Annotated[int, Field(le=LIMIT)]`.
        return [it for it in chains if it[0] in names]
    return [it for it in chains if _is_type(names, it)]


def _is_expression(text: str) -> bool:
    # The parser warns of some escapes and numbers, which do not matter here.
    plain = re.sub(r"\\.|\.?\b\d[\w.]*", "_", text)
    try:
        return bool(ast.parse(f"({plain}\n,)", mode="eval"))
    except (SyntaxError, ValueError):
        return "Annotated[" in text


def order_in_set(value: Any) -> str:
    """As `repr`, but the same for all seeds of the hashes."""
    if type(value) is frozenset:
        return str(sorted(map(order_in_set, value)))
    if dataclasses.is_dataclass(type(value)) and "frozenset(" in repr(value):
        return order_in_set(tuple(getattr(value, it.name, 0) for it in dataclasses.fields(value)))
    has_sets = type(value) is tuple and "frozenset(" in repr(value)
    return str([*map(order_in_set, value)]) if has_sets else repr(value)


def _is_type(names: dict[str, Any], chain: tuple[str, ...]) -> bool:
    value = names.get(chain[0])
    if issubclass(type(value), types.ModuleType):
        return len(chain) > 1 and _is_type(vars(value), chain[1:])
    return issubclass(type(value), type) or is_hint(type(value))


def is_hint(kind: type) -> bool:
    aliases = (types.GenericAlias, types.UnionType, dataclasses.InitVar, type(dataclasses.KW_ONLY))
    return kind.__module__ in ("typing", "typing_extensions") or issubclass(kind, aliases)


def is_generated_model(kind: type) -> bool:
    """Whether a library may have made it from the project's code, as the schema of a function."""
    names = getattr(sys.modules.get(kind.__module__), "__dict__", {})
    has_fields = "__pydantic_fields__" in vars(kind) or "__fields__" in vars(kind)
    is_plain = has_fields and kind.__qualname__.isidentifier()
    return is_plain and names.get(kind.__name__) is not kind


def wrapped_by(value: Any) -> Any:
    try:
        return inspect.getattr_static(value, "__wrapped__", None)
    except TypeError:  # a proxy that passes for a class
        return getattr(value, "__wrapped__", None)


class Unbound(Exception):
    """A proxy has raised an error that would be taken for a "no" about its object."""


def check_bound(value: Any) -> None:
    """`isinstance` swallows an `AttributeError`, and a `TypeError` means that a value is opaque."""
    try:
        _ = value.__class__
    except (AttributeError, TypeError) as error:
        raise Unbound from error


def failure_of(error: Exception) -> str:
    """See `Code.failure`."""
    return type(error.__cause__ if isinstance(error, Unbound) else error).__name__


def is_mock(value: Any) -> bool:
    if type(value) is types.FunctionType:
        # `autospec` makes a function around the mock.
        value = vars(value).get("mock")
    return any(it.__name__ == "NonCallableMock" for it in type(value).__mro__)


def is_added_to_builtins(name: str, value: Any) -> bool:
    """Whether it is a program's own value, or the function that `gettext.install` has put there."""
    is_standard = name in ("Ellipsis", "NotImplemented") or name.startswith("__")
    return name == "_" or not is_standard and not callable(value)


def is_draw(value: Any) -> bool:
    """Whether it is a method of a generator of random numbers, as `random.sample` is."""
    owner = getattr(value, "__self__", None) if inspect.isroutine(value) else None
    return type(owner).__name__ in ("Random", "RandomState")


def is_extension(file: object) -> bool:
    return str(file).endswith(tuple(importlib.machinery.EXTENSION_SUFFIXES))


@functools.cache
def extension_digest(file: str) -> str | None:
    """Read once, as Python loads it once. `None` if the loaded code may be another one."""
    try:
        with open(file, "rb") as opened:
            is_new = os.fstat(opened.fileno()).st_ctime > _LOADED_AT
            return None if is_new else hashlib.sha256(opened.read()).hexdigest()
    except OSError:
        return None


def runs_queries(mentioned: set[str]) -> bool:
    return bool(mentioned & (_TAKE_EXPRESSIONS | _TAKE_SQL))


def in_expressions(
    uses: _source.Uses, names: dict[str, Any], others: set[str]
) -> set[tuple[str, ...]]:
    """The variables in texts such as that of `frame.query("x > @LIMIT")`.

    `others` are the texts that the function may be given.
    """
    if not runs_queries(uses.names):
        return set()
    texts = [*uses.texts, *(text for it in uses.globals for text in _texts_at(it, names))]
    texts += [it for it in others if "@" in it or "select" in it.lower()]
    words = {it for text in texts if "from" in text.lower() for it in re.findall(r"\w+", text)}
    found = {it for it in words if type(names.get(it)).__name__ in _TABLES}
    # Any database has an `execute`.
    if "sql" not in uses.names and "duckdb" not in {*uses.names, *names}:
        found.clear()
    if uses.names & _TAKE_EXPRESSIONS:
        found |= {it for text in texts for it in _IN_EXPRESSION.findall(text)}
    packages = {
        getattr(names.get(it[0]), "__name__", "") for it in uses.globals if it[1:2] in _EVAL
    }
    if packages & {"pandas", "numexpr"}:
        found |= {it for text in texts for it in re.findall(r"\w+", text) if it in names}
    return {tuple(it.split(".")) for it in found}


def tables_in(names: dict[str, Any]) -> list[str]:
    return [name for name, it in list(names.items()) if type(it).__name__ in _TABLES]


def is_code(value: Any) -> bool:
    """Whether it is a function, class, module or annotation, or a tuple of these."""
    if (kind := type(value)) is tuple:
        return bool(value) and all(map(is_code, value))
    if inspect.isroutine(value) or inspect.isclass(value) or inspect.ismodule(value):
        return True
    return is_hint(kind) or kind.__name__ == "ufunc"


def _texts_at(chain: tuple[str, ...], names: Mapping[str, Any]) -> list[str]:
    value: Any = names.get(chain[0])
    if chain[1:] and issubclass(type(value), types.ModuleType | type):
        return _texts_at(chain[1:], vars(value))
    if type(value) is dict:
        value = list(value.values())
    return [it for it in (value if type(value) in (list, tuple) else [value]) if type(it) is str]


def is_submodule(package: types.ModuleType, name: str) -> bool:
    value = vars(package)[name]
    is_module = issubclass(type(value), types.ModuleType)
    return is_module and value.__name__ == f"{package.__name__}.{name}"


def is_dynamic(value: Any) -> bool:
    """Whether it was imported from a module by name, or is a class that reads the environment."""
    if issubclass(type(value), type):
        return any(it.__name__ == "BaseSettings" for it in value.__mro__)
    places = (name.rpartition(".") for name in DYNAMIC_IN_MODULES)
    return any(value is getattr(sys.modules.get(it), name, DYNAMIC) for it, _, name in places)


def is_mutable(codec: str) -> bool:
    if codec.startswith(("numpy.", "pandas.")):
        return not codec.startswith(_IMMUTABLE_OF_ARRAYS)
    return codec.startswith(_MUTABLE_CODECS)


def is_frozen(kind: Any) -> bool:
    if dataclasses.is_dataclass(kind):
        return bool(typing.cast(Any, kind).__dataclass_params__.frozen)
    if is_model(kind):
        return bool(kind.model_config.get("frozen"))
    return issubclass(kind, (str, int, float, bytes, tuple, frozenset))


def first_name(sentinel: object, names: dict[str, Any]) -> str:
    """What a global `object()` is called in a module that these globals have, or else in them."""
    modules = [vars(it) for it in list(names.values()) if type(it) is types.ModuleType]
    variables = (pair for scope in (*modules, names) for pair in list(scope.items()))
    return next((name for name, value in variables if value is sentinel), "")


def module_name(value: Any) -> str:
    return str(getattr(value, "__module__", None) or "")


def package_of(value: Any) -> str:
    """That of a module, class or function. It is empty for other values."""
    if issubclass(type(value), types.ModuleType):
        return str(object.__getattribute__(value, "__dict__").get("__name__")).partition(".")[0]
    is_code = issubclass(type(value), type | types.FunctionType | types.BuiltinFunctionType)
    return module_name(value).partition(".")[0] if is_code else ""


def public_name(value: Any) -> str:
    """Without the private modules, between which libraries move their code."""
    module = module_name(value).lstrip("_").partition("._")[0]
    return f"{module}.{getattr(value, '__qualname__', '')}"


def runs_programs(value: object) -> bool:
    """Whether it is one of this client's functions for wasm programs and shaders."""
    modules = (f"{__package__}._programs", f"{__package__}._gpu")
    return type(value) is types.FunctionType and value.__module__ in modules
