"""A function with its options: how its calls become requests, and its results values."""

import contextlib
import copy
import dataclasses
import decimal
import enum
import inspect
import json
import math
import os
import sys
import typing
import weakref
from collections import abc
from collections.abc import Callable, Iterable
from typing import Any, Generic, Literal, NamedTuple, TypedDict, TypeVar

from . import _classes, _codecs, _kinds, _paths, _results, _runs, _source, _variants
from ._call import Call
from ._errors import Error, warn_once
from ._identity import Code, Given, HiddenState, Identity
from ._values import encode, hidden, in_order, no_note, snapshot, to_json, type_arguments

T = TypeVar("T")

Policy = Literal["normal", "read-only", "write-only", "disabled", "replay", "once"]
# Marks a request while it is being made; see `Request.is_unrecorded_refresh`.
_UNRECORDED = "=unrecorded"
NO_KEY: Any = ...
_CLASSES = ("pure", "observed", "volatile", "effectful")
_DECIMAL_DEFAULTS = (28, decimal.ROUND_HALF_EVEN)
_OF_ARRAYS = ("DataFrame", "Series", "ndarray")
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
    """Whose answers to use: "own", "members", or "label:NAME" and node ids separated by commas."""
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


class Request(NamedTuple):
    body: dict[str, Any]
    root: str | None
    """The path of the checkout, if the code has it. The key has not."""
    classes: list[type]
    """The classes of arguments whose code is in the key."""
    has_decimals: bool
    """Whether the context of `decimal` is in the key."""
    state: HiddenState | None
    """What the arguments hide, which may be code too."""
    is_unrecorded_refresh: bool
    """Whether it is a refresh whose key does not cover all that its result depends on."""
    failure: str
    """The `Code.failure` of its code or arguments. Its key is then that of no answer."""


class Misfit(Error):
    """A cached result is not of the class that the tool returns now."""

    def __init__(self, message: str) -> None:
        super().__init__(message, "invalid")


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
        self.is_async = inspect.iscoroutinefunction(function)
        self.is_async_stream = inspect.isasyncgenfunction(function)
        self.is_stream = self.is_async_stream or inspect.isgeneratorfunction(function)
        has_keys = key is not NO_KEY and key is not None
        self.fields: dict[str, Any] = {
            "name": self.name,
            "version": version or 0,
            "class": chosen[0] if chosen else "tracked",
            "stream": self.is_stream,
        }
        self.options: dict[str, Any] = {}
        self.variables: set[str] = set()
        self.variant: _variants.Variant | None = None
        # A random name of the function with the values that it has captured.
        self.copy = os.urandom(16).hex()
        self._is_new = True
        self._has_derived_dir = False
        # Its options, if a running tool has derived it. Later tools may have captured it.
        self.derived: _variants.Variant | None = None
        self._hints: dict[str, Any] | None = None
        self._read_signature(set(ignore))
        is_memoised = not {"volatile", "effectful"} & {*chosen}
        given = Given(identity, version, key is not NO_KEY, is_memoised, name is not None)
        # The classes that were searched for numbered enums, and `None` for the annotations.
        self._searched: set[type | None] = set()
        self.identity = Identity(
            function, inner, given, self.signature, self.keyed, key if has_keys else None
        )
        self._former_keys = [encode(key, not self.is_shared, no_note)] if has_keys else []
        if self.identity.has_namesake():
            warn_once(
                f"the tool `{self.name}` is defined twice with one `version`, so both functions "
                "share their answers; give each its own `name`"
            )
        needs_key = version is not None and given.is_memoised and not given.has_key
        if needs_key and (captured := self.identity.captured()):
            warn_once(
                f"the tool `{self.name}` captures {', '.join(captured)} and has no key, so it "
                "shares its answers with copies that captured other values; add `key=value`, or "
                "`key=None` if they do not affect its answers"
            )

    def _read_signature(self, ignored: set[str]) -> None:
        signature = _signature(self.function)
        parameters = list(signature.parameters.values())
        first = int(bool(parameters) and parameters[0].name in ("self", "cls"))
        self._has_receiver = bool(first)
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
        # A decorator sees which arguments were omitted, and may fill in others than the defaults.
        is_decorated = hasattr(self.function, "__wrapped__")
        optional = [it.name for it in parameters if it.default is not it.empty]
        self._fillable = [it for it in optional if is_decorated and it not in ignored]
        self._plain_count = len(parameters) if is_plain else None
        self._may_shift = bool(ignored) and _may_shift(self.function, list(signature.parameters))

    def with_options(self, options: Options) -> "Definition":
        if unknown := options.keys() - Options.__annotations__.keys():
            raise TypeError(f"unknown option {', '.join(sorted(unknown))}")
        if options.get("policy", "normal") not in typing.get_args(Policy):
            raise ValueError(f"the policy must be one of {', '.join(typing.get_args(Policy))}")
        age = options.get("max_age")
        if age is not None and not (isinstance(age, int | float) and not math.isnan(age)):
            raise TypeError(f"`max_age` is {age!r}; give it a number of seconds")
        other = copy.copy(self)
        other.options = {**self.options, **options}
        if options.get("max_age") == float("inf"):
            del other.options["max_age"]
        for name in options.keys() & {"dir", "tape"}:
            other.options[name] = _paths.normal(other.options[name])
        other._is_new, run = False, _runs.running()
        code = self.inner.__code__
        site = (code.co_filename, code.co_firstlineno)
        variant = _variants.Variant({**self.fields, **other.options}, self.identity, site)
        if self.variant:
            variant.origin = self.variant.origin
        if self.variant and options.keys() == {"sample"}:
            variant.sample_of = weakref.ref(self.variant)
        if self._is_new or not run or (self.variant and self.variant.defined_in() is run):
            other.variant, other.derived, other._has_derived_dir = variant, None, False
        else:
            other.derived, variant.is_derived = variant, True
            other._has_derived_dir |= "dir" in options
        if run and "dir" in options and not os.path.isabs(options["dir"]):
            # No lookup would notice if the running tool got another current directory.
            other.variant, other.derived = None, variant
        return other

    def unregistered(self) -> "Definition":
        """A copy that does not keep the tool among the variants."""
        other = copy.copy(self)
        other.variant = other.derived = None
        return other

    def may_change(self) -> bool:
        """Whether the same code and arguments may get another answer later."""
        is_fixed = self.fields["class"] == "pure" and "max_age" not in self.options
        return self.call_index is not None or not is_fixed

    def derived_dir(self) -> str | None:
        """Its directory, if a running tool has given it that."""
        own: str | None = self.options.get("dir")
        return own if self._has_derived_dir or not self.variant else None

    def is_derived_to_run(self) -> bool:
        """Whether a running tool has given it a policy of its own that reads no cache."""
        policy = self.options.get("policy")
        is_derived = not self.variant or self.variant.settings.get("policy") != policy
        return is_derived and policy in ("write-only", "disabled")

    def warn_about(self, inner: "Definition", warning: str) -> None:
        """Warns of a nested call that keeps this tool's answers from being reused."""
        if not {self.fields["class"], inner.fields["class"]} & {"volatile", "effectful"}:
            warn_once(f"the tool `{self.name}` asks `{inner.name}`, {warning}")

    def as_used(self) -> tuple[str, Callable[..., Any] | None, bool]:
        """For the key of a tool that uses this one: a label, the function unless a version stands
        for it, and whether there is a key."""
        given = self.identity.given
        origin = (
            given.identity if given.version is None else self.identity.base + self.identity.parts
        )
        label = [self.name, origin, given.version, self.options.get("sample", 0)]
        function = self.function if given.version is None else None
        return to_json([*label, in_order(self.identity.keys)]), function, given.has_key

    def request(self, args: tuple[Any, ...], kwargs: dict[str, Any], is_taped: bool) -> Request:
        """A call, without its directory, variables and parent. `is_taped` is for the caller."""
        body = with_environment(self.fields | self.options)
        body["keys"] = self.identity.keys
        code = self.identity.code()
        is_taped = is_taped or "tape" in body
        body["identity"] = self.identity.text_of(code, is_taped)
        objects: list[Any] = []
        values = self._keyed_values(args, kwargs)
        body["arguments"] = self._arguments(values, objects.append)
        receiver = args[:1] if self._has_receiver else ()
        classes = self._code_of_classes([*objects, *receiver]) if objects or receiver else {}
        codes = list(classes.values())
        if codes:
            body["keys"] = [*body["keys"], {"@classes": sorted(it.text(is_taped) for it in codes)}]
        if objects:
            codes += self._add_set_ups(body, objects, is_taped)
        if code:
            codes.append(code)
        root, has_decimals = None, False
        for it in codes:
            root = self.identity.home.root if it.has_root else root
            has_decimals |= it.has_decimals
        if codes:
            self._check_code(body, codes, is_taped)
            has_decimals |= decimal.Decimal in map(type, objects)
        if has_decimals:
            _add_decimal_context(body)
        if self.identity.given.keeps_keys and self.identity.given.is_memoised:
            self._warn_of_numbered_enums(objects)
        if self._may_shift and self.identity.given.is_memoised:
            self._check_positions(body, args, kwargs)
        # The entries of version 0.1 on a tape do not say which order they had.
        if self.identity.keywords and not is_taped:
            body["keys"] = [*body["keys"], {"@keywords": self.identity.keywords}]
        if self._fillable:
            self._add_omitted(body, args, kwargs)
        state = None
        if objects and self.identity.given.is_memoised:
            state = self._add_hidden_state(body, values, objects, classes, is_taped)
        failure = next((it.failure for it in (*codes, state) if it and it.failure), "")
        if failure:
            if body.get("policy") == "write-only":
                raise self.unexamined(failure)
            self._disable(body, f"it uses a value that raises {failure} when examined")
        is_unrecorded = body.pop(_UNRECORDED, False)
        return Request(body, root, list(classes), has_decimals, state, is_unrecorded, failure)

    def unexamined(self, failure: str) -> Error:
        """For a call that must end an answer. Other calls, as within a request, may have one."""
        return Error(
            f"the answer of `{self.name}` cannot be found, because it uses a value that raises "
            f"{failure} when examined; do this where that value works, or give the tool a `version`"
        )

    def _check_code(self, body: dict[str, Any], codes: list[Code], is_taped: bool) -> None:
        unfollowed: list[str] = []
        outdated: list[str] = []
        unknown: list[str] = []
        has_draws = False
        for code in codes:
            unfollowed += code.unfollowed
            outdated += code.outdated
            unknown += code.unknown
            has_draws |= code.has_draws
        if has_draws and self.fields["class"] != "observed":
            unfollowed.append("the seed of its random numbers")
        self._warn_of_unfollowed(unfollowed)
        if outdated:
            self._disable(
                body,
                f"the cache of {', '.join(outdated)} has results of code or constants that have "
                "changed since; call its `cache_clear()`",
            )
        if unknown and not is_taped:
            self._disable(body, f"it uses {', '.join(unknown)}")

    def _warn_of_numbered_enums(self, objects: list[Any]) -> None:
        """Such a tool must keep its keys and results, which have only the numbers."""
        kinds = {None, *(type(it) for it in objects if isinstance(it, enum.Enum))}
        for kind in kinds - self._searched:
            self._searched.add(kind)
            hints = [kind] if kind else [*map(self._hint, [*self.keyed, "return"])]
            for name in self.identity.numbered_enums(hints):
                warn_once(
                    f"the tool `{self.name}` has an `identity` and a `version`, so it knows the "
                    f"members of {name} only by number; replace `auto()` with their values"
                )

    def _check_positions(
        self, body: dict[str, Any], args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> None:
        """If a decorator inserts an argument, `ignore` would leave out one of the caller's."""
        ignored = [
            it for it in self.signature.bind_partial(*args).arguments if it not in self.keyed
        ]
        try:
            self.signature.bind(None, *args, **kwargs)
        except TypeError:
            return  # there is no room for another argument
        if ignored:
            self._disable(
                body,
                f"its decorator may insert arguments, so that it is not known which is "
                f"`{ignored[0]}`; pass that by keyword, or put `tool` below the decorator",
            )

    def has_changed(self, body: dict[str, Any], is_taped: bool) -> bool:
        """Whether the code or the `key` is no longer that of a request."""
        keys = self.identity.keys
        if keys != body["keys"][: len(keys)]:
            return True
        return bool(self.identity.text(is_taped) != body["identity"])

    def has_other_arguments(
        self, body: dict[str, Any], args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> bool:
        """Whether the arguments were changed since the request was made from them."""
        try:
            present = self._arguments(self._keyed_values(args, kwargs), no_note)
        except (TypeError, RuntimeError):  # the second if another thread is changing a dictionary
            return True
        return to_json(present) != to_json(body["arguments"])

    def snapshot(
        self, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """The arguments, with copies of the built-in containers in those that are in the key."""
        if len(self.keyed) == len(self.signature.parameters):
            return snapshot(args), snapshot(kwargs)
        bound = self.signature.bind(*args, **kwargs)
        for name in bound.arguments.keys() & self.keyed:
            bound.arguments[name] = snapshot(bound.arguments[name])
        return bound.args, bound.kwargs

    def _code_of_classes(self, objects: list[Any]) -> dict[type, Code]:
        kinds = {it if isinstance(it, type) else type(it) for it in objects}
        own = [it for it in kinds if self.identity.home.has_class(it) or it in _codecs.registered]
        return {it: code for it in own if (code := self.identity.code(it))}

    def _add_set_ups(self, body: dict[str, Any], objects: list[Any], is_taped: bool) -> list[Code]:
        """The code need not name a library whose objects it is given."""
        kinds = [it for it in {*map(type, objects)} if it.__name__ in _OF_ARRAYS]
        codes = [code for it in kinds if (code := self.identity.code(it))]
        if not is_taped and (local := {it.local for it in codes if it.local}):
            body["keys"] = [*body["keys"], {"@set-ups": sorted(local)}]
        return codes

    def former_key(self, body: dict[str, Any], has_failure: bool) -> str:
        """The identity and keys of version 0.1, for the entries of its tapes."""
        identity, keys = self.identity.former, self._former_keys
        # Then it is also the present key of arguments without the hidden state.
        is_ambiguous = identity == body["identity"] and keys != body["keys"]
        is_doubtful = is_ambiguous or has_failure or self.identity.has_changed_key()
        return to_json({"identity": identity, "keys": keys, "doubtful": is_doubtful})

    def former_request(self, body: dict[str, Any]) -> dict[str, Any] | None:
        """The request that finds a node's answer of version 0.1, if that is another one."""
        former = {**body, "identity": self.identity.former, "keys": self._former_keys}
        if former == body or not self.identity.given.is_memoised:
            return None
        # Then it is also the present key of arguments without the hidden state.
        is_ambiguous = former["identity"] == body["identity"]
        if is_ambiguous and body.get("policy") not in ("replay", "once"):
            return None
        return former | {"policy": "replay"}

    def _warn_of_unfollowed(self, names: list[str]) -> None:
        if names and not self.identity.given.has_key:
            warn_once(
                f"the tool `{self.name}` uses {', '.join(dict.fromkeys(names))}, which cannot be "
                "part of its key, so a change is not noticed; add `key=value`, or `key=None` if "
                "that does not affect its answers"
            )

    def _add_omitted(
        self, body: dict[str, Any], args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> None:
        given = self.identity.given
        if not given.is_memoised or given.keeps_keys:
            return
        passed = self.signature.bind(*args, **kwargs).arguments
        if omitted := [it for it in self._fillable if it not in passed]:
            body["keys"] = [*body["keys"], {"@omitted": omitted}]

    def _add_hidden_state(
        self,
        body: dict[str, Any],
        values: list[Any],
        objects: list[Any],
        walked: dict[type, Code],
        is_taped: bool,
    ) -> HiddenState | None:
        """It is a key and no argument, so that a tape does not show it."""
        # Arguments have only the names of their classes.
        kinds = set() if self.is_shared else {*map(type, objects)}
        modules = {it: self.identity.module_of(it) for it in kinds if not _codecs.of(it)}
        if named := {
            f"{at}.{it.__name__}" for it, at in modules.items() if at and it not in walked
        }:
            body["keys"] = [*body["keys"], {"@modules": sorted(named)}]
        has_namesakes = len({it.__qualname__ for it in modules}) < len(modules)
        if not has_namesakes and not any(hidden(it) or type_arguments(it) for it in objects):
            return None
        state = HiddenState(self.identity, is_taped)

        def note(value: Any) -> str:
            return state.digest(value) + (modules.get(type(value), "") if has_namesakes else "")

        if (noted := self._arguments(values, note)) != body["arguments"]:
            body["keys"] = [*body["keys"], noted]
        if state.unknown and not self.identity.given.has_key:
            self._disable(
                body,
                f"its arguments hold {', '.join(dict.fromkeys(state.unknown))}; add `key=value`, "
                "or `key=None` if that does not affect its answers, or use "
                "`evalmesh.register_type`",
            )
        return state

    def _disable(self, body: dict[str, Any], reason: str) -> None:
        warn_once(f"the tool `{self.name}` is not cached, because {reason}")
        if body.get("policy") == "write-only":
            # It stays a refresh, which ends the answer that a replay finds.
            body[_UNRECORDED] = True
        elif body.get("policy") not in ("replay", "once"):
            body["policy"] = "disabled"

    def _keyed_values(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> list[Any]:
        if not kwargs and len(args) == self._plain_count:
            return list(args)
        try:
            bound = self.signature.bind(*args, **kwargs)
        except TypeError as error:
            if not hasattr(self.function, "__wrapped__"):
                raise
            raise TypeError(
                f"{error}; if a decorator changes the arguments of `{self.name}`, put `tool` "
                "below it"
            ) from None
        bound.apply_defaults()
        return [bound.arguments[name] for name in self.keyed]

    def _arguments(self, values: list[Any], note: Callable[[Any], Any]) -> Any:
        encoded = [self._argument(*pair, note) for pair in zip(self.keyed, values, strict=True)]
        return encoded if len(encoded) > 1 else encoded[0] if encoded else None

    def _argument(self, name: str, value: Any, note: Callable[[Any], Any]) -> Any:
        try:
            named = encode(value, True, note)
        except (TypeError, RecursionError) as error:
            raise TypeError(
                f"the argument `{name}` of `{self.name}` cannot be part of a key: {error}; "
                f'add `ignore=["{name}"]` if it does not affect the result'
            ) from None
        if not self.is_shared:
            return named
        # Other languages do not know the names of classes. They can be left out if the annotation
        # implies them.
        with contextlib.suppress(TypeError, UnicodeEncodeError):
            if named != (plain := encode(value)):
                # A lone surrogate has no plain form.
                json.dumps(plain, ensure_ascii=False, default=len).encode()
                implied = encode(_results.load(plain, self._hint(name)), named=True)
                if in_order(implied) == in_order(named):
                    return plain
        return named

    def _hint(self, name: str) -> Any:
        """An annotation. They are resolved late, since they may name later classes."""
        if self._hints is None:
            self._hints = _classes.resolve(self.annotations, self.inner.__globals__)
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
            return _results.load(data, self._result_hint(is_item))
        except TypeError as error:
            raise Misfit(f"cannot use the cached result of `{self.name}`: {error}") from error

    def encode(self, value: Any, is_item: bool = False) -> Any:
        """Raises `TypeError` if a hit would not equal the value."""
        return _results.store(value, self._result_hint(is_item), self.is_shared)


def _add_decimal_context(body: dict[str, Any]) -> None:
    context = decimal.getcontext()
    if (context.prec, context.rounding) != _DECIMAL_DEFAULTS:
        body["keys"] = [*body["keys"], {"@decimal": [context.prec, context.rounding]}]


def _may_shift(function: Any, parameters: list[str]) -> bool:
    """Whether a decorator may pass a positional argument to another parameter than it seems."""
    layer = getattr(function, "__func__", function)
    while hasattr(layer, "__wrapped__"):
        if inspect.isfunction(layer):
            package = layer.__globals__.get("__name__", "").partition(".")[0]
            is_neutral = package in (*_kinds.NEUTRAL_PACKAGES, __package__)
            names = ["self", *parameters] if inspect.ismethod(function) else parameters
            if not is_neutral and not _source.keeps_positions(layer.__code__, names):
                return True
        layer = layer.__wrapped__
    return False


def with_environment(request: dict[str, Any]) -> dict[str, Any]:
    """Adds the tape and the policy of `evalmesh tape`, unless the tool has its own."""
    defaults = {}
    if tape := os.environ.get("EVALMESH_TAPE"):
        defaults["tape"] = _paths.normal(tape)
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
