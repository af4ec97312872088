"""Claims a paid call again if the node ends while its function runs.

Otherwise the other machines that wait for the result would take the call for lost, and pay too.
"""

import contextlib
import contextvars
import functools
import threading
import time
from collections.abc import Callable

from . import _node
from ._errors import Error
from ._http import Body, Connection, finish

_CHECK_SECONDS = 0.1
# A busy machine can make a check this late.
_MIN_SUSPENSION_SECONDS = 20
# A node that ends at every start is not started for ever.
_MAX_RESUMPTIONS = 16
# The same for a caller that waits for another's run.
MAX_LOOKUPS = 8
# How long a caller that only waits leaves the next node to the one whose function runs.
HEAD_START_SECONDS = 1


class Watch:
    """Watches the connection of a claim on a thread, since the function may block its own."""

    def __init__(self, connection: Connection, body: Callable[[], Body]) -> None:
        self._has_ended = threading.Event()
        self._lock = threading.Lock()
        self._resumed: Connection | None = None
        self._body: Callable[[], Body] | None = body
        self._checked_at = time.monotonic()
        self._suspended = 0.0
        # A thread may inherit the context, where its waits would be timeouts of the outer tool.
        run = functools.partial(contextvars.Context().run, self._run, connection)
        # Without a thread, the call is made again at its end.
        with contextlib.suppress(RuntimeError):
            threading.Thread(target=run, name="evalmesh", daemon=True).start()

    def _run(self, connection: Connection) -> None:
        with contextlib.suppress(Error):
            for _ in range(_MAX_RESUMPTIONS):
                while not connection.is_broken():
                    self.suspended_seconds()
                    if self._has_ended.wait(_CHECK_SECONDS):
                        return
                if (body := self._describe()) is None:
                    return
                connection = finish(_node.post("/v1/calls", body, blocking=True))
                with self._lock:
                    if self._has_ended.is_set():
                        connection.close()
                        return
                    if self._resumed:
                        self._resumed.close()
                    self._resumed = connection

    def suspended_seconds(self) -> float:
        """For how long this process has stood still so far, as after Ctrl-Z."""
        with self._lock:
            gap = time.monotonic() - self._checked_at
            self._checked_at += gap
            if gap > _MIN_SUSPENSION_SECONDS:
                self._suspended += gap
            return self._suspended

    def _describe(self) -> Body | None:
        body = self._body
        return body() if body else None

    def end(self) -> Connection | None:
        """The response of the next node, if the call has been made again."""
        with self._lock:
            self._has_ended.set()
            # It holds the tool, which lookups would find for as long as the thread lingers.
            self._body = None
            resumed, self._resumed = self._resumed, None
        return resumed
