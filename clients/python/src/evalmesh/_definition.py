"""A function with its options: how its calls become requests, and its results values."""

import contextlib
import copy
import dataclasses
import inspect
import os
import sys
import typing
import weakref
from collections import abc
from collections.abc import Callable, Iterable
from typing import Any, Generic, Literal, TypedDict, TypeVar

from . import _identity, _variants
from ._call import Call
from ._errors import Error, warn_once
from ._values import decode, difference, encode

T = TypeVar("T")

Policy = Literal["normal", "read-only", "write-only", "disabled", "replay", "once"]
NO_KEY: Any = ...
_CLASSES = ("pure", "observed", "volatile", "effectful")
_STREAMS = (abc.Iterator, abc.Iterable, abc.AsyncIterator, abc.AsyncIterable)


class Options(TypedDict, total=False):
    """What `tool` and `Tool.options` can both set."""

    policy: Policy
    """How calls use the cache. The default is `EVALMESH_TAPE_POLICY`, or else "normal"."""
    sample: int
    """Each number has its own cached answer."""
    max_age: float
    """Ignores answers that are older than so many seconds."""
    scope: str
    """Tools share answers only within one scope."""
    accept: str
    """Whose answers to use: "own", "members", or node ids separated by commas."""
    strict: bool
    """Reads files at each lookup, even if their size and times are unchanged."""
    dir: str | os.PathLike[str]
    """The directory of the tool's files. The default is the calling tool's, or the current one."""
    tape: str | os.PathLike[str]
    """A file to use in place of the node's cache. The default is `EVALMESH_TAPE`."""


@dataclasses.dataclass(frozen=True)
class Answer(Generic[T]):
    """A result, and where it came from."""

    value: T
    origin: str
    """For example "computed", "memory", "disk" or "peer"."""
    id: str | None
    """For `evalmesh explain`. `None` if the result is not recorded."""


class Definition:
    """Holds no connection or lock, so that cloudpickle can send it to a worker."""

    def __init__(
        self,
        function: Callable[..., Any],
        name: str | None,
        version: int | None,
        identity: str | None,
        key: Any,
        ignore: Iterable[str],
        classes: dict[str, bool],
    ) -> None:
        inner = inspect.unwrap(getattr(function, "__func__", function))
        if not inspect.isfunction(inner):
            raise TypeError(f"{function!r} is not a Python function; wrap it in one")
        chosen = [it for it in _CLASSES if classes[it]]
        if len(chosen) > 1:
            raise TypeError(f"a tool cannot be both {' and '.join(chosen)}")
        self.function, self.inner, self.name = function, inner, name or inner.__name__
        self.is_shared = identity is not None
        identity = _identity.path(inner) if identity is None else identity
        self.is_async = inspect.iscoroutinefunction(function)
        self.is_async_stream = inspect.isasyncgenfunction(function)
        self.is_stream = self.is_async_stream or inspect.isgeneratorfunction(function)
        self.fields = {
            "name": self.name,
            "version": version or 0,
            "identity": identity + (f" {_identity.source_hash(inner)}" if version is None else ""),
            "keys": [] if key is NO_KEY or key is None else [encode(key, not self.is_shared)],
            "class": chosen[0] if chosen else "tracked",
            "stream": self.is_stream,
        }
        self.options: dict[str, Any] = {}
        self.variables: set[str] = set()
        self.variant: _variants.Variant | None = None
        # A random name of the function with the values that it has captured.
        self.copy = os.urandom(16).hex()
        self._is_new = True
        # Its options, if a running tool has derived it. Only tools of the same run see them.
        self._derived: _variants.Variant | None = None
        self._hints: dict[str, Any] | None = None
        self._read_signature(set(ignore))
        self.identity = _identity.Identity(str(self.fields["identity"]), self.signature, self.keyed)
        captured = ["self"] * inspect.ismethod(function) + _identity.captured(inner)
        if captured and key is NO_KEY and not {"volatile", "effectful"} & set(chosen):
            warn_once(
                f"the tool `{self.name}` captures {', '.join(captured)} and has no key, so it "
                "shares its answers with copies that captured other values; add `key=value`, or "
                "`key=None` if they do not affect its answers"
            )

    def _read_signature(self, ignored: set[str]) -> None:
        signature = _signature(self.function)
        parameters = list(signature.parameters.values())
        first = int(bool(parameters) and parameters[0].name in ("self", "cls"))
        self.call_index = first if any(map(_is_call, parameters[first : first + 1])) else None
        if self.call_index is not None:
            del parameters[self.call_index]
        self.signature = signature.replace(parameters=parameters)
        annotations = {it.name: it.annotation for it in parameters}
        annotations["return"] = signature.return_annotation
        self.annotations = {k: v for k, v in annotations.items() if v is not signature.empty}
        if unknown := ignored - self.signature.parameters.keys():
            raise TypeError(f"`{self.name}` has no parameter {', '.join(sorted(unknown))}")
        self.keyed = [it.name for it in parameters if it.name not in ignored]
        is_plain = not ignored and all(it.kind <= it.POSITIONAL_OR_KEYWORD for it in parameters)
        self._plain_count = len(parameters) if is_plain else None

    def with_options(self, options: Options) -> "Definition":
        if unknown := options.keys() - Options.__annotations__.keys():
            raise TypeError(f"unknown option {', '.join(sorted(unknown))}")
        if options.get("policy", "normal") not in typing.get_args(Policy):
            raise ValueError(f"the policy must be one of {', '.join(typing.get_args(Policy))}")
        other = copy.copy(self)
        other.options = {**self.options, **options}
        for name in options.keys() & {"dir", "tape"}:
            other.options[name] = os.path.abspath(other.options[name])
        other._is_new, run = False, _variants.running()
        code = self.inner.__code__
        site = (code.co_filename, code.co_firstlineno)
        variant = _variants.Variant({**self.fields, **other.options}, self.identity, site)
        if self.variant and options.keys() == {"sample"}:
            variant.sample_of = weakref.ref(self.variant)
        if self._is_new or not run or (self.variant and self.variant.defined_in() is run):
            other.variant = variant
        else:
            other._derived = variant
        if run and "dir" in options and not os.path.isabs(options["dir"]):
            # No lookup would notice if the running tool got another current directory.
            other.variant = None
        return other

    def warn_about(self, inner: "Definition", warning: str) -> None:
        """Warns of a nested call that keeps this tool's answers from being reused."""
        if not {self.fields["class"], inner.fields["class"]} & {"volatile", "effectful"}:
            warn_once(f"the tool `{self.name}` asks `{inner.name}`, {warning}")

    def request(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> dict[str, Any]:
        """The body of a call, without its directory, variables and parent."""
        request = {**self.fields, "arguments": self._arguments(args, kwargs)}
        return with_environment(request | self.options)

    def _arguments(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        if kwargs or len(args) != self._plain_count:
            bound = self.signature.bind(*args, **kwargs)
            bound.apply_defaults()
            args = tuple(bound.arguments[name] for name in self.keyed)
        encoded = [self._argument(*pair) for pair in zip(self.keyed, args, strict=True)]
        return encoded if len(encoded) > 1 else encoded[0] if encoded else None

    def _argument(self, name: str, value: Any) -> Any:
        try:
            named = encode(value, named=True)
        except (TypeError, RecursionError) as error:
            raise TypeError(
                f"the argument `{name}` of `{self.name}` cannot be part of a key: {error}; "
                f'add `ignore=["{name}"]` if it does not affect the result'
            ) from None
        # Other languages do not know the names of classes. They can be left out if the annotation
        # implies them.
        if self.is_shared and named != (plain := encode(value)):
            with contextlib.suppress(TypeError):
                if not difference(value, decode(plain, self._hint(name))):
                    return plain
        return named

    def _hint(self, name: str) -> Any:
        """An annotation. They are resolved late, since they may name later classes."""
        if self._hints is None:
            hints: dict[str, Any] = {}
            for each, annotation in self.annotations.items():
                holder = type("Holder", (), {"__annotations__": {each: annotation}})
                # A name may exist only for type checkers.
                with contextlib.suppress(Exception):
                    hints |= typing.get_type_hints(holder, self.inner.__globals__, {})
            self._hints = hints
        return self._hints.get(name, Any)

    def _result_hint(self, is_item: bool) -> Any:
        hint = self._hint("return")
        if not self.is_stream:
            return hint
        kind, arguments = typing.get_origin(hint), typing.get_args(hint)
        index = 0 if is_item else 2
        is_known = kind in (*_STREAMS, abc.Generator, abc.AsyncGenerator) and len(arguments) > index
        return arguments[index] if is_known else Any

    def decode(self, data: Any, is_item: bool = False) -> Any:
        try:
            return decode(data, self._result_hint(is_item))
        except TypeError as error:
            message = f"cannot use the cached result of `{self.name}`: {error}; change its version"
            raise Error(message, "invalid") from error

    def encode(self, value: Any, is_item: bool = False) -> tuple[Any, Any]:
        """The encoding of a result, and what a hit will make of it. Raises `TypeError`."""
        try:
            data = encode(value)
        except RecursionError:
            raise TypeError("it contains itself") from None
        decoded = decode(data, self._result_hint(is_item))
        if change := difference(value, decoded):
            raise TypeError(f"{change}; annotate the return type")
        return data, decoded


def with_environment(request: dict[str, Any]) -> dict[str, Any]:
    """Adds the tape and the policy of `evalmesh tape`, unless the tool has its own."""
    defaults = {}
    if tape := os.environ.get("EVALMESH_TAPE"):
        defaults["tape"] = os.path.abspath(tape)
    if policy := os.environ.get("EVALMESH_TAPE_POLICY"):
        defaults["policy"] = policy
    return defaults | request


def _signature(function: Callable[..., Any]) -> inspect.Signature:
    if sys.version_info >= (3, 14):
        from annotationlib import Format

        # An annotation may name a class that is not defined yet.
        return inspect.signature(function, annotation_format=Format.FORWARDREF)
    return inspect.signature(function)


def _is_call(parameter: inspect.Parameter) -> bool:
    hint = getattr(parameter.annotation, "__forward_arg__", parameter.annotation)
    if hint is parameter.empty:
        return parameter.name == "call"
    if isinstance(hint, str):
        return hint.strip("'\"") in ("Call", "evalmesh.Call") or (
            parameter.name == "call" and hint.endswith(".Call")
        )
    return hint is Call
