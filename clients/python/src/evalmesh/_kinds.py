"""Tells the kinds of values apart for a walk; see `_walk`. Nothing here has state."""

import dataclasses
import re
import sys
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


def module_name(value: Any) -> str:
    return str(getattr(value, "__module__", None) or "")


def public_name(value: Any) -> str:
    """Without the private modules, between which libraries move their code."""
    module = module_name(value).lstrip("_").partition("._")[0]
    return f"{module}.{getattr(value, '__qualname__', '')}"
