"""Types that are stored as simpler values: those of the standard library, of numpy and pandas, and
those that the user has registered.

A stored value names its codec, and never a class to load.
"""

import collections
import datetime
import decimal
import fractions
import hashlib
import importlib
import inspect
import pathlib
import sys
import uuid
import zoneinfo
from collections.abc import Callable
from typing import Any, NamedTuple, TypeVar

from . import _arrays, _project, _source

T = TypeVar("T")


class Codec(NamedTuple):
    name: str
    encode: Callable[[Any], Any]
    decode: Callable[[Any], Any]


_FACTORIES = {
    repr(it): it for it in (None, list, dict, set, int, float, str, bool, collections.Counter)
}


def _of_defaultdict(value: Any) -> Any:
    if repr(value.default_factory) not in _FACTORIES:
        raise TypeError("the factory of a defaultdict is not a built-in type")
    return repr(value.default_factory), dict(value)


def _of_time(value: Any) -> Any:
    zone = value.tzinfo
    if type(zone).__module__.startswith("pydantic_core"):
        zone = datetime.timezone(value.utcoffset())
    return value.replace(tzinfo=None).isoformat(), zone, value.fold


def _time(kind: Any) -> Callable[[Any], Any]:
    return lambda it: kind.fromisoformat(it[0]).replace(tzinfo=it[1], fold=it[2])


def _spread(kind: Any) -> Callable[[Any], Any]:
    return lambda arguments: kind(*arguments)


def _dateutil() -> Any:
    return importlib.import_module("dateutil.tz")


def _of_zone_file(zone: Any) -> str:
    name: str = zone._filename.rpartition("zoneinfo/")[2]
    if _zone_file(name) != zone:
        raise TypeError(f"the name of {zone!r} does not describe it")
    return name


def _zone_file(name: str) -> Any:
    if name.startswith(("/", ":")) or ".." in name:
        raise TypeError(f"{name} is not the name of a time zone")
    return _dateutil().gettz(name)


def _of_pytz(zone: Any) -> Any:
    """It has one object for each offset that a zone has had."""
    if not zone.zone:
        raise TypeError(f"{zone!r} has no name")
    return zone.zone, [key for key, it in getattr(zone, "_tzinfos", {}).items() if it is zone]


def _pytz(content: Any) -> Any:
    zone = importlib.import_module("pytz").timezone(content[0])
    return zone._tzinfos[content[1][0]] if content[1] else zone


_ZONES: dict[str, tuple[Callable[[Any], Any], Callable[[Any], Any]]] = {
    "dateutil.tzutc": (lambda _: None, lambda _: _dateutil().tzutc()),
    "pytz.zone": (_of_pytz, _pytz),
    "dateutil.tzfile": (_of_zone_file, _zone_file),
    "dateutil.tzoffset": (
        lambda it: (it.tzname(None), it.utcoffset(None)),
        lambda it: _dateutil().tzoffset(*it),
    ),
}
_STANDARD: list[tuple[type, Callable[[Any], Any], Callable[[Any], Any]]] = [
    (bytearray, bytes, bytearray),
    (complex, lambda it: (it.real, it.imag), _spread(complex)),
    (range, lambda it: (it.start, it.stop, it.step), _spread(range)),
    (collections.Counter, dict, collections.Counter),
    (collections.OrderedDict, lambda it: list(it.items()), collections.OrderedDict),
    (collections.deque, lambda it: (list(it), it.maxlen), _spread(collections.deque)),
    (
        collections.defaultdict,
        _of_defaultdict,
        lambda it: collections.defaultdict(_FACTORIES[it[0]], it[1]),
    ),
    (datetime.date, str, datetime.date.fromisoformat),
    (datetime.datetime, _of_time, _time(datetime.datetime)),
    (datetime.time, _of_time, _time(datetime.time)),
    (
        datetime.timedelta,
        lambda it: (it.days, it.seconds, it.microseconds),
        _spread(datetime.timedelta),
    ),
    (datetime.timezone, lambda it: it.__getinitargs__(), _spread(datetime.timezone)),
    (zoneinfo.ZoneInfo, lambda it: it.key, zoneinfo.ZoneInfo),
    (decimal.Decimal, str, decimal.Decimal),
    (fractions.Fraction, str, fractions.Fraction),
    (uuid.UUID, str, uuid.UUID),
    (type(pathlib.Path()), str, pathlib.Path),
    (pathlib.PurePosixPath, str, pathlib.PurePosixPath),
    (pathlib.PureWindowsPath, str, pathlib.PureWindowsPath),
]
_standard = {kind: Codec(kind.__name__, *functions) for kind, *functions in _STANDARD}
_of_libraries = {name: Codec(name, *it) for name, it in (_arrays.CODECS | _ZONES).items()}
_by_name = {it.name: it for it in _standard.values()} | _of_libraries
registered: dict[type, Codec] = {}
# For the name of each registered codec, a digest of its `encode`. Another may write another form.
forms: dict[str, str] = {}


def register_type(kind: type[T], encode: Callable[[T], Any], decode: Callable[[Any], T]) -> None:
    """Lets the instances of a class be arguments and results of tools.

    Args:
        kind: The class. Its subclasses need their own registration.
        encode: Returns all the state of an instance, as values that tools can take.
        decode: Makes an instance from that. The value may come from another machine.
    """
    if not isinstance(kind, type) or not callable(encode) or not callable(decode):
        raise TypeError("register_type takes a class and two functions")
    # The module of a script has several names. Two libraries may both have a `URL`.
    file = getattr(sys.modules.get(kind.__module__), "__file__", None)
    package = kind.__module__.partition(".")[0] if file and _project.is_installed(file) else ""
    name = ".".join(filter(None, ("user", package, kind.__qualname__)))
    codec = registered[kind] = Codec(name, encode, decode)
    _by_name[codec.name] = codec
    text = getattr(encode, "__qualname__", "")
    if inspect.isfunction(encode) and not _project.is_installed(encode.__code__.co_filename):
        text = _source.text(encode.__code__, encode.__globals__)
    forms[codec.name] = hashlib.sha256(ascii(text).encode()).hexdigest()[:16]


def of(kind: type) -> Codec | None:
    return registered.get(kind) or _standard.get(kind) or _of_libraries.get(_arrays.name_of(kind))


def named(name: str, form: str | None = None) -> Codec:
    if name not in _by_name:
        raise TypeError(f"the type {name.removeprefix('user.')} is not registered")
    if form and form != forms.get(name):
        raise TypeError(f"the type {name.removeprefix('user.')} was stored by another `encode`")
    return _by_name[name]
