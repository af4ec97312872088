"""Timeouts, threads and pools."""

import asyncio
import concurrent.futures
import contextlib
import contextvars
import datetime
import inspect
import multiprocessing.pool
import sys
import threading
import time
from pathlib import Path

import joblib
import pytest
from support import python
from tornado import gen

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


@pytest.mark.parametrize("how", ["join", "wait", "shield", "asyncio.wait", "sleep"])
def test_a_timeout_counts_although_its_call_ends(how):
    has_begun, may_end = threading.Event(), threading.Event()

    @tool(observed=True, version=1, key=how, name=f"slow for {how}")
    def slow():
        has_begun.set()
        may_end.wait()

    @tool(observed=True, version=1, key=how)
    async def falls_back():
        thread, never = threading.Thread(target=slow), asyncio.Future()
        thread.start()
        has_begun.wait()
        if how == "join":
            thread.join(0.01)
        elif how == "wait":
            concurrent.futures.wait([concurrent.futures.Future()], 0.01)
        elif how == "shield":
            with contextlib.suppress(asyncio.TimeoutError):
                await asyncio.wait_for(asyncio.shield(never), 0.01)
        else:
            await (asyncio.sleep(0.01) if how == "sleep" else asyncio.wait([never], timeout=0.01))
        may_end.set()
        thread.join()

    with pytest.warns(match="a timer fired" if how == "sleep" else "expired during a nested call"):
        assert asyncio.run(falls_back.answer()).id is None


@pytest.mark.parametrize("how", ["fails", "cancels", "task", "future", "as_completed", "joblib"])
def test_the_timeouts_of_libraries_and_races_count(how):
    has_begun, may_end, has_ended = threading.Event(), threading.Event(), threading.Event()

    @tool(observed=True, version=1, key=how, name=f"late for {how}")
    def late():
        has_begun.set()
        may_end.wait()

    def work():
        late()
        has_ended.set()

    def jobs():
        yield joblib.delayed(work)()
        yield joblib.delayed(int)()
        has_begun.wait()

    async def give_up():
        if how == "joblib":
            return joblib.Parallel(2, backend="threading", timeout=0.01)(jobs())
        loop = asyncio.get_running_loop()
        call = loop.run_in_executor(None, work)
        has_begun.wait()
        if how == "fails":
            return await gen.with_timeout(datetime.timedelta(seconds=0.01), call)
        if how == "cancels":
            shielded = asyncio.shield(call)
            loop.call_later(0.01, lambda: shielded.cancel("too late"))
            return await shielded
        if how == "as_completed":
            return await next(asyncio.as_completed([call, asyncio.sleep(0.01)]))
        deadline = asyncio.ensure_future((asyncio if how == "task" else gen).sleep(0.01))
        return await asyncio.wait([call, deadline], return_when=asyncio.FIRST_COMPLETED)

    @tool(observed=True, version=1, key=how, name=f"goes on after {how}")
    async def goes_on():
        errors = gen.TimeoutError, multiprocessing.TimeoutError, asyncio.CancelledError
        with contextlib.suppress(*errors):
            await give_up()
        may_end.set()
        has_ended.wait()

    is_certain = how in ("fails", "cancels", "joblib")
    with pytest.warns(match="has not ended in time|expired" if is_certain else "a timer fired"):
        assert asyncio.run(goes_on.answer()).id is None


@pytest.mark.parametrize("how", ["flag", "foreign task", "no budget", "daemon"])
def test_any_timer_counts_until_the_calls_are_quick(how):
    has_begun, may_end = threading.Event(), threading.Event()

    @tool(observed=True, version=1, key=how, name=f"held for {how}")
    def held():
        has_begun.set()
        may_end.wait()

    @tool(observed=True, version=1, key=how, name=f"waits with {how}")
    async def waits():
        loop = asyncio.get_running_loop()
        call = loop.run_in_executor(None, held)
        has_begun.wait()
        if how == "flag":
            flag = asyncio.Event()
            loop.call_later(0.001, flag.set)
            await flag.wait()
        elif how == "foreign task":
            deadline = contextvars.Context().run(loop.create_task, asyncio.sleep(0.001))
            await asyncio.wait([call, deadline], return_when=asyncio.FIRST_COMPLETED)
        elif how == "no budget" and not may_end.is_set():
            with contextlib.suppress(asyncio.TimeoutError):
                await asyncio.wait_for(asyncio.shield(call), 0)
        elif how == "daemon":
            timer = threading.Timer(0.001, int)
            timer.daemon = True
            timer.start()
            timer.join()
        may_end.set()
        await call

    with pytest.warns(match="expired" if how == "no budget" else "a timer fired"):
        assert asyncio.run(waits.answer()).id is None
    # On a busy machine, a hit may be slow too.
    assert any(asyncio.run(waits.answer()).id for _ in range(100))


def test_on_a_tape_only_a_replay_uses_what_may_be_a_fallback():
    has_begun, may_end = asyncio.Event(), asyncio.Event()

    @tool(observed=True, version=1, key=None, tape="tape")
    async def taped_search():
        has_begun.set()
        await may_end.wait()

    @tool(version=1, key=None, tape="tape")
    async def taped_agent():
        call, is_late = asyncio.ensure_future(taped_search()), not may_end.is_set()
        if is_late:
            await has_begun.wait()
            await asyncio.sleep(0.001)
        may_end.set()
        await call
        return "fallback" if is_late else "answer"

    both = [taped_agent, taped_agent.options(policy="replay")]
    with pytest.warns(match="kept on the tape but in doubt"):
        assert [asyncio.run(it()) for it in both] == ["fallback"] * 2
    assert [asyncio.run(it()) for it in both] == ["answer"] * 2


def test_sleeps_between_calls_or_items_are_cached():
    @tool(observed=True, version=1)
    async def naps():
        yield await asyncio.sleep(0.001)

    @tool(observed=True, version=1, key=None)
    async def rests():
        for _ in range(2):
            async for _ in naps():
                await asyncio.sleep(0.001)
            await asyncio.sleep(0.001)

    assert asyncio.run(rests.answer()).id


def test_sleep_stays_the_builtin_that_pickle_expects():
    assert type(time.sleep) is type(len)


@pytest.mark.parametrize("how", ["result", "done", "process"])
def test_a_look_at_a_task_counts_although_its_result_is_taken_later(how):
    fork = multiprocessing.get_context("fork")
    has_begun, may_end = fork.Event(), fork.Event()

    @tool(observed=True, version=1, key=how, name=f"busy for {how}")
    def busy():
        has_begun.set()
        may_end.wait()

    @tool(observed=True, version=1, key=how, name=f"looks with {how}")
    def looks():
        if how == "process":
            process = fork.Process(target=busy)
            process.start()
            may_end.wait(0.001)
            may_end.set()
            return process.join()
        with concurrent.futures.ThreadPoolExecutor() as pool:
            task = pool.submit(busy)
            has_begun.wait()
            with contextlib.suppress(concurrent.futures.TimeoutError):
                task.done() if how == "done" else task.result(0.001)
            may_end.set()
            return task.result()

    with pytest.warns(match="a timer fired"):
        assert looks.answer().id is None


def test_a_timeout_counts_after_a_call_has_used_up_its_time():
    blocks = tool(observed=True, version=1, name="blocks")(lambda: None)

    async def steps():
        blocks()
        await asyncio.Event().wait()

    @tool(observed=True, version=1, key=None)
    async def has_a_budget():
        with contextlib.suppress(asyncio.TimeoutError):
            await asyncio.wait_for(steps(), 0.001)

    with pytest.warns(match="a timer fired"):
        assert asyncio.run(has_a_budget.answer()).id is None


def test_pools_and_timeouts_that_do_not_expire_are_cached():
    may_end = asyncio.Event()
    double = tool(observed=True, version=1, name="double")(lambda it: 2 * it)

    @tool(observed=True, version=1, key=None)
    async def step(number):
        if number is None:
            await may_end.wait()
        await asyncio.sleep(0.01)

    async def job(number):
        await (step(number) if number % 2 else asyncio.to_thread(double, number))

    @tool(observed=True, version=1, key=None)
    async def patient():
        held = gen.with_timeout(datetime.timedelta(seconds=600), step(None))
        await asyncio.gather(job(0), job(7))
        for it in asyncio.as_completed([job(1), job(2)]):
            await it
        left = {asyncio.create_task(job(it)) for it in range(3, 7)}
        while left:
            _, left = await asyncio.wait(left, return_when=asyncio.FIRST_COMPLETED)
        joblib.Parallel(2, backend="threading", timeout=600)(map(joblib.delayed(double), range(4)))
        may_end.set()
        await held

    assert asyncio.run(patient.answer()).id


@tool(version=1)
def read_shared(call, path="file"):
    return call.read_text(path)


@pytest.mark.parametrize("how", ["thread", "older pool"])
def test_calls_in_threads_are_nested(how):
    @tool(observed=True, version=1, key=how)
    def fans_out():
        if how == "older pool":
            return pool.map(read_shared, ["file"])
        texts = []
        thread = threading.Thread(target=lambda: texts.append(read_shared()))
        thread.start()
        thread.join()
        return texts

    with multiprocessing.pool.ThreadPool(1) as pool:
        for text in ["old", "newer"]:
            Path("file").write_text(text)
            assert fans_out() == [text]
            assert fans_out.answer().origin != "computed"


def test_the_thread_of_a_shared_pool_does_not_stay_with_the_tool_that_started_it():
    stamp = tool(volatile=True, name="stamp")(lambda: None)

    @tool(observed=True, version=1, key=None)
    def starts_pool():
        yield pool.submit(int).result()
        runs.append(1)

    runs = []
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        for _ in range(2):
            for _ in starts_pool():
                pool.submit(stamp).result()
    assert runs == [1]


IN_PROCESSES = """
import multiprocessing

@evalmesh.tool(version=1)
def read(call, path): return call.read_text(path)

@evalmesh.tool(observed=True, version=1)
def outer(method, asks):
    with multiprocessing.get_context(method).Pool(1) as pool:
        return pool.apply(read if asks else str, ["file"])

if __name__ == "__main__":
    for case in [("fork", True), ("spawn", True), ("spawn", False)]:
        answer = outer.answer(*case)
        print(answer.value, bool(answer.id), end=" ")
"""


def test_a_call_in_a_process_is_nested_or_leaves_its_caller_uncached():
    for text in ["old", "newer"]:
        Path("file").write_text(text)
        assert python(IN_PROCESSES) == f"{text} True {text} False file True "


def test_a_task_that_nobody_waits_for_does_not_count():
    may_end = threading.Event()

    @tool(observed=True, version=1, key=None)
    def logs():
        pool.submit(may_end.wait)

    with concurrent.futures.ThreadPoolExecutor() as pool:
        try:
            assert logs.answer().id
        finally:
            may_end.set()


def test_a_daemon_thread_may_serve_others():
    Path("other").mkdir()
    Path("file").write_text("here")
    texts = []

    @tool(observed=True, version=1, key=None, dir="other")
    def starts_worker():
        worker = threading.Thread(target=lambda: texts.append(read_shared()), daemon=True)
        worker.start()
        worker.join()

    with pytest.warns(match="a daemon thread"):
        assert (starts_worker.answer().id, texts) == (None, ["here"])


WAITS_FOR_PROCESS = """
import concurrent.futures as futures, multiprocessing, os, time

def slow(path):
    while not os.path.exists(path): time.sleep(0.01)

@evalmesh.tool(observed=True, version=1)
def outer(is_executor, only_polls):
    path = f"{is_executor}{only_polls}"
    with futures.ProcessPoolExecutor(1) if is_executor else multiprocessing.Pool(1) as pool:
        task = pool.submit(slow, path) if is_executor else pool.apply_async(slow, [path])
        futures.wait([task], 0.01) if is_executor else task.wait(0.01)
        open(path, "w").close()
        if only_polls: task.result() if is_executor else task.get()
        # A pool can hang if it kills a worker that is sending its result.
        if not is_executor: pool.close(), pool.join()

if __name__ == "__main__":
    print([bool(outer.answer(a, b).id) for a in (0, 1) for b in (0, 1)])
"""


def test_a_timeout_for_a_process_counts_unless_its_result_is_taken():
    assert python(WAITS_FOR_PROCESS) == "[False, True, False, True]\n"


TIMES_OUT_IN_WORKER = """
import concurrent.futures as futures, multiprocessing, threading

def impatient():
    may_end = threading.Event()
    with futures.ThreadPoolExecutor() as pool:
        futures.wait([pool.submit(may_end.wait)], 0.01)
        may_end.set()

@evalmesh.tool(observed=True, version=1)
def outer():
    with futures.ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as pool:
        pool.submit(impatient).result()

print(outer.answer().id)
"""


def test_a_timeout_in_a_forked_worker_counts():
    assert python(TIMES_OUT_IN_WORKER) == "None\n"


DROPS_IN_WORKER = """
import concurrent.futures as futures, multiprocessing

@evalmesh.tool(observed=True, version=1)
async def inner(): pass

def drops(): inner().close()

@evalmesh.tool(observed=True, version=1)
def outer():
    with futures.ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as pool:
        pool.submit(drops).result()

print(outer.answer().id)
"""


@pytest.mark.skipif(sys.version_info < (3, 11), reason="it cannot see that a coroutine is made")
def test_a_call_that_a_forked_worker_drops_counts():
    assert python(DROPS_IN_WORKER) == "None\n"


WAITS_FOR_QUEUE = """
import contextlib, multiprocessing, queue

@evalmesh.tool(observed=True, version=1)
def outer(how):
    context = multiprocessing.get_context("fork")
    results, may_end = context.Queue(), context.Event()
    process = context.Process(target=may_end.wait)
    process.start()
    with contextlib.suppress(queue.Empty):
        if how == "get": results.get(timeout=0.01)
        if how == "join": process.join(0.01)
    may_end.set()
    process.join()

print([bool(outer.answer(it).id) for it in ("get", "join", "patiently")])
"""


def test_a_timeout_for_a_single_process_counts():
    assert python(WAITS_FOR_QUEUE) == "[False, False, True]\n"


def test_a_thread_that_outlives_its_tool_belongs_to_the_one_around_that():
    Path("below").mkdir()
    Path("below/file").touch()
    may_ask, found, threads = threading.Event(), [], []

    @tool(version=1)
    def has_file(call):
        return call.exists("file")

    @tool(volatile=True)
    def start_job():
        threads.append(threading.Thread(target=lambda: may_ask.wait() and found.append(has_file())))
        threads[0].start()

    @tool(volatile=True, dir="below")
    def supervise():
        start_job()
        may_ask.set()
        threads[0].join()

    supervise()
    assert found == [True]


LEFT_ON_A_LOOP = """
import asyncio

pauses = [0, 3600]

@evalmesh.tool(observed=True, version=1, key=None)
async def model(): return await asyncio.sleep(pauses.pop(), "answer")

loop = asyncio.new_event_loop()
task = loop.create_task(model())
while len(pauses) == 2: loop.run_until_complete(asyncio.sleep(0.01))
loop.close()
print(asyncio.run(asyncio.wait_for(model(), 60)))
"""


def test_nobody_waits_for_a_call_on_a_closed_loop():
    assert python(LEFT_ON_A_LOOP) == "answer\n"
