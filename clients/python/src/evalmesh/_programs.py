"""Runs wasm programs on the node and its fleet."""

import contextlib
import dataclasses
import math
import os
import time
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Literal

from . import _node, _runs, _strays
from ._concurrency import check_nesting, watch_futures
from ._errors import Error, NodeLost, ProgramError, Trap, Unavailable, from_json, warn_once
from ._http import Connection, finish
from ._paths import absolute, inodes, note_module, note_untracked
from ._values import untag

Module = str | os.PathLike[str] | bytes
Files = Mapping[str, str | bytes | os.PathLike[str]]
"""By their names in the program. A `str` is the content, and a `Path` names a file here."""
Directories = Mapping[str, str | os.PathLike[str]]
OnOutput = Callable[[Literal["stdout", "stderr"], bytes], object]

# The origin of a step that waits for no answer.
AT_ONCE = "memory"
# What a node of version 0.1 says.
_NO_INODES = "unknown field `inodes`"


@dataclasses.dataclass(frozen=True)
class Input:
    """One input of `map`."""

    args: Sequence[str] = ()
    """Appended to the common arguments."""
    stdin: str | bytes = b""
    files: Files = dataclasses.field(default_factory=dict, hash=False)
    """Added to the common files."""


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
    files: dict[str, bytes] = dataclasses.field(default_factory=dict, hash=False)
    """The files that the program has created or changed, by their names without a leading `/`."""


def run(
    module: Module,
    args: Sequence[str] = (),
    *,
    stdin: str | bytes = b"",
    env: Mapping[str, str] | None = None,
    entry: str | None = None,
    files: Files | None = None,
    dirs: Directories | None = None,
    timeout: float | None = None,
    cpu: float | None = None,
    memory: int | None = None,
    output: int | None = None,
    on: str | None = None,
    check: bool = False,
    on_output: OnOutput | None = None,
) -> Output:
    """Runs a wasm program, given as a path or as bytes, unless its outcome is cached.

    The program sees copies of `files`, and `dirs` read-only. Beyond `timeout` or `cpu` seconds, or
    `memory` or `output` bytes, `LimitExceeded` is raised. `on` is the machine that computes a miss.
    With `check`, a trap raises `Trap`; an exit status never raises. `on_output` gets the output
    while it is written.
    """
    request = _request(module, args, env, files, dirs)
    request |= _given(entry=entry, on=on) | _limits(timeout, cpu, memory, output)
    return finish(_run(request | {"stdin": _stdin(stdin)}, check, on_output, blocking=True))


async def arun(
    module: Module,
    args: Sequence[str] = (),
    *,
    stdin: str | bytes = b"",
    env: Mapping[str, str] | None = None,
    entry: str | None = None,
    files: Files | None = None,
    dirs: Directories | None = None,
    timeout: float | None = None,
    cpu: float | None = None,
    memory: int | None = None,
    output: int | None = None,
    on: str | None = None,
    check: bool = False,
    on_output: OnOutput | None = None,
) -> Output:
    """As `run`, for asyncio. Cancelling it stops the program, unless others wait for it."""
    request = _request(module, args, env, files, dirs)
    request |= _given(entry=entry, on=on) | _limits(timeout, cpu, memory, output)
    return await _run(request | {"stdin": _stdin(stdin)}, check, on_output, blocking=False)


def map(
    module: Module,
    inputs: Iterable[Input],
    args: Sequence[str] = (),
    *,
    env: Mapping[str, str] | None = None,
    entry: str | None = None,
    files: Files | None = None,
    dirs: Directories | None = None,
    timeout: float | None = None,
    cpu: float | None = None,
    memory: int | None = None,
    output: int | None = None,
    on: str | None = None,
    check: bool = False,
) -> Iterator[Output | Error]:
    """Runs a wasm program for each input, on the idle members of the fleet.

    Yields the outcomes in order, with an `Error` in the place of an input that has none. The
    options are those of `run`.
    """
    request = _request(module, args, env, files, dirs)
    request |= _given(entry=entry, on=on) | _limits(timeout, cpu, memory, output)
    request["inputs"] = _inputs(inputs)
    return _map(request, check)


def _map(request: dict[str, Any], check: bool) -> Iterator[Output | Error]:
    with contextlib.closing(finish(_start_map(request, blocking=True))) as response:
        while result := finish(_next_result(response, check)):
            yield result


def amap(
    module: Module,
    inputs: Iterable[Input],
    args: Sequence[str] = (),
    *,
    env: Mapping[str, str] | None = None,
    entry: str | None = None,
    files: Files | None = None,
    dirs: Directories | None = None,
    timeout: float | None = None,
    cpu: float | None = None,
    memory: int | None = None,
    output: int | None = None,
    on: str | None = None,
    check: bool = False,
) -> AsyncIterator[Output | Error]:
    """As `map`, for asyncio."""
    request = _request(module, args, env, files, dirs)
    request |= _given(entry=entry, on=on) | _limits(timeout, cpu, memory, output)
    request["inputs"] = _inputs(inputs)
    return _amap(request, check)


async def _amap(request: dict[str, Any], check: bool) -> AsyncIterator[Output | Error]:
    with contextlib.closing(await _start_map(request, blocking=False)) as response:
        while result := await _next_result(response, check):
            yield result


class Wait:
    """A wait for a program."""

    claim = None
    """Unlike the call of a tool, it has none."""
    origin: str | None = None
    """That of the answer, once it is there."""


@contextlib.contextmanager
def waiting() -> Iterator[Wait]:
    """Counts as a nested call of the running tool, which may give up on it after a timeout."""
    wait, began = Wait(), time.monotonic()
    run = _runs.parent()
    check_nesting(_strays.PROGRAM, [wait, *(run.stack() if run else [])])
    _strays.note_call(_strays.PROGRAM)
    if not run:
        yield wait
        return
    watch_futures()
    run.has_run_programs = True
    run.pending.calls.add(wait)
    run.pending.set_awaited(wait, True)
    try:
        yield wait
    except BaseException as error:
        # It was cancelled or interrupted. An `Error` has been noted already.
        if not isinstance(error, Error) and run.is_memoised and not run.is_closed:
            run.note_volatile()
        raise
    finally:
        run.pending.end_call(wait, wait.origin, time.monotonic() - began)


async def start(path: str, request: dict[str, Any], blocking: bool) -> Connection:
    """Sends the request of a program. The caller closes the response."""
    run = _runs.parent() or _runs.current.get()
    if run and (accept := run.accepted()):
        request = request | {"accept": accept}
    if run and (claim := run.claim_for_request()):
        path += f"?claim={claim}"
    try:
        return await _node.post(path, request, blocking)
    except Unavailable as error:
        raise _noted(NodeLost(str(error))) from error
    except Error as error:
        # The caller tries again without that field.
        if _NO_INODES not in str(error):
            _noted(error)
        raise


async def _start(route: str, request: dict[str, Any], blocking: bool) -> Connection:
    """As `start`. The node checks that it sees the same files at the request's paths."""
    directories = list(request.get("dirs", {}).values())
    files = [path for it in (request, *request.get("inputs", ())) for path in _paths_of(it)]
    module = [request["module"]] if isinstance(request["module"], str) else []
    if files or directories:
        note_untracked()
    try:
        checked = request | {"inodes": inodes(module + files, directories)}
        return await start(route, checked, blocking)
    except Error as error:
        if _NO_INODES not in str(error):
            raise
    return await start(route, request, blocking)


async def _start_map(request: dict[str, Any], blocking: bool) -> Connection:
    with waiting() as wait:
        response = await _start("/v1/map", request, blocking)
        wait.origin = AT_ONCE
    return response


def _paths_of(given: dict[str, Any]) -> set[str]:
    return {it["path"] for it in given.get("files", {}).values() if isinstance(it, dict)}


async def next_event(response: Connection) -> tuple[str, Any]:
    """The next event of a program, apart from warnings and errors. The last one is `end`."""
    while True:
        try:
            name, data = await response.event()
        except Unavailable as error:
            raise _noted(NodeLost(str(error))) from error
        if name == "error":
            raise _error(data)
        if name == "end":
            await response.drain()
        if name != "warning":
            return name, data
        warn_once(data["message"])


async def _run(
    request: dict[str, Any], check: bool, on_output: OnOutput | None, blocking: bool
) -> Output:
    seen = {"stdout": bytearray(), "stderr": bytearray()}
    with (
        waiting() as wait,
        contextlib.closing(await _start("/v1/programs", request, blocking)) as response,
    ):
        name = ""
        while name != "end":
            try:
                name, data = await next_event(response)
            except ProgramError as error:
                # A node that is lost cannot say what the program had written.
                # At a timeout it may have found the shorter output of an earlier call.
                is_timeout = getattr(error, "limit", None) == "timeout"
                least = len(seen["stdout"]) + len(seen["stderr"]) if is_timeout else 1
                if len(error.stdout) + len(error.stderr) < least:
                    error.stdout, error.stderr = bytes(seen["stdout"]), bytes(seen["stderr"])
                for channel in ("stdout", "stderr"):
                    if on_output and (rest := getattr(error, channel)[len(seen[channel]) :]):
                        on_output(channel, rest)
                raise
            if name == "restart" and on_output:
                raise Error("the output so far is void, because its producer has failed")
            if name == "chunk":
                chunk = untag(data["data"])
                seen[data["channel"]] += chunk
                if on_output:
                    on_output(data["channel"], chunk)
        wait.origin = data["origin"]
    outcome = _outcome(data, check)
    if isinstance(outcome, Trap):
        raise outcome
    return outcome


async def _next_result(response: Connection, check: bool) -> Output | Error | None:
    """`None` after the last one."""
    with waiting() as wait:
        name = ""
        while name not in ("end", "result"):
            name, data = await next_event(response)
        wait.origin = AT_ONCE if name == "end" else data.get("origin")
    if name == "end":
        return None
    return _error(data["error"]) if "error" in data else _outcome(data, check)


def _outcome(data: dict[str, Any], check: bool) -> Output | Trap:
    stdout, stderr = untag(data["stdout"]), untag(data["stderr"])
    if check and data["trap"] is not None:
        trap = Trap(f"trap: {data['trap']}", "trap")
        trap.stdout, trap.stderr = stdout, stderr
        return trap
    if "written" not in data:
        warn_once("the node is of version 0.1, and returns no files of programs; upgrade it")
    files = {file["path"]: untag(file["data"]) for file in data.get("written", ())}
    return Output(data["status"], data["trap"], stdout, stderr, data["origin"], data["id"], files)


def _noted(error: Error) -> Error:
    """An error is not cached, so neither is a tool that catches it."""
    for run in _runs.possibly_running():
        run.note_volatile()
    return error


def _error(data: dict[str, Any]) -> Error:
    error = _noted(from_json(data))
    if isinstance(error, ProgramError) and "stdout" in data:
        error.stdout, error.stderr = untag(data["stdout"]), untag(data["stderr"])
    return error


def _request(
    module: Module,
    args: Sequence[str],
    env: Mapping[str, str] | None,
    files: Files | None,
    dirs: Directories | None,
) -> dict[str, Any]:
    if not isinstance(module, bytes):
        note_module(module)
    return _given(
        module=module if isinstance(module, bytes) else absolute(module),
        args=_list(args),
        env={name: _text(value) for name, value in dict(env or {}).items()},
        files=_by_name("files", files, _content),
        dirs=_by_name("dirs", dirs, absolute),
    )


def _limits(
    timeout: float | None, cpu: float | None, memory: int | None, output: int | None
) -> dict[str, Any]:
    limits = _given(timeout=timeout, cpu=cpu, memory=memory, output=output)
    for name, value in limits.items():
        if not isinstance(value, int | float) or not 0 <= value < math.inf:
            raise Error(f"`{name}` must be a finite number from 0 on, not {value!r}", "invalid")
    return limits | {name: int(limits[name]) for name in ("memory", "output") if name in limits}


def _inputs(inputs: Iterable[Input]) -> list[dict[str, Any]]:
    listed = [_input(it) for it in inputs]
    paths = [path for it in listed for path in _paths_of(it)]
    if not isinstance(inputs, Sequence) and len(set(paths)) < len(paths):
        raise Error(
            "inputs name one path twice, and files are read only when their jobs start; "
            "give the contents, or a list of inputs if the file does not change",
            "invalid",
        )
    return listed


def _input(it: Input) -> dict[str, Any]:
    files = _by_name("files", it.files, _content)
    return _given(args=_list(it.args), stdin=_stdin(it.stdin), files=files)


def _given(**fields: Any) -> dict[str, Any]:
    """Leaves out what is `None`, since a node refuses the fields that it does not know."""
    return {name: value for name, value in fields.items() if value is not None}


def _by_name(
    option: str, values: Mapping[str, Any] | None, convert: Callable[[Any], Any]
) -> dict[str, Any] | None:
    if not values:
        return None
    if not isinstance(values, Mapping):
        raise TypeError(f"`{option}` must be a dictionary whose keys are the names in the program")
    return {os.fspath(name): convert(value) for name, value in values.items()}


def _text(value: str | os.PathLike[str]) -> str:
    return os.fspath(value) if isinstance(value, os.PathLike) else value


def _content(file: str | bytes | os.PathLike[str]) -> Any:
    return {"path": absolute(file)} if isinstance(file, os.PathLike) else _data(file)


def _stdin(data: str | bytes | None) -> bytes:
    return b"" if data is None else _data(data)


def _data(data: str | bytes) -> bytes:
    if isinstance(data, str):
        return data.encode()
    if not isinstance(data, bytes | bytearray | memoryview):
        raise TypeError(f"expected text or bytes, not {type(data).__name__}")
    return bytes(data)


def _list(args: Sequence[str]) -> list[str]:
    if isinstance(args, str):
        raise TypeError("`args` must be a list of strings")
    return [os.fspath(it) for it in args]
