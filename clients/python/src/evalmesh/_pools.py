"""Gives the task of a process pool the tape of the test that submits it.

A worker would otherwise keep the variables of the test in which it was started.
"""

import dataclasses
import os
import re
from collections.abc import Callable
from typing import Any

from . import _models
from ._tapes import MAY_BE_URL, Sessions, Tape

# The other variables that a tape may set.
_OF_TAPES = re.compile("^EVALMESH_(API|TAPE|PROXY)|_API_KEY$|^(no_proxy|NO_PROXY|NODE_OPTIONS)$")
# The tapes of this process that are in use. A forked worker has inherited them.
in_use: list[list[Tape]] = []


@dataclasses.dataclass
class Task:
    function: Callable[..., Any]
    sessions: Sessions
    tape: Tape | None
    variables: dict[str, str]

    @classmethod
    def of(cls, function: Callable[..., Any], sessions: Sessions, tape: Tape | None) -> "Task":
        variables = {name: os.environ[name] for name in _names()}
        return cls(function, sessions, tape, tape.for_child(variables) if tape else variables)

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        for tapes in in_use:
            tapes.clear()
        # The pool's initializer may have set variables of its own.
        inherited = self._of_a_tape({name: os.environ[name] for name in _names()})
        for name in inherited:
            del os.environ[name]
        for name in inherited | self._of_a_tape(self.variables):
            is_own_key = name.endswith("_API_KEY") and name in os.environ
            if name in self.variables and not is_own_key:
                os.environ[name] = self.variables[name]
        _models.install()
        _models.redirect = lambda url: self.sessions.redirect(url, self.tape)
        return self.function(*args, **kwargs)

    def _of_a_tape(self, variables: dict[str, str]) -> set[str]:
        if variables.get("EVALMESH_API_URL") != self.sessions.url:
            return set()
        marks = (self.sessions.url, "evalmesh-")
        return {
            name
            for name, value in variables.items()
            if name.upper().startswith(("EVALMESH", "NO_PROXY")) or any(it in value for it in marks)
        }


def _names() -> list[str]:
    return [it for it in os.environ if _OF_TAPES.search(it) or MAY_BE_URL.search(it)]
