"""Timeouts, and the tasks of thread pools."""

import asyncio
import concurrent.futures
import contextlib
import inspect
import sys
import threading

import pytest

from evalmesh import tool

pytestmark = pytest.mark.usefixtures("node")


@pytest.mark.skipif(sys.version_info < (3, 11), reason="it cannot see that a coroutine is made")
@pytest.mark.parametrize("is_stream", [False, True])
def test_a_deadline_that_has_passed_is_not_cached(is_stream):
    budgets = [30, 0]

    @tool(observed=True, version=1)
    async def punctual():
        return "answer"

    @tool(observed=True, version=1)
    async def punctual_items():
        yield "answer"

    @tool(observed=True, version=1, key=is_stream)
    async def hurried():
        with contextlib.suppress(TimeoutError):
            if not is_stream:
                return await asyncio.wait_for(punctual(), budgets.pop())
            items = punctual_items()
            return await asyncio.wait_for(anext(items), budgets.pop()) + await anext(items, "")

    assert inspect.iscoroutinefunction(punctual) and inspect.iscoroutinefunction(punctual.answer)
    assert [asyncio.run(hurried()) for _ in range(3)] == [None, "answer", "answer"]


@pytest.mark.skipif(sys.version_info < (3, 11), reason="tasks do not count their cancellations")
def test_a_cancellation_that_is_caught_is_not_cached():
    @tool(observed=True, version=1)
    async def so_far():
        asyncio.current_task().cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.sleep(30)
        return "half"

    with pytest.warns(match="its task was cancelled"):
        assert asyncio.run(so_far.answer()).id is None


@pytest.mark.parametrize("how", ["times out", "cancels", "peeks", "asks again"])
def test_a_task_that_was_given_up_counts_although_it_ends(how):
    has_begun, may_end = threading.Event(), threading.Event()

    @tool(observed=True, version=1, key=how)
    def impatient():
        with concurrent.futures.ThreadPoolExecutor() as pool:
            task = pool.submit(lambda: (has_begun.set(), may_end.wait()))
            task.add_done_callback(lambda it: it.exception())
            has_begun.wait()
            with contextlib.suppress(concurrent.futures.TimeoutError):
                wait = task.exception if how == "peeks" else task.result
                task.cancel() if how == "cancels" else wait(0)
            may_end.set()
        return task.result() if how == "asks again" else None

    if how == "asks again":
        assert impatient.answer().id
    else:
        with pytest.warns(match="has not ended in time"):
            assert impatient.answer().id is None


def test_the_callback_of_a_task_is_part_of_the_run():
    may_end = threading.Event()
    clock = tool(volatile=True, name="clock")(lambda: None)

    @tool(observed=True, version=1, key=None)
    def called_back():
        with concurrent.futures.ThreadPoolExecutor() as pool:
            pool.submit(may_end.wait).add_done_callback(lambda _: clock())
            may_end.set()

    assert called_back.answer().id is None
