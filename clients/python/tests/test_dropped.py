"""Calls that a tool leaves to its threads and processes, and then uses or drops."""

import asyncio
import concurrent.futures
import multiprocessing.pool
import sys
import threading
from pathlib import Path

import pytest
from support import python

from evalmesh import tool

pytestmark = pytest.mark.usefixtures("node")
sees_coroutines = pytest.mark.skipif(sys.version_info < (3, 11), reason="it cannot see them made")


class Daemon(threading.Thread):
    daemon = True


def in_thread(work, kind=threading.Thread, **attributes):
    results = []
    thread = kind(target=lambda: results.append(work()))
    for name, value in attributes.items():
        setattr(thread, name, value)
    thread.start()
    thread.join()
    return results[0]


@sees_coroutines
def test_a_coroutine_is_used_or_dropped_in_a_thread_as_in_its_tool():
    @tool(observed=True, version=1)
    async def bridged():
        return "answer"

    @tool(observed=True, version=1, key=None)
    def bridge(drops):
        if drops:
            return in_thread(lambda: bridged().close())
        coroutine = bridged()
        return in_thread(lambda: asyncio.run(coroutine))

    assert [bool(bridge.answer(drops).id) for drops in (False, True)] == [True, False]


def test_a_thread_that_only_inherits_to_be_a_daemon_is_nested():
    Path("below").mkdir()
    Path("below/file").touch()

    @tool(version=1)
    def sees_file(call):
        return call.exists("file")

    @tool(volatile=True, dir="below")
    def handle():
        return [in_thread(sees_file, **how) for how in ({}, {"daemon": True}, {"kind": Daemon})]

    with multiprocessing.pool.ThreadPool(1) as pool:
        assert pool.apply(handle) == [True, False, False]


@pytest.mark.filterwarnings("ignore:the result of")
@pytest.mark.parametrize("count", [0, 1, 2])
def test_leaving_a_result_counts_as_a_deadline(count):
    @tool(observed=True, version=1, name=f"one of {count}")
    def one(number):
        return number

    @tool(observed=True, version=1, key=count, name=f"takes {count}")
    def takes():
        with concurrent.futures.ThreadPoolExecutor() as pool:
            tasks = [pool.submit(one, 1), pool.submit(one, 2)]
            tasks[0].number = "the program's own"
            return [it.result() for it in tasks[:count]]

    assert bool(takes.answer().id) == (count == 2)


LOOKS = """
import concurrent.futures as futures, contextlib, multiprocessing.connection, queue, threading

fork = multiprocessing.get_context("fork")
has_begun, may_end, manager = fork.Semaphore(0), fork.Semaphore(0), fork.Manager()

@evalmesh.tool(observed=True, version=1)
def gated(how): has_begun.release(), may_end.acquire()

@evalmesh.tool(observed=True, version=1)
def looks(how):
    with futures.ThreadPoolExecutor() as pool:
        task = pool.submit(gated, how)
        has_begun.acquire()
        if how == "task": task.running()
        if how == "thread": [it.is_alive() for it in threading.enumerate()]
        if how == "pipe": multiprocessing.connection.wait(fork.Pipe(), 0.01)
        if how == "event": manager.Event().wait(0.01)
        with contextlib.suppress(queue.Empty):
            if how == "queue": manager.Queue().get(timeout=0.01)
        may_end.release()

print([it for it in ("task", "thread", "pipe", "event", "queue", "not") if looks.answer(it).id])
"""


def test_looks_and_waits_during_a_slow_call_count():
    assert python(LOOKS) == "['not']\n"


DROPS_FIRST_CALL = """
import asyncio, contextlib, multiprocessing

@evalmesh.tool(observed=True, version=1)
async def first(): pass

@evalmesh.tool(observed=True, version=1)
async def shields():
    task = asyncio.create_task(first())
    with contextlib.suppress(TimeoutError): await asyncio.wait_for(asyncio.shield(task), 0)
    await task

@evalmesh.tool(observed=True, version=1)
def forks():
    process = multiprocessing.get_context("fork").Process(target=lambda: first().close())
    process.start(), process.join()

print(asyncio.run(shields.answer()).id, forks.answer().id)
"""


@sees_coroutines
def test_the_first_call_of_a_process_counts_as_dropped():
    assert python(DROPS_FIRST_CALL) == "None None\n"


@pytest.mark.filterwarnings("ignore:the result of")
def test_a_timeout_of_imap_counts_unless_its_result_is_taken():
    @tool(observed=True, version=1)
    def maps(asks_again):
        may_end = threading.Event()
        with multiprocessing.pool.ThreadPool(1) as pool:
            results = pool.imap(may_end.wait, [None])
            with pytest.raises(multiprocessing.TimeoutError):
                results.next(0.001)
            may_end.set()
            return asks_again and list(results)

    assert [bool(maps.answer(it).id) for it in (False, True)] == [False, True]
