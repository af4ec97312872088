"""Calls that begin while their tool ends, or later."""

import asyncio
import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from evalmesh import CacheWarning, _permits, tool

pytestmark = [pytest.mark.usefixtures("node"), pytest.mark.filterwarnings("ignore:the result of")]
below = tool(observed=True, version=1, key=None, dir="below")


@pytest.fixture
def finds_file():
    Path("below").mkdir()
    Path("below/file").touch()
    return tool(version=1, name="finds_file")(lambda call: call.exists("file"))


def test_the_work_that_a_tool_returns_keeps_its_directory(finds_file):
    has_returned = threading.Event()

    async def look():
        return finds_file()

    @below
    def returns(kind):
        if kind == "thread":
            return pool.submit(lambda: has_returned.wait() and finds_file())
        return {"task": asyncio.create_task, "shield": asyncio.shield}[kind](look())

    @below
    async def returns_later():
        return look()

    async def main():
        return [await returns("shield"), await returns("task"), await (await returns_later())]

    assert asyncio.run(main()) == [True] * 3
    with ThreadPoolExecutor() as pool:
        future = returns("thread")
        has_returned.set()
        assert future.result()


@pytest.mark.parametrize("kind", ["task", "executor", "thread", "returned"])
def test_other_work_that_outlives_its_tool_gets_a_warning(finds_file, kind):
    jobs, has_ended = [], threading.Event()

    async def look():
        if kind == "executor":
            return await asyncio.get_running_loop().run_in_executor(None, finds_file)
        return finds_file()

    @tool(volatile=True, dir="below", name=kind)
    def starts():
        if kind == "returned":
            inner = tool(volatile=True, name="inner")(lambda: asyncio.create_task(look()))
            return jobs.append(inner())
        if kind != "thread":
            return jobs.append(asyncio.create_task(look()))
        thread = threading.Thread(target=lambda: has_ended.wait() and finds_file())
        thread.start()
        return jobs.append(asyncio.to_thread(thread.join))

    async def main():
        starts()
        has_ended.set()
        return await jobs[0]

    with pytest.warns(CacheWarning, match=f"does not get the `dir` of `{kind}`"):
        assert not asyncio.run(main())


def test_a_stream_tidies_up_in_its_directory_however_it_ends(finds_file):
    seen, left = [], []

    @below
    def tidies():
        try:
            yield
        except BaseException as error:
            seen.append((type(error), finds_file()))
            raise

    @tool(volatile=True, dir="below")
    async def tidies_async():
        try:
            yield
        except BaseException as error:
            seen.append((type(error), finds_file()))
            raise

    async def main():
        with contextlib.suppress(asyncio.CancelledError):
            async with contextlib.asynccontextmanager(tidies_async)():
                raise asyncio.CancelledError
        # The loop closes them in any order.
        for _ in range(12):
            left.append(tidies_async())
            await anext(left[-1])
        await left[0].aclose()

    with contextlib.suppress(SystemExit), contextlib.contextmanager(tidies)():
        raise SystemExit
    asyncio.run(main())
    next(tidies())
    ends = [SystemExit, asyncio.CancelledError] + [GeneratorExit] * 13
    assert seen == [(it, True) for it in ends]


def test_a_returned_coroutine_keeps_to_the_limit_of_calls(monkeypatch):
    monkeypatch.setattr(_permits, "_SHARED_PLACES", 1)
    monkeypatch.setattr(_permits, "_OWN_PLACES", 0)
    running = []

    @tool(volatile=True)
    async def counts():
        running.append(None)
        await asyncio.sleep(0.05)
        count = len(running)
        running.pop()
        return count

    @tool(volatile=True)
    def decorated():
        return counts()

    @tool(volatile=True)
    async def outer():
        return await decorated()

    async def main():
        return await asyncio.gather(*(it() for it in [decorated, outer] * 3))

    assert asyncio.run(main()) == [1] * 6


@pytest.mark.parametrize("owner", ["inner", "outer"])
def test_a_task_keeps_its_directory_when_another_tool_passes_it_on(finds_file, owner):
    def define(name, function):
        return tool(volatile=True, name=name, **{"dir": "below"} if name == owner else {})(function)

    async def look():
        return finds_file()

    inner = define("inner", lambda: asyncio.create_task(look()))
    outer = define("outer", lambda: asyncio.wait_for(inner(), 30))

    async def main():
        return await asyncio.create_task(outer())

    assert asyncio.run(main())
