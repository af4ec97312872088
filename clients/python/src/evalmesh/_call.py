"""`Call`, through which a running tool reads its inputs."""

import contextvars
import io
import os
import random
import re
import time
import typing
from collections.abc import Callable, Iterator
from typing import Any, ParamSpec, TypeVar

from . import _paths, _runs
from ._values import tag_bytes, untag

P = ParamSpec("P")
T = TypeVar("T")
StrPath = str | os.PathLike[str]

_GLOB_PART = re.compile(r"(?<![^/])\*\*(?:/|$)|\[[^\]]+\]|\{[^{}]*\}|\\?.", re.DOTALL)


class Call:
    """Gives a tool tracked access to files and variables. It runs again when one of them changes.

    Paths must be inside the tool's directory. The methods block, as those of `pathlib` do.
    """

    def __init__(
        self,
        track: Callable[[dict[str, Any]], Any],
        context: Callable[[], contextvars.Context],
    ) -> None:
        self._track, self._context = track, context

    def read_bytes(self, path: StrPath) -> bytes:
        """The content of a file."""
        return self._read("file", path)  # type: ignore[no-any-return]

    def read_text(self, path: StrPath, encoding: str = "utf-8", errors: str = "strict") -> str:
        """The content of a text file, with newlines translated as by `open`."""
        return io.TextIOWrapper(io.BytesIO(self.read_bytes(path)), encoding, errors).read()

    def exists(self, path: StrPath) -> bool:
        """Whether there is a file or directory at a path."""
        return self._read("exists", path)  # type: ignore[no-any-return]

    def glob(self, pattern: str) -> list[str]:
        """The sorted paths that match a pattern such as `src/**/*.py`."""
        return self._read("glob", pattern)  # type: ignore[no-any-return]

    def list(self, path: StrPath = ".") -> list[str]:
        """The sorted names in a directory. Those of subdirectories end with a slash."""
        return self._read("list", path)  # type: ignore[no-any-return]

    def env(self, name: str) -> str | None:
        """An environment variable of this process."""
        value = os.environ.get(name)
        self._track({"kind": "env", "name": name, "value": sendable(value)})
        return value

    def now(self) -> float:
        """`time.time()`. A call that asks for it is not cached."""
        self._track({"kind": "volatile"})
        return time.time()

    def random(self) -> float:
        """`random.random()`. A call that asks for it is not cached."""
        self._track({"kind": "volatile"})
        return random.random()

    def ask(self, tool: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Calls another tool from a thread that this one has not started or given a task."""
        context = self._context()
        result = context.run(tool, *args, **kwargs)
        return typing.cast(T, _runs.continue_in(context[_runs.current], result))

    def _read(self, kind: str, path: StrPath) -> Any:
        path = os.fspath(path)
        outcome = self._track({"kind": kind, "path": path})
        if failure := outcome.get("failure"):
            number = failure["errno"]
            raise (
                OSError(number, os.strerror(number), path)
                if number
                else OSError(failure["message"])
            )
        return untag(outcome["value"])


def sendable(value: str | None) -> str | None:
    """What stands for the value of a variable, which need not be UTF-8. No real one has a NUL."""
    return f"\0{value!a}" if value and re.search("[\ud800-\udfff]", value) else value


def read_locally(directory: str, kind: str, path: str) -> dict[str, Any]:
    """What the node would answer to a read."""
    full = os.path.abspath(os.path.join(directory, path))
    try:
        if kind == "glob":
            if path.startswith("/"):
                raise OSError("a pattern must be relative to the tool's directory")
            return {"value": sorted(_glob(directory, path))}
        if not os.path.join(full, "").startswith(os.path.join(os.path.abspath(directory), "")):
            raise OSError(f"{path} is outside of {directory}")
        full = _paths.normal(os.path.join(directory, path))
        if kind == "exists":
            return {"value": os.path.exists(full + "/" * path.endswith(("/", "/.")))}
        if kind == "list":
            with os.scandir(full) as entries:
                return {"value": sorted(it.name + "/" * it.is_dir() for it in entries)}
        with open(full, "rb") as file:
            return {"value": tag_bytes(file.read())}
    except OSError as error:
        return {"failure": {"errno": error.errno, "message": str(error)}}


def _glob(directory: str, pattern: str) -> Iterator[str]:
    pattern = re.sub(r"^(\./)+", "", pattern)
    matches = re.compile(_translate(pattern), re.DOTALL).fullmatch
    prefix = re.split(r"[*?[{\\]", pattern)[0].rpartition("/")[0]
    fixed, is_recursive, _ = pattern.partition("**")
    for parent, directories, files in os.walk(os.path.join(directory, prefix), followlinks=True):
        inside = os.path.join(parent, "").removeprefix(os.path.join(directory, ""))
        paths = (inside + it for it in directories + files)
        yield from filter(matches, (path.replace(os.sep, "/") for path in paths))
        if inside.count(os.sep) >= fixed.count("/"):
            real = (it for it in directories if not os.path.islink(os.path.join(parent, it)))
            directories[:] = list(real) if is_recursive else []


def _translate(pattern: str) -> str:
    """The regular expression for a glob pattern."""
    wildcards = {"**/": "(?:.*/)?", "**": ".*", "*": "[^/]*", "?": "[^/]"}

    def translate(match: re.Match[str]) -> str:
        part = match[0]
        if len(part) > 1 and part[0] == "[":
            return re.sub(r"^\[!", "[^", part.replace("\\", r"\\"))
        if len(part) > 1 and part[0] == "{":
            return f"(?:{'|'.join(map(_translate, part[1:-1].split(',')))})"
        return wildcards.get(part) or re.escape(part[-1])

    return _GLOB_PART.sub(translate, pattern)
