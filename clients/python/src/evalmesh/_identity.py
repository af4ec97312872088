"""What tells one function from another in keys, and what a key needs to know of arguments."""

import contextlib
import enum
import hashlib
import inspect
import json
import os
import sys
import types
import weakref
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from . import _classes, _former, _held, _kinds, _libraries, _setups, _source
from ._bindings import Bindings
from ._constants import Texts
from ._errors import warn_once
from ._kinds import failure_of
from ._project import Home
from ._statements import Statements
from ._values import (
    ARGS,
    FIELDS,
    NAME,
    SCALARS,
    UNIT,
    UNSET,
    encode,
    hidden,
    in_order,
    to_json,
    type_arguments,
)
from ._walk import Walk
from ._way import Way

# For each function with `functools.cache`, and each project: the digest of the code that has
# filled the cache. It is empty if several have.
_filled_by: weakref.WeakKeyDictionary[Any, dict[str | None, str]] = weakref.WeakKeyDictionary()
# The latest function of each tool with a `version` and no `name` or `identity`.
_versioned: weakref.WeakValueDictionary[object, Any] = weakref.WeakValueDictionary()


class Code(NamedTuple):
    """The result of a walk."""

    digest: str
    unfollowed: list[str]
    has_root: bool
    bindings: Bindings
    outdated: list[str]
    """The names of the functions whose `functools.cache` has results of other code."""
    local: str = ""
    """What follows the digest without a tape; see `_walk`."""
    unknown: Sequence[str] = ()
    """The names of what keeps a call without a tape from being cached."""
    has_decimals: bool = False
    has_draws: bool = False
    shape: str = ""
    """With a `version`, the digest of the result's annotation, even if `digest` is empty."""
    failure: str = ""
    """The class of the error that has ended the walk. No call of such code is recorded."""

    def text(self, is_taped: bool) -> str:
        return self.digest if is_taped else self.digest + self.local


def examined(walk: Callable[[], Code]) -> Code:
    """Looking at a value can run its code, as for Flask's `request` or Django's `settings`. If that
    raises, the digest is one that no other call has."""
    try:
        return walk()
    except TimeoutError:  # from the handler of an alarm
        raise
    except Exception as error:  # noqa: BLE001 (the tool may never touch what has raised)
        digest = os.urandom(16).hex()
        return Code(digest, [], False, Bindings(), [], shape=digest, failure=failure_of(error))


class Given(NamedTuple):
    """What the user has said of a tool."""

    identity: str | None
    version: int | None
    has_key: bool
    is_memoised: bool
    has_name: bool

    @property
    def keeps_keys(self) -> bool:
        """Whether the keys are the same in all releases and languages."""
        return self.identity is not None and self.version is not None


class Identity:
    """Holds no tool, since the registry of variants holds this."""

    def __init__(
        self,
        function: Callable[..., Any],
        inner: types.FunctionType,
        given: Given,
        signature: inspect.Signature,
        keyed: list[str],
        key: Any,
    ) -> None:
        """`key` is `None` if the tool has none."""
        self._function, self._inner, self.given = function, inner, given
        self._signature, self._keyed = signature, keyed
        kinds = {name: it.kind for name, it in signature.parameters.items()}
        keywords = [it for it in keyed if kinds[it] is inspect.Parameter.KEYWORD_ONLY]
        has_order = given.version is not None and not given.keeps_keys
        self.keywords = keywords if has_order and keywords != sorted(keywords) else []
        """Arguments count by position, but no caller notices the order of these parameters."""
        self.base = _path(inner) if given.identity is None else given.identity
        self.home = Home(inner.__globals__)
        self.parts = ""
        """With a `version`, what tells the function from others of its qualified name."""
        if given.identity is None and given.version is not None and given.is_memoised:
            self.parts = _parts(inner, given.has_name)
        self.former = self.base
        """The identity in version 0.1. It has the source on disk, which may change later."""
        if given.version is None and given.is_memoised:
            self.former += f" {_former.source_hash(inner)}"
        # The digest of the `key` with the secrets that its objects hide, if they hide any.
        self._secrets = ""
        self._walked: dict[type | None, Code] = {}
        self.changed: list[str] = []
        """The variables that have caused the last walk."""
        self._key = key
        self._keys = [] if key is None else self._encode_key()
        self._keys_text = self._first_keys_text = to_json(self._keys)

    def has_namesake(self) -> bool:
        """Whether another `def` in the same run of its file has made a tool with the same keys."""
        given, code = self.given, self._inner.__code__
        if given.version is None or given.identity or given.has_name or not given.is_memoised:
            return False
        # A reload, or a cell of a notebook that runs again, is an edit.
        run = (id(self._inner.__globals__.get("__spec__")), code.co_filename)
        place = (*run, self.base, self.parts, given.version, self._keys_text)
        other, _versioned[place] = _versioned.get(place), self._inner
        if other is None or other.__globals__ is not self._inner.__globals__:
            return False
        return os.path.isfile(code.co_filename) and _source.bytecode(
            other.__code__
        ) != _source.bytecode(code)

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "_walked": {}}

    @property
    def keys(self) -> list[Any]:
        """The `key` as it is now. The list is the same object until the key changes."""
        if self._key is None or type(self._key) in SCALARS:
            return self._keys
        try:
            keys = self._encode_key()
        except TimeoutError:  # from the handler of an alarm
            raise
        except Exception:
            if not self.given.keeps_keys:
                raise
            keys = []  # it counts as changed
        if (text := to_json(keys)) == self._keys_text:
            return self._keys
        if self.given.keeps_keys:
            # Such a tool keeps its keys in all releases.
            warn_once(
                f"the `key` of `{self._inner.__name__}` has changed, but a tool with an `identity` "
                "and a `version` keeps the value that it was defined with; define it later"
            )
        else:
            self._keys, self._keys_text = keys, text
        return self._keys

    def _encode_key(self) -> list[Any]:
        is_named, state = self.given.identity is None, HiddenState(self, is_taped=True)
        key = encode(self._key, is_named, state.digest)
        if state.failure:
            raise TypeError(f"a `key` hides a value that raises {state.failure}; give plain values")
        if self.given.keeps_keys:
            return [key]
        if state.is_used:
            whole = encode(self._key, is_named, HiddenState(self, is_taped=False).digest)
            self._secrets = "" if whole == key else f" +{_digest(whole)}"
        # The node sorts dictionaries, but the order of a table of rules matters.
        orders = _orders(in_order(key))
        return [key, {"@order": _digest(orders)}] if orders else [key]

    def text(self, is_taped: bool) -> str:
        """The identity as the code is now."""
        return self.text_of(self.code(), is_taped)

    def text_of(self, code: Code | None, is_taped: bool) -> str:
        text = self.base
        if not self.given.is_memoised:
            return text
        if self.given.identity is None and (place := self.home.name(is_taped)):
            text += f" in {place}"
        text += self.parts if is_taped else self.parts + self._secrets
        return f"{text} ={code.text(is_taped)}" if code else text

    def of_nested(self, is_taped: bool) -> str:
        """With what the signature adds to the key of a call, or leaves out of it."""
        implied = []
        if self.given.is_memoised and not self.code():
            # It is not in the key, but a hit is converted to it, or else is a miss. A tool that
            # other languages share has only the project's classes here.
            has_classes = self._cached(None) is not None
            if has_classes or self.given.identity is None:
                implied.append(f" -> {self._walked[None].shape}")
        for name, parameter in self._signature.parameters.items():
            if name not in self._keyed:
                implied.append(f" without {name}")
            elif parameter.default is not parameter.empty:
                # A call that uses such a default is refused.
                with contextlib.suppress(TypeError, RecursionError):
                    default = encode(parameter.default, True, HiddenState(self, is_taped).digest)
                    # The order of a dictionary does not count in an argument.
                    text = json.dumps(json.loads(to_json(in_order(default))), sort_keys=True)
                    implied.append(f" {name}={_digest(text)}")
        if self.keywords and not is_taped:
            implied.append(f" in the order {self.keywords}")
        return self.text(is_taped) + "".join(implied)

    def has_changed_key(self) -> bool:
        """Whether the `key` of the last request is not that of the definition."""
        return self._keys_text != self._first_keys_text

    def code(self, of: type | None = None) -> Code | None:
        """The function and its result's class, or else the class of an argument.

        A version stands for all code, but not for the fields that a result must have.
        """
        has_code = self.given.version is None
        if not self.given.is_memoised or not has_code and (of or self.given.identity is not None):
            return None
        return self._cached(of)

    def _cached(self, of: type | None) -> Code | None:
        code = self._walked.get(of)
        if code is None or code.outdated or code.failure or not code.bindings.hold():
            self.changed = list(dict.fromkeys(code.bindings.changed())) if code else []
            code = self._walked[of] = examined(lambda: self._walk(of, self.given.version is None))
        return code if code.digest else None

    def _walk(self, of: type | None, has_code: bool) -> Code:
        walk, name = Walk(self.home, has_code), self._inner.__name__
        if of:
            digest = walk.digest([(of, Way(of.__name__))])
        else:
            roots = [(self.result_hint(), Way("its result", by_content=True, is_quiet=True))]
            if has_code:
                roots.append((self._function, Way(name)))
            digest = walk.digest(roots, self._inner, self.given.has_key)
        is_empty = not has_code and not walk.has_project_code
        unfollowed = list(walk.unfollowed) if has_code else []
        outdated = []
        for cache in walk.caches if has_code else ():
            helper = Walk(self.home, texts=walk.texts)
            present = helper.digest([(cache, Way(""))])
            helper_name = inspect.unwrap(cache).__name__
            if self._is_outdated(cache, present):
                outdated.append(helper_name)
            if helper.has_inputs or helper.runs_programs:
                # Only the call that fills the cache gets the inputs of that tool or program.
                unfollowed.append(f"the cache of {helper_name}")
        if walk.runs_programs and walk.mentioned & _kinds.PROCESSES:
            unfollowed.append("the files of the programs that its processes run")
        of_libraries: set[str] = set()
        if has_code:
            statements = Statements(walk, self._inner)
            digest = _digest([digest, statements.of_walk()])
            for it in _setups.find(walk):
                unfollowed.append(f"the effect of {it.name}")
                if not it.is_in_function:
                    of_libraries.update(statements.of_statement(it.names, it.statement))
            _libraries.note_replaced_methods(walk)
        # Which modules are loaded depends on the tests that run.
        walk.texts.local |= dict.fromkeys(sorted(of_libraries))
        local, unknown = follow_local(walk)
        return Code(
            "" if is_empty else digest,
            unfollowed,
            walk.texts.has_root,
            walk.bindings,
            outdated,
            local,
            unknown,
            walk.has_decimals and has_code,
            walk.has_draws and "seed" not in walk.mentioned,
            "" if has_code else digest,
        )

    def result_hint(self) -> Any:
        result = {"return": self._signature.return_annotation}
        return _classes.resolve(result, self._inner.__globals__, True).get("return")

    def numbered_enums(self, hints: list[Any]) -> list[str]:
        """The enums in these annotations whose values depend on the order of their members."""
        walk = Walk(self.home, has_code=False)
        try:
            walk.digest((it, Way("", by_content=True, is_quiet=True)) for it in hints)
        except TimeoutError:  # from the handler of an alarm
            raise
        except Exception:  # noqa: BLE001 (a proxy has raised, and this is only for a warning)
            return []
        return [it.__name__ for it in walk.enums if _is_numbered(it)]

    def _is_outdated(self, cache: Any, digest: str) -> bool:
        digests, root = _filled_by.setdefault(cache, {}), self.home.root
        is_current = not cache.cache_info().currsize or digests.get(root, digest) == digest
        digests[root] = digest if is_current else ""
        return not is_current

    def module_of(self, kind: type) -> str:
        """What tells a class from others of its name, if its code does not."""
        module = sys.modules.get(kind.__module__)
        if self.home.has_class(kind):
            return module_name(kind.__module__, vars(module) if module else {})
        # Libraries move their classes between modules.
        package = kind.__module__.partition(".")[0]
        return "" if package in sys.stdlib_module_names else package

    def closure(self) -> dict[str, Any]:
        cells = zip(self._inner.__code__.co_freevars, self._inner.__closure__ or (), strict=True)
        return {name: Bindings().attribute(cell, "cell_contents") for name, cell in cells}

    def captured(self) -> list[str]:
        """The names of the values that the function and the project's wrappers of it hold."""
        names = ["self"] * inspect.ismethod(self._function)
        layer: Any = getattr(self._function, "__func__", self._function)
        while layer is not None:
            wrapped = getattr(layer, "__wrapped__", None)
            if (
                layer is self._inner
                or inspect.isfunction(layer)
                and self.home.has(layer.__globals__)
            ):
                names += _captured(layer, wrapped)
            layer = wrapped
        return names


class HiddenState:
    """Hashes what the objects in the arguments of one call, or in a `key`, hide."""

    def __init__(self, identity: Identity, is_taped: bool) -> None:
        """A tape must replay with other secrets, so there they do not count."""
        self._is_taped = is_taped
        self._home, self._given = identity.home, identity.given
        self.unknown: list[str] = []
        """The names of what it had to leave out."""
        self.failure = ""
        """See `Code.failure`."""
        self._followed: dict[int, Any] = {}
        self._texts: Texts | None = None
        # The objects of a long list often have the same state. It is kept, so that ids stay unique.
        self._known: dict[object, tuple[str, object]] = {}

    @property
    def is_used(self) -> bool:
        return bool(self._known)

    def digest(self, value: Any) -> str:
        state, kind = hidden(value), type(value)
        if not self._given.keeps_keys:
            state |= type_arguments(value)
        if self._given.version is None or self._given.keeps_keys:
            # The code of the enum is in the key, or other languages know only the value.
            state.pop(NAME, None)
        if self._given.identity is not None:
            # Other languages set all fields, and have neither units nor names in tuples.
            state.pop(UNSET, None)
            state.pop(UNIT, None)
            state.pop(ARGS, None)
            if FIELDS in state and _is_declared(kind):
                del state[FIELDS]
        if not state:
            return ""
        same = (
            kind,
            *(
                (name, *it) if name in (UNSET, FIELDS) else (name, id(it))
                for name, it in state.items()
            ),
        )
        if same not in self._known:
            self._texts = self._texts or Texts(self._home.root, hides_secrets=self._is_taped)
            walk = Walk(self._home, self._given.version is None, self._texts)
            name = kind.__qualname__
            try:
                digest = walk.digest([(state, Way(name, by_content=True))])
            except TimeoutError:
                raise
            except Exception as error:  # noqa: BLE001 (as for `Code.failure`)
                self.failure = failure_of(error)
                return os.urandom(16).hex()
            if self._texts.local and not self._is_taped:
                digest += _digest(list(self._texts.local))
            self._known[same] = digest, state
            left_out = [*walk.unfollowed, *walk.sentinels.values()]
            self.unknown += [it for it in left_out if it.startswith(f"{name}.")]
            self._followed |= {id(it): it for it in walk.followed}
        return self._known[same][0]

    def code(self) -> tuple[list[type], list[types.FunctionType]]:
        """The project's classes and functions in the digests, less those that others reach."""
        classes: list[type] = []
        functions: list[types.FunctionType] = []
        reached: set[int] = set()
        followed = self._followed.values() if self._given.version is None else ()
        for found in sorted(followed, key=lambda it: not isinstance(it, type)):
            if id(found) in reached:
                continue
            if isinstance(found, type):
                classes.append(found)
            elif inspect.isfunction(found) and self._home.has(found.__globals__):
                functions.append(found)
            else:
                continue
            walk = Walk(self._home, texts=self._texts)
            walk.digest([(found, Way(""))])
            reached.update(map(id, walk.followed))
        return classes, functions


def follow_local(walk: Walk) -> tuple[str, list[str]]:
    """`Code.local` and `Code.unknown`, after a walk."""
    local, unknown = "", list(walk.unknown)
    if walk.local and walk.has_code:
        other = Walk(walk.home, texts=walk.texts)
        roots = [(it, Way(name)) for name, it in sorted(walk.local.items())]
        local = "+" + other.digest([(tuple(sorted(walk.local)), Way("")), *roots])
        walk.bindings.extend(other.bindings)
        unknown += [f"a stand-in for a library's function, with {it}" for it in other.unfollowed]
    followed = {*map(id, walk.followed)}
    held = (code for it in walk.state for code in _held.Search(it, walk.home).found)
    # Closures are there only once the code has run.
    others = {id(it): it for it in held if id(it) not in followed and not _held.is_local(it)}
    if others and walk.has_code:
        other = Walk(walk.home, texts=walk.texts)
        local += "+" + other.digest((it, Way("")) for it in others.values())
        walk.bindings.extend(other.bindings)
    if walk.texts.local and walk.has_code:
        local += "+" + _digest(list(walk.texts.local))
    return local, unknown


def _digest(data: Any) -> str:
    return hashlib.sha256(to_json(in_order(data)).encode()).hexdigest()[:32]


def _orders(data: Any) -> list[list[Any]]:
    """The keys of each dictionary with several entries in an encoded value."""
    if type(data) is list:
        return [order for item in data for order in _orders(item)]
    if type(data) is not dict:
        return []
    names = [it for it in data if it not in ("@type", "@hidden")]
    if names == ["$map"]:
        names = [name for name, _ in data["$map"]]
    inner = _orders(list(data.values()))
    return [names, *inner] if len(names) > 1 else inner


def _is_numbered(kind: Any) -> bool:
    members: list[enum.Enum] = list(kind.__members__.values())
    has_numbers = any(type(it.value) is int for it in members)
    return has_numbers and "auto()" in _source.outline(kind).text


def _parts(function: types.FunctionType, has_name: bool) -> str:
    """A lambda has only its text, and a wrapper without `functools.wraps` what it has captured."""
    found = [function]
    for outer in found:
        for cell in outer.__closure__ or () if "<locals>" in outer.__qualname__ else ():
            with contextlib.suppress(ValueError):  # the variable is not assigned yet
                if not inspect.isroutine(held := cell.cell_contents):
                    continue
                inner = inspect.unwrap(getattr(held, "__func__", held))
                if inspect.isfunction(inner) and inner not in found:
                    found.append(inner)
    texts = [
        _source.text(it.__code__, it.__globals__) if it.__name__ == "<lambda>" else _path(it)
        for it in found
    ]
    # A `name` stands for all that.
    is_plain = has_name or texts == [_path(function)]
    return "" if is_plain else f" ~{_digest(texts)}"


def _is_declared(kind: type) -> bool:
    """Whether its name stands for its fields, unlike that of the rows of `itertuples`."""
    is_at_top = getattr(sys.modules.get(kind.__module__), kind.__name__, None) is kind
    return is_at_top or kind.__qualname__ != kind.__name__


def _path(function: Any) -> str:
    module = module_name(function.__module__, function.__globals__)
    return f"python:{module}.{function.__qualname__}"


def module_name(module: str, names: dict[str, Any]) -> str:
    """A script has the name under which it would be imported."""
    if module in ("__main__", "__mp_main__"):
        script = os.path.splitext(os.path.basename(names.get("__file__", "__main__")))[0]
        module = getattr(names.get("__spec__"), "name", script)
    return module


def _captured(function: Any, wrapped: Any) -> list[str]:
    """Except for modules, the function itself and what it wraps."""
    names = []
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with contextlib.suppress(ValueError):  # the variable is not assigned yet
            value = cell.cell_contents
            is_module = issubclass(type(value), types.ModuleType)
            if is_module or (wrapped is not None and value is wrapped):
                continue
        if name not in (function.__name__, "__class__"):
            names.append(name)
    return names
