"""A call does not wait for one that cannot go on."""

import asyncio

import pytest

from evalmesh import tool

pytestmark = pytest.mark.usefixtures("node")


def test_a_call_gets_a_place_although_all_others_wait_for_its_semaphore():
    limit = asyncio.Semaphore(4)

    @tool(volatile=True)
    async def model():
        return 1

    async def ask():
        async with limit:
            return await model()

    summary = tool(volatile=True, name="summary")(ask)

    @tool(volatile=True)
    async def report():
        return sum(await asyncio.gather(summary(), ask()))

    async def main():
        return await asyncio.wait_for(asyncio.gather(*(report() for _ in range(210))), 120)

    assert asyncio.run(main()) == [2] * 210


@tool(observed=True, version=1)
async def letters(case):
    for it in "ab":
        yield it


async def read(case, error=None):
    stream, items = letters(case), []
    async for it in stream:
        if error:
            raise error
        items.append(it)
    return items


@pytest.mark.parametrize("error", [ConnectionError, asyncio.CancelledError])
def test_the_kept_error_of_a_task_does_not_keep_the_claim_of_its_stream(error):
    async def main():
        with pytest.raises(error) as _kept:
            await asyncio.create_task(read(error.__name__, error))
        return await asyncio.wait_for(read(error.__name__), 30)

    assert asyncio.run(main()) == ["a", "b"]


def test_a_stream_on_a_closed_loop_does_not_keep_its_claim():
    loop, left = asyncio.new_event_loop(), letters("closed")
    loop.run_until_complete(anext(left))
    loop.close()
    assert asyncio.run(asyncio.wait_for(read("closed"), 30)) == ["a", "b"]


def test_a_hit_can_be_read_on_one_loop_after_another():
    items, hit = asyncio.run(read("loops")), letters("loops")
    for item in [*items, None]:
        loop = asyncio.new_event_loop()
        assert loop.run_until_complete(anext(hit, None)) == item
        loop.close()


def test_the_kept_error_of_a_tool_does_not_keep_the_claim_of_its_stream():
    @tool(volatile=True)
    async def passes_on():
        async for it in letters("tool"):
            yield it

    @tool(volatile=True)
    async def fails():
        stream = passes_on()
        raise ValueError(await asyncio.wait_for(anext(stream), 30))

    async def main():
        with pytest.raises(ValueError) as _kept:
            await fails()
        return await read("tool")

    assert asyncio.run(main()) == ["a", "b"]


def test_a_refresh_that_was_left_and_then_finished_is_recorded():
    async def finish():
        return [it async for it in refresh]

    loop, refresh = asyncio.new_event_loop(), letters.options(policy="write-only")("refresh")
    loop.run_until_complete(anext(refresh))
    loop.close()
    assert asyncio.run(finish()) == ["b"]
    assert letters.options(max_age=float("inf")).forget("refresh")


def test_a_failed_tool_leaves_a_stream_to_the_task_that_still_reads_it():
    has_item, has_failed, tasks = asyncio.Event(), asyncio.Event(), []

    async def show():
        async for _ in letters("live"):
            has_item.set()
            await has_failed.wait()

    @tool(volatile=True)
    async def fails():
        tasks.append(asyncio.create_task(show()))
        raise ValueError(await has_item.wait())

    async def main():
        with pytest.raises(ValueError):
            await fails()
        has_failed.set()
        await tasks[0]

    asyncio.run(main())
    assert letters.forget("live")


@pytest.mark.parametrize("age", [float("nan"), "1h"])
def test_an_age_that_is_no_number_is_refused_by_name(age):
    with pytest.raises(TypeError, match="`max_age` is"):
        letters.options(max_age=age)
