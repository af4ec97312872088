"""Libraries that replace or start threads."""

import _thread
import queue

import pytest
from support import python

from evalmesh import CacheWarning, tool

pytestmark = pytest.mark.usefixtures("node")

# The first lines do what gevent and Sentry do to `threading`.
PATCHED_FIRST = """
import sys, threading
for name in [it for it in sys.modules if it.startswith("evalmesh")]: del sys.modules[name]
start, event, threading.Event = threading.Thread.start, threading.Event, int

def start_traced(thread):
    run = getattr(thread.run, "__func__", thread.run)
    thread.run = lambda: run(thread)
    start(thread)

threading.Thread.start = start_traced
import evalmesh
threading.Event = event

@evalmesh.tool(volatile=True)
def starts():
    thread = threading.Thread(target=print, args=["ran"])
    thread.start(), thread.join()

starts()
"""


def test_threads_run_if_another_library_has_patched_them_first():
    assert python(PATCHED_FIRST) == "ran\n"


def test_a_call_on_a_native_thread_keeps_the_running_tool_from_being_cached(monkeypatch):
    monkeypatch.setattr("evalmesh._workers._WITH_NATIVE_THREADS", ("_thread",))

    @tool(observed=True, version=1)
    def inner():
        pass

    @tool(observed=True, version=1, key=None)
    def outer():
        ids = queue.SimpleQueue()
        _thread.start_new_thread(lambda: ids.put(inner.answer().id), ())
        return ids.get(timeout=60)

    with pytest.warns(CacheWarning, match="thread calls `inner`"):
        answer = outer.answer()
    assert answer.value and not answer.id
