"""Runs wasm programs on the node and its fleet."""

import contextlib
import dataclasses
import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Literal

from . import _node
from ._errors import Error, from_json
from ._http import finish
from ._values import encode, to_json, untag

Module = str | os.PathLike[str] | bytes


@dataclasses.dataclass(frozen=True)
class Input:
    """One input of `map`."""

    args: Sequence[str] = ()
    """Appended to the common arguments."""
    stdin: str | bytes = b""


@dataclasses.dataclass(frozen=True)
class Output:
    """The outcome of a program. A trap or an exit status other than 0 is cached like a success."""

    status: int | None
    """The exit status, or `None` after a trap."""
    trap: str | None
    stdout: bytes
    stderr: bytes
    origin: str
    id: str | None


def run(
    module: Module,
    args: Sequence[str] = (),
    *,
    stdin: str | bytes = b"",
    env: Mapping[str, str] | None = None,
    entry: str | None = None,
    timeout: float | None = None,
    on_output: Callable[[Literal["stdout", "stderr"], bytes], object] | None = None,
) -> Output:
    """Runs a wasm program, given as a path or as bytes, unless its outcome is cached.

    `on_output` gets the output while it is written.
    """
    request = _request(module, args, env, entry, timeout) | {"stdin": encode(stdin)}
    for name, data in _events("/v1/programs", request):
        if name == "restart" and on_output:
            raise Error("the output so far is void, because its producer has failed")
        if name == "chunk" and on_output:
            on_output(data["channel"], untag(data["data"]))
    return _output(data)


def map(
    module: Module,
    inputs: Iterable[Input],
    args: Sequence[str] = (),
    *,
    env: Mapping[str, str] | None = None,
    entry: str | None = None,
    timeout: float | None = None,
) -> Iterator[Output | Error]:
    """Runs a wasm program for each input, on the idle members of the fleet.

    Yields the outcomes in order, with an `Error` in the place of an input that has none.
    """
    request = _request(module, args, env, entry, timeout)
    request["inputs"] = [{"args": _list(it.args), "stdin": encode(it.stdin)} for it in inputs]
    for name, data in _events("/v1/map", request):
        if name == "result":
            yield from_json(data["error"]) if "error" in data else _output(data)


def _request(
    module: Module,
    args: Sequence[str],
    env: Mapping[str, str] | None,
    entry: str | None,
    timeout: float | None,
) -> dict[str, Any]:
    request = {
        "module": encode(module) if isinstance(module, bytes) else os.path.abspath(module),
        "args": _list(args),
        "env": dict(env or {}),
        "entry": entry,
        "timeout": timeout,
    }
    return {name: value for name, value in request.items() if value is not None}


def _list(args: Sequence[str]) -> list[str]:
    if isinstance(args, str):
        raise TypeError("`args` must be a list of strings")
    return list(args)


def _events(path: str, request: dict[str, Any]) -> Iterator[tuple[str, Any]]:
    """The events up to and including `end`."""
    with contextlib.closing(finish(_node.post(path, to_json(request), blocking=True))) as response:
        name = ""
        while name != "end":
            name, data = finish(response.event())
            if name == "error":
                raise from_json(data)
            yield name, data
        finish(response.drain())


def _output(data: dict[str, Any]) -> Output:
    stdout, stderr = untag(data["stdout"]), untag(data["stderr"])
    return Output(data["status"], data["trap"], stdout, stderr, data["origin"], data["id"])
