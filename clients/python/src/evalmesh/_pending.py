"""What a running tool has begun, and may go on without.

Its result then depends on timing, as a fallback does, and must not be cached.
"""

import threading
from concurrent.futures import Future
from typing import Any


class Pending:
    def __init__(self) -> None:
        self.calls: set[object] = set()
        """The nested calls whose results the function has not been given."""
        self.tasks: set[Future[Any]] = set()
        """Its tasks in thread pools, which may not have reached their calls yet."""
        self.has_used_processes = False
        """Whether it has given work to other processes, whose calls only the node knows."""
        self.doubt: str | None = None
        """Another reason not to cache the result."""
        # Only the thread that has waited can end a wait. A callback may look at the outcome too.
        self._waits: set[tuple[Future[Any], int]] = set()
        self._has_timed_out = False

    def begin_wait(self, task: Future[Any]) -> None:
        self._waits.add((task, threading.get_ident()))

    def end_wait(self, task: Future[Any]) -> None:
        self._waits.discard((task, threading.get_ident()))

    def note_timeout(self) -> None:
        """Some wait has run out. It may have been for any of the open calls."""
        if self.calls or self.tasks:
            self._has_timed_out = True

    def why_not_cached(self, has_calls: bool) -> str | None:
        """Asked when the function has returned. `has_calls` says if it has made nested ones."""
        if self._waits or any(task.cancelled() or not task.done() for task in self.tasks.copy()):
            return "a task that it gave to a pool has not ended in time; wait for the task"
        if self._has_timed_out and has_calls:
            return "one of its timeouts expired during a nested call"
        return self.doubt
