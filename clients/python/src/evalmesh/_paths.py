"""The paths that a client gives to the node, which then reads the files itself."""

import contextlib
import os
import re

from . import _runs
from ._errors import Error, warn_once


def absolute(path: str | os.PathLike[str]) -> str:
    if not os.fspath(path):
        raise Error("a path is empty; the working directory is `.`", "invalid")
    # Not `abspath`, which takes `link/..` for the directory of the link.
    return os.fspath(path) if os.path.isabs(path) else os.path.join(os.getcwd(), path)


def normal(path: str | os.PathLike[str]) -> str:
    """As `abspath`, but a path with `link/..` is left for the system to resolve."""
    if ".." not in os.fspath(path):
        return os.path.abspath(path)
    found = os.sep
    for part in absolute(path).split(os.sep):
        if part == ".." and os.path.islink(found):
            return absolute(path)
        found = os.path.normpath(os.path.join(found, part))
    return found


def inodes(files: list[str], directories: list[str]) -> dict[str, str]:
    """What this process finds at its paths. In a container the node may find something else."""
    found = dict.fromkeys([*files, *directories, *_mounts_below(directories)], "none")
    for path in found:
        with contextlib.suppress(OSError):
            status = os.stat(path)
            found[path] = f"{status.st_dev}:{status.st_ino}"
    return found


def _mounts_below(directories: list[str]) -> list[str]:
    prefixes = tuple(os.path.join(os.path.realpath(it), "") for it in directories)
    if not prefixes or not os.path.exists("/proc/self/mounts"):
        return []
    with open("/proc/self/mounts", encoding="utf-8", errors="replace") as table:
        escaped = [line.split(" ")[1] for line in table]
    points = (re.sub(r"\\(\d{3})", lambda it: chr(int(it[1], 8)), point) for point in escaped)
    return [point for point in points if point.startswith(prefixes)]


def note_module(path: str | os.PathLike[str]) -> None:
    """Makes a wasm module an input of the tool that runs it."""
    for run in _runs.possibly_running():
        run.note_module(os.fspath(path))


def note_untracked() -> None:
    """A program's files are no inputs of the tool that runs it, whose answer would go stale."""
    note_uncached("gives paths to a program; give the contents, read through its `Call`")


def note_uncached(reason: str) -> None:
    for run in _runs.possibly_running():
        run.note_volatile()
        warn_once(f"a tool is not cached if it {reason}")
