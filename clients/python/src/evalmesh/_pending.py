"""What a running tool has begun, and may go on without.

Its result then depends on timing, as a fallback does, and must not be cached.
"""

import mmap
import threading
from concurrent.futures import Future
from typing import Any

# The variable that marks an entry of a tape as one for replays only.
DOUBT = "a nested call may have timed out"
# A hit that takes longer has waited, as for the run of another caller.
_MAX_HIT_SECONDS = 0.1
# The positions of the flags in `Pending.shared`.
_SLOW_CALL, _TIMER = 0, 1


class Pending:
    def __init__(self) -> None:
        self.calls: set[object] = set()
        """The nested calls whose results the function has not been given."""
        self._tasks: dict[Future[Any], int] = {}
        """Its tasks in pools that have not ended, each with the thread that has submitted it."""
        self.polled: set[Future[Any]] = set()
        """Those that it has asked whether they are done. Others may only log, for example."""
        self.taken: set[int] = set()
        """The numbers of the tasks whose results it has taken."""
        self._slow_results: set[int] = set()
        """The numbers of those that have returned a value, maybe that of a slow call."""
        self.awaited: set[object] = set()
        """The calls that are at work. A stream rests between its items."""
        self.slow_calls = 0
        self.shared: mmap.mmap | None = None
        """Exists once it has given work to other processes. Forked ones set flags in it."""
        self.doubt: str | None = None
        """Another reason not to cache the result."""
        # Only the thread that has waited can end a wait. A callback may look at the outcome too.
        self._waits: set[tuple[object, int]] = set()
        self._has_timed_out = False
        self._has_timer_fired = False
        self._flags_above: list[mmap.mmap] = []

    def note_process(self) -> None:
        if self.shared is None:
            memory = mmap.mmap(-1, 2)
            # Another thread may have made one meanwhile.
            self.shared = self.shared or memory

    def for_worker(self) -> "Pending":
        own = Pending()
        own._flags_above = self._flags()
        return own

    def _flags(self) -> list[mmap.mmap]:
        return self._flags_above + ([self.shared] if self.shared else [])

    def set_awaited(self, call: object, is_awaited: bool) -> None:
        if is_awaited:
            self.awaited.add(call)
        else:
            self.awaited.discard(call)

    def end_call(self, call: object, origin: str | None, lookup_seconds: float) -> None:
        if origin not in ("memory", "disk") or lookup_seconds > _MAX_HIT_SECONDS:
            self.slow_calls += 1
            for flag in self._flags():
                flag[_SLOW_CALL] = 1
        self.set_awaited(call, False)
        self.calls.discard(call)

    def add_task(self, task: Future[Any], number: int) -> None:
        self._tasks[task], slow_calls = threading.get_ident(), self.slow_calls

        def end(task: Future[Any]) -> None:
            del self._tasks[task]
            # The task's own methods would count this as the run's look at it.
            has_ended_well = not task.cancelled() and Future.exception(task) is None
            may_be_slow = self.shared or self.slow_calls > slow_calls
            if may_be_slow and has_ended_well and Future.result(task) is not None:
                self._slow_results.add(number)

        task.add_done_callback(end)

    def begin_wait(self, task: object) -> None:
        self._waits.add((task, threading.get_ident()))

    def end_wait(self, task: object) -> None:
        self._waits.discard((task, threading.get_ident()))

    def note_timer(self) -> None:
        """A timer has fired, or a wait has ended as if by one. The run may only have slept."""
        if self.awaited or self.shared:
            self._has_timer_fired = True

    def note_deadline(self, slow_calls_before: int) -> None:
        """A timeout has expired. Calls that have ended may have used up its time."""
        if self.slow_calls > slow_calls_before:
            self._has_timer_fired = True

    def note_timeout(self) -> None:
        """Some wait has run out. It may have been for any call, or for any task of this thread."""
        self.note_timer()
        if self.calls:
            self._has_timed_out = True
        for task, thread in self._tasks.copy().items():
            if thread == threading.get_ident():
                self.begin_wait(task)

    def note_timeout_for_process(self) -> None:
        if self.shared:
            self.doubt = "it has stopped waiting for one of its processes"

    def why_not_cached(self) -> str | None:
        """Asked when the function has returned."""
        if self._waits or not all(map(Future.done, self.polled.copy())):
            return "a task that it gave to a pool has not ended in time; wait for its result"
        if self._has_timed_out:
            return "one of its timeouts expired during a nested call"
        return self.doubt

    def may_have_timed_out(self) -> bool:
        flags = self.shared or bytes(2)
        # That shows a deadline, however it was kept.
        has_left_result = self._slow_results - self.taken
        has_timer_fired = self._has_timer_fired or flags[_TIMER] or has_left_result
        return bool(has_timer_fired and (self.slow_calls or flags[_SLOW_CALL]))

    def report_timer(self) -> None:
        """Asked of a worker's copy when its task has ended."""
        if self.may_have_timed_out():
            for flag in self._flags_above:
                flag[_TIMER] = 1
