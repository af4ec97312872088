"""What the node is told about the tools that ask each other. It travels among the variables."""

import dataclasses
import functools
import sys
from collections.abc import Callable, Mapping
from typing import Any

from . import _argument_code, _http, _inputs, _node, _pauses, _results, _variants
from ._definition import Definition, Request, with_environment
from ._runs import Run
from ._values import to_json
from ._variants import TOOL_PREFIX, Variant

_UNKNOWN = (
    "which is defined while it runs, so its answer is not reused; define both beforehand, with any "
    "relative `dir`"
)
_LOCAL_CLASS = (
    "with code that no lookup can find by its name, such as a class that is defined in a function, "
    "so its answer is not reused; define it at the top of a module, under its own name"
)
_LATE_CLASS = (
    "with an instance of a class that is imported while it runs, so a new process does not reuse "
    "its answer; import that beforehand"
)
_AMBIGUOUS = (
    "and several different tools have that name, so its answers are not reused by other "
    "processes, and a switch between them is not noticed; give them different names"
)


def variable(name: str, tool: Definition, is_taped: bool) -> str | None:
    """The value of a variable, or the definitions of the tools with a name."""
    if name.startswith(_inputs.CHECKOUT):
        owner = name.removeprefix(_inputs.CHECKOUT)
        owners = [tool] if owner == tool.name else _variants.visible(owner, None)
        return to_json(sorted({it.identity.home.place() for it in owners}))
    if not name.startswith(TOOL_PREFIX):
        return _inputs.value(name, is_taped)
    variants = _variants.visible(name.removeprefix(TOOL_PREFIX), tool.variant)
    described = [with_environment(it) for it in _variants.descriptions(variants, is_taped)]
    may_replay = is_taped or _replays(with_environment(tool.options))
    for variant, it in zip(variants, described, strict=False):
        # A direct call would run it, so no answer may stand for it.
        code = variant.identity.code()
        if code and (code.failure or code.unknown and not may_replay and not _replays(it)):
            it["identity"] += f" with {', '.join(code.unknown) or code.failure}"
    return to_json(described)


def unexamined_tool(tool: Definition) -> str | None:
    """Why the lookup of a tool has no definition of one that it has asked."""
    for name in tuple(tool.variables):
        if (inner := name.removeprefix(TOOL_PREFIX)) == name:
            continue
        for variant in _variants.visible(inner, tool.variant):
            if (code := variant.identity.code()) and code.failure:
                return _not_found(tool, inner, code.failure)
    return None


def unexamined_argument(tool: Definition) -> str | None:
    """The same for the code in the arguments that it has passed."""
    for name in tuple(tool.variables):
        codes = _argument_code.codes(name) if name.startswith(_argument_code.PREFIX) else []
        if failure := next((it.failure for it in codes if it.failure), None):
            return _not_found(tool, name.partition(" for ")[2], failure)
    return None


def _not_found(tool: Definition, inner: str, failure: str) -> str:
    return (
        f"the answer of `{tool.name}` cannot be found, because its call of `{inner}` uses a value "
        f"that raises {failure} when examined; call it where that value works, or give `{inner}` "
        "a `version`"
    )


def _replays(settings: Mapping[str, object]) -> bool:
    return "tape" in settings or settings.get("policy") in ("replay", "once")


def describe(
    inner: Definition, own: Variant | None, outer: Definition, run: Run, is_taped: bool
) -> dict[str, str | None]:
    """What the lookup of the outer tool will find of the inner one, which its `run` asks."""
    told: dict[str, str | None] = {"=digest": "yes"}
    if "dir" in inner.options:
        told["=dir"] = "chosen" if inner.derived_dir() else "own"
    found = [it for it in _variants.visible(inner.name, outer.variant) if not it.original(run)]
    if inner.derived and inner.derived.defined_in() is not run and inner.derived not in found:
        # The options that another run has given it are not part of the outer tool's code.
        own = None
    others, described = _variants.descriptions(found, is_taped), own and own.describe(is_taped)
    # A tool that the run has defined is as good as an equal one from the same line of code.
    pairs = [*zip(found, others, strict=False)]
    if is_taped:
        pairs = [(it, other) for it, other in pairs if not it.is_made_on_demand(outer.variant)]
    if own and described and any((it.site, other) == (own.site, described) for it, other in pairs):
        told["=variant"] = to_json(with_environment(described))
        told[TOOL_PREFIX + inner.name] = to_json([*map(with_environment, others)])
        if any(other != described for other in others):
            outer.warn_about(inner, _AMBIGUOUS)
    else:
        outer.warn_about(inner, _UNKNOWN)
    return told


def implied_variables(
    inner: Definition, asked: Request, outer: Definition, root: str | None, modules: int
) -> list[str] | None:
    """What the key of a nested call has, and the description of its tool does not show.

    `None` if no variable can stand for that. `root` is that of the outer request, at whose time so
    many `modules` were imported.
    """
    names = [_inputs.DECIMALS] if asked.has_decimals else []
    # The path of the checkout is not in the outer tool's key.
    if root and _results.mentions([asked.body["arguments"], inner.derived_dir()], root):
        names.append(_inputs.CHECKOUT + outer.name)
    classes, functions = asked.state.code() if asked.state else ([], [])
    home = inner.identity.home
    code: list[_argument_code.Named] = []
    code += [it for it in functions if not _argument_code.is_part_of(it, outer.inner)]
    code += [part for it in asked.classes + classes for part in _argument_code.parts(it, home)]
    # Whether the key of the outer tool has all code that the inner one can find in its arguments.
    has_own_code = outer.identity.given.version is None
    has_own_code &= outer.identity.home.has(inner.inner.__globals__)
    for kind in code:
        if name := _argument_code.name_of(kind, inner.name):
            names.append(name)
            if kind.__module__ in list(sys.modules)[modules:]:
                outer.warn_about(inner, _LATE_CLASS)
        elif not has_own_code:
            outer.warn_about(inner, _LOCAL_CLASS)
            return None
    return names


def inherited(request: dict[str, Any], outer: dict[str, Any]) -> dict[str, Any]:
    """The settings that a nested call takes from its caller."""
    settings = {}
    # All members would be more than the node's own setting may allow.
    if not request.get("accept") and outer.get("accept") not in (None, "members"):
        settings["accept"] = outer["accept"]
    if "dir" not in request and outer.get("strict"):
        settings["strict"] = True
    return settings


def is_same(request: dict[str, Any], other: dict[str, Any]) -> bool:
    """Whether both have one key and directory, whichever answers they accept."""
    rules = dict.fromkeys(("policy", "max_age", "accept"))
    # `1` and `True` are equal, but different arguments.
    texts = (repr((it["arguments"], it.get("keys"))) for it in (request, other))
    return request | rules == other | rules and len(set(texts)) == 1


@dataclasses.dataclass
class Made:
    """A nested call, kept in case the node ends before its caller does."""

    body: dict[str, Any]
    started: float
    digest: str | None = None

    def changed_since(self, outer: "Made | None") -> list[str]:
        """The variables that had other values at the lookup of its caller."""
        before = outer.body["env"] if outer else {}
        now = self.body["env"].items()
        return [k for k, v in now if not k.startswith("=") and before.get(k, v) != v]

    async def repeat(
        self,
        claim: tuple[_http.Address, str] | None,
        value: Callable[[str], str | None],
        blocking: bool,
    ) -> bool:
        """Returns whether its answer is the same. The caller's new claim comes to depend on it."""
        if not self.digest or self.body.get("policy") == "disabled":
            return False
        post = functools.partial(_http.post, claim[0]) if claim else _node.post
        body = self.body.copy()
        body |= {"parent": claim[1] if claim else None, "policy": "replay", "stream": False}
        body["env"].pop("=ticket", None)
        while True:
            body["env"]["=waited"] = str(int((_pauses.now() - self.started) * 1000))
            response = await post("/v1/calls", body, blocking)
            try:
                name, data = await response.event()
                await response.drain()
            finally:
                response.close()
            if name != "env":
                return name == "end" and data.get("digest") == self.digest
            body["env"] |= {it: value(it) for it in data["names"]}
