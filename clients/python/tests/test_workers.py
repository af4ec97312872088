"""Libraries that replace or start threads."""

import _thread
import asyncio
import queue
import sys
import threading
from pathlib import Path

import pytest
from support import output, python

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


GREEN = """
{patch}
import evalmesh, pathlib, warnings

@evalmesh.tool
def read(call, path):
    return call.read_text(path)

@evalmesh.tool(observed=True, version=1)
def outer():
    return {work}

with warnings.catch_warnings(record=True) as warned:
    for text in ("old", "newer"):
        pathlib.Path("a").write_text(text)
        print(outer())
print(any("call.ask" in str(it.message) for it in warned))
"""


@pytest.mark.parametrize(
    "work",
    [
        "gevent.spawn(read, 'a').get()",
        "eventlet.spawn(read, 'a').wait()",
        "read('script.py') and eventlet.spawn(lambda: read('a')).wait()",
    ],
)
def test_a_call_in_a_greenlet_leaves_no_stale_answer(work):
    patch = "import eventlet; eventlet.monkey_patch()"
    if "gevent" in work:
        patch = "import gevent.monkey; gevent.monkey.patch_all()"
    Path("script.py").write_text(GREEN.format(patch=patch, work=work))
    assert output(sys.executable, "script.py").split() == ["old", "newer", "True"]


@pytest.mark.parametrize("is_given", [False, True])
def test_a_call_in_an_older_thread_counts_only_if_it_has_the_code_of_the_run(is_given, recwarn):
    jobs, results = queue.Queue(), queue.Queue()

    @tool(observed=True, version=1)
    def inner():
        pass

    @tool(observed=True, version=1, key=None)
    def outer(is_given):
        jobs.put(is_given and (lambda: [inner()]))
        results.get(timeout=60)

    threading.Thread(target=lambda: results.put((jobs.get(timeout=60) or inner)())).start()
    assert (outer.answer(is_given).id is None) == is_given
    assert len(recwarn) == is_given


REENTERED = """
import asyncio, nest_asyncio
nest_asyncio.apply()
is_done = asyncio.Event()

@evalmesh.tool(pure=True)
def other():
    pass

@evalmesh.tool(observed=True, version=1)
def blocks():
    asyncio.run(is_done.wait())

async def beside():
    other(), is_done.set()

async def main():
    task = asyncio.ensure_future(beside())
    print(bool(blocks.answer().id))

asyncio.run(main())
"""


def test_the_other_tasks_of_a_loop_that_a_tool_enters_again_are_not_its_work():
    assert python(REENTERED) == "True\n"


@pytest.mark.parametrize("is_direct", [False, True])
def test_a_worker_that_an_earlier_run_has_started_may_call_for_a_later_one(is_direct):
    jobs, workers = asyncio.Queue(), []

    @tool(observed=True, version=1)
    async def inner(text):
        pass

    async def helper(text):
        await inner(text)

    async def work():
        await (await jobs.get())()
        jobs.task_done()

    @tool(observed=True, version=1, key=is_direct)
    async def outer(text):
        if workers:
            jobs.put_nowait(lambda: inner(text) if is_direct else helper(text))
            await jobs.join()
        else:
            workers.append(asyncio.create_task(work()))

    async def main():
        return [bool((await outer.answer(it)).id) for it in "ab"]

    with pytest.warns(CacheWarning, match="may have called `inner`"):
        assert asyncio.run(main()) == [True, False]


IN_PACKAGE = """
import eventlet, evalmesh

@evalmesh.tool(observed=True, version=1, tape="tape")
def outer():
    from . import read
    return eventlet.spawn(read, "a").wait()
"""
TAPED = """
import eventlet; eventlet.monkey_patch()
import sys
from agent.steps import outer

print(outer.options(policy=sys.argv[1])())
"""


def test_a_workers_call_of_a_relative_import_is_made_again_by_the_next_recording():
    Path("agent").mkdir()
    Path("agent/__init__.py").write_text(
        "import evalmesh\n@evalmesh.tool\ndef read(call, path): return call.read_text(path)"
    )
    Path("agent/steps.py").write_text(IN_PACKAGE)
    Path("script.py").write_text(TAPED)
    printed = ""
    for text, policy in [("old", "normal"), ("newer", "normal"), ("newest", "replay")]:
        Path("a").write_text(text)
        printed += output(sys.executable, "script.py", policy)
    assert printed.split() == ["old", "newer", "newer"]
