"""Tells the kinds of values apart for a walk; see `_walk`. It knows no tool."""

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
from typing import Any

from . import _source
from ._values import is_model

# What these reach is known only when they run.
DYNAMIC = {"eval", "exec", "globals", "__import__"}
DYNAMIC_IN_MODULES = {
    "os.environ",
    "os.environb",
    "os.getenv",
    "sys.modules",
    "sys.argv",
    "sys.path",
    "site.addsitedir",
    "importlib.import_module",
    "importlib.util.spec_from_file_location",
    "pkgutil.resolve_name",
    "runpy.run_module",
    "runpy.run_path",
}
# The settings of these packages' wrappers do not change a result.
NEUTRAL_PACKAGES = {"tenacity", "backoff", "stamina", "cachetools", *sys.stdlib_module_names}
# In the expressions that pandas takes in these methods, `@name` is a variable.
_TAKE_EXPRESSIONS = {"query", "eval"}
_IN_EXPRESSION = re.compile(r"(?<!\w)@(\w+(?:\.\w+)*)")
_MUTABLE_CODECS = ("bytearray", "Counter", "OrderedDict", "deque", "defaultdict", "user.")
_IMMUTABLE_OF_ARRAYS = (
    "numpy.scalar",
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
    if "[" in text:
        # Also the constants in `Annotated[int, Field(le=LIMIT)]`.
        return [it for it in chains if it[0] in names]
    return [it for it in chains if _is_type(names, it)]


def _is_type(names: dict[str, Any], chain: tuple[str, ...]) -> bool:
    value = names.get(chain[0])
    if issubclass(type(value), types.ModuleType):
        return len(chain) > 1 and _is_type(vars(value), chain[1:])
    return issubclass(type(value), type) or is_hint(type(value))


def is_hint(kind: type) -> bool:
    aliases = (types.GenericAlias, types.UnionType, dataclasses.InitVar, type(dataclasses.KW_ONLY))
    return kind.__module__ in ("typing", "typing_extensions") or issubclass(kind, aliases)


def is_mock(value: Any) -> bool:
    if type(value) is types.FunctionType:
        # `autospec` makes a function around the mock.
        value = vars(value).get("mock")
    return any(it.__name__ == "NonCallableMock" for it in type(value).__mro__)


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


def in_expressions(uses: _source.Uses, names: dict[str, Any]) -> set[tuple[str, ...]]:
    """The variables in texts such as that of `frame.query("x > @LIMIT")`."""
    if not uses.names & _TAKE_EXPRESSIONS:
        return set()
    texts = [it for it in (*uses.names, *map(names.get, uses.names)) if type(it) is str]
    return {tuple(it.split(".")) for text in texts for it in _IN_EXPRESSION.findall(text)}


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


def public_name(value: Any) -> str:
    """Without the private modules, between which libraries move their code."""
    module = module_name(value).lstrip("_").partition("._")[0]
    return f"{module}.{getattr(value, '__qualname__', '')}"


def runs_programs(value: object) -> bool:
    """Whether it is one of this client's functions for wasm programs and shaders."""
    modules = (f"{__package__}._programs", f"{__package__}._gpu")
    return type(value) is types.FunctionType and value.__module__ in modules
