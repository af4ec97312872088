"""Measures how long a run stands still.

An answer is dated at the end of its run, so the node adds that time to its age.
"""

import threading
import time

# A busy machine can make a beat this late.
_MIN_SUSPENSION_SECONDS = 20


def now() -> float:
    """As `time.monotonic`, which a test may have frozen."""
    if hasattr(time, "clock_gettime"):
        return time.clock_gettime(time.CLOCK_MONOTONIC)
    return time.monotonic()


class Pauses:
    """Its clock may stop while the machine sleeps. The node notices that itself."""

    def __init__(self) -> None:
        self._began = self._since = now()
        self._seconds = 0.0
        self._is_paused = False
        self._has_beats = False
        self._lock = threading.RLock()

    def beat(self) -> None:
        """From the first beat on, a long gap means that the process was suspended."""
        self._add_gap()
        self._has_beats = True

    def set_paused(self, is_paused: bool) -> None:
        """Says whether the run waits for the consumer of its stream."""
        self._add_gap()
        self._is_paused = is_paused

    def query(self) -> str:
        """What a commit tells the node."""
        self._add_gap()
        return f"paused={self._seconds * 1000:.0f}&ran={(self._since - self._began) * 1000:.0f}"

    def _add_gap(self) -> None:
        with self._lock:
            gap = max(0, now() - self._since)
            self._since += gap
            if self._is_paused or (self._has_beats and gap > _MIN_SUSPENSION_SECONDS):
                self._seconds += gap
