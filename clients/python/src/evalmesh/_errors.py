"""Exceptions and warnings."""

import os
import sys
import warnings
from typing import Any


class Error(Exception):
    """The node refused or failed a request. `kind` is the API's name for the reason."""

    def __init__(self, message: str, kind: str = "node") -> None:
        super().__init__(message)
        self.kind = kind


class Missing(Error):
    """The policy forbids running the tool, and no answer is cached."""


class Unavailable(Error):
    """No node can be reached, or the connection to it broke."""


class Unresponsive(Unavailable):
    """The node's process exists, and does not run."""


class ProgramError(Error):
    """A program did not run to its end. `stdout` and `stderr` are what it had written by then."""

    stdout: bytes = b""
    stderr: bytes = b""


class LimitExceeded(ProgramError):
    """The program was stopped at a `limit`, such as `timeout`, `cpu`, `memory` or `output`."""

    limit: str = ""


class Trap(ProgramError):
    """The program crashed, as it would on every machine."""


class NodeLost(ProgramError, Unavailable):
    """The node that was to run the program has ended, or cannot be reached."""


class CacheWarning(UserWarning):
    """A call is not cached, or may share its answers with another function."""


def from_json(error: dict[str, Any]) -> Error:
    if error.get("cause") == "limit":
        exceeded = LimitExceeded(error["message"], error["kind"])
        exceeded.limit = error["limit"]
        return exceeded
    if error.get("cause") == "lost":
        return NodeLost(error["message"], error["kind"])
    return (Missing if error["kind"] == "missing" else Error)(error["message"], error["kind"])


_warned: dict[str, object] = {}


def warn_once(message: str) -> None:
    """Warns once per process, at the innermost frame outside this package."""
    mine = object()
    if _warned.setdefault(message, mine) is not mine:
        return
    frame, level = sys._getframe(), 1
    while frame.f_back and os.path.dirname(frame.f_code.co_filename) == os.path.dirname(__file__):
        frame, level = frame.f_back, level + 1
    warnings.warn(message, CacheWarning, stacklevel=level)
