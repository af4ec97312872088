"""Claims a paid call again if the node ends while its function runs.

Otherwise the other machines that wait for the result would take the call for lost, and pay too.
"""

import contextlib
import contextvars
import functools
import threading
from collections.abc import Callable

from . import _node
from ._errors import Error
from ._http import Body, Connection, finish
from ._pauses import Pauses

CHECK_SECONDS = 0.1
# A node that ends at every start is not started for ever.
_MAX_RESUMPTIONS = 16
# The same for a caller that waits for another's run.
MAX_LOOKUPS = 8
# The same for a run that has ended.
MAX_COMMITS = 4
# How long a caller that only waits leaves the next node to the one whose function runs.
HEAD_START_SECONDS = 1


class Watch:
    """Watches the connection of a claim on a thread, since the function may block its own."""

    def __init__(self, connection: Connection, body: Callable[[], Body], pauses: Pauses) -> None:
        self._pauses = pauses
        self._has_ended = threading.Event()
        self._lock = threading.Lock()
        self._is_resuming = False
        self._resumed: Connection | None = None
        self._body: Callable[[], Body] | None = body
        # A thread may inherit the context, where its waits would be timeouts of the outer tool.
        run = functools.partial(contextvars.Context().run, self._run, connection)
        # Without a thread, the call is made again at its end.
        with contextlib.suppress(RuntimeError):
            threading.Thread(target=run, name="evalmesh", daemon=True).start()

    def _run(self, connection: Connection) -> None:
        try:
            self._watch(connection)
        finally:
            self._is_resuming = False

    def _watch(self, connection: Connection) -> None:
        with contextlib.suppress(Error):
            for _ in range(_MAX_RESUMPTIONS):
                while not connection.is_broken():
                    self._pauses.beat()
                    if self._has_ended.wait(CHECK_SECONDS):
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
                    self._resumed, self._is_resuming = connection, False

    def _describe(self) -> Body | None:
        with self._lock:
            body = self._body
            self._is_resuming = body is not None
        return body() if body else None

    def wind_down(self) -> bool:
        """Begins no further request. Returns whether one is under way, which `end` would drop."""
        with self._lock:
            self._body = None
            return self._is_resuming

    def end(self) -> Connection | None:
        """The response of the next node, if the call has been made again."""
        with self._lock:
            self._has_ended.set()
            # It holds the tool, which lookups would find for as long as the thread lingers.
            self._body = None
            resumed, self._resumed = self._resumed, None
        return resumed
