"""A tool that another one calls behaves as if it were called directly."""

import asyncio
import contextlib
import contextvars
import decimal
import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from support import python, ran

from evalmesh import Call, tool

pytestmark = pytest.mark.usefixtures("node")

PROGRAM = """
@evalmesh.tool(observed=True, {})
def inner_of_script(text):
    print("inner", end=" ")
    return text + {!r}

@evalmesh.tool
def middle_of_script(text):
    return inner_of_script(text)

@evalmesh.tool
def outer_of_script(text):
    print("outer", end=" ")
    return middle_of_script(text)

print(outer_of_script("a"))
"""


def test_a_new_source_key_or_policy_of_the_inner_tool_is_used():
    for options, suffix, printed in [
        ("", "1", "outer inner a1"),
        ("", "1", "a1"),
        ("", "2", "outer inner a2"),
        ("key='large'", "2", "outer inner a2"),
        ("policy='disabled'", "2", "outer inner a2"),
        ("policy='disabled'", "2", "outer inner a2"),
        ("", "1", "a1"),
    ]:
        assert python(PROGRAM.format(options, suffix)).strip() == printed, (options, suffix)


@tool(observed=True, max_age=0.2)
def price() -> int:
    ran.append("price")
    return len(ran)


@tool
def quote() -> int:
    return price()


def test_the_age_of_the_inner_tool_holds():
    first = quote()
    time.sleep(0.3)
    assert quote() != first


def test_the_inner_tool_keeps_its_directory():
    Path("sub").mkdir()
    Path("file").write_text("top")

    @tool(dir="sub")
    def read_below(call: Call) -> str:
        return call.read_text("file")

    @tool(key=None)
    def read_both(call: Call) -> str:
        ran.append("both")
        return f"{call.read_text('file')} {read_below()}"

    for text, runs in [("one", 1), ("one", 1), ("other", 2)]:
        Path("sub/file").write_text(text)
        assert (read_both(), len(ran)) == (f"top {text}", runs)


@tool(pure=True)
def fib(n: int) -> int:
    ran.append(n)
    return n if n < 2 else fib(n - 1) + fib(n - 2)


def test_recursion_goes_deep():
    assert (fib(60), fib(60), len(ran)) == (1548008755920, 1548008755920, 61)


@tool(observed=True)
def draw() -> int:
    ran.append("draw")
    return len(ran)


@tool
def draws() -> list[int]:
    ran.append("draws")
    return [draw.sample(number)() for number in range(2)]


def test_samples_that_the_outer_tool_takes_are_cached():
    assert (draws(), draws(), len(ran)) == ([2, 3], [2, 3], 3)


@tool
def draws_in_threads(call: Call) -> list[int]:
    ran.append("draws")
    with ThreadPoolExecutor() as pool:
        return list(pool.map(lambda number: call.ask(draw.sample(number)), range(10, 14)))


def test_samples_that_other_threads_take_are_cached():
    assert draws_in_threads() == draws_in_threads()
    assert ran.count("draws") == 1


def test_a_tool_that_defines_its_inner_tool_runs_each_time():
    @tool(key=None)
    def defines() -> int:
        ran.append("defines")
        return tool(pure=True, name="defined")(lambda: 1)()

    with pytest.warns(Warning, match="which is defined while it runs"):
        assert (defines(), defines(), len(ran)) == (1, 1, 2)


def test_a_timeout_is_not_cached():
    @tool(observed=True)
    async def slow() -> None:
        await asyncio.sleep(60)

    @tool(pure=True, key=None)
    async def impatient() -> str:
        try:
            return await asyncio.wait_for(slow(), 0.1)
        except asyncio.TimeoutError:
            return "too slow"

    assert asyncio.run(impatient.answer()).id is None


def test_the_defaults_and_ignored_parameters_of_the_inner_tool_count():
    program = """
MODEL = {!r}

@evalmesh.tool(observed=True, version=1, ignore={!r})
def with_default(prompt, model=MODEL):
    return model

@evalmesh.tool
def around_default(prompt):
    return with_default(prompt)

print(around_default("a"))
"""
    for model, ignore in [("small", ["model"]), ("medium", []), ("large", [])]:
        assert python(program.format(model, ignore)).strip() == model


def test_a_call_that_is_still_open_at_the_end_is_not_cached():
    @tool(pure=True)
    async def quick() -> int:
        return 1

    @tool(pure=True, key=None)
    async def leaves() -> bool:
        task = asyncio.create_task(quick())
        await asyncio.sleep(0)
        return task.done()

    async def both():
        await quick()
        leaves.forget()
        return await leaves.answer()

    # On a busy machine, the node may answer before the task has to wait for it.
    answers = (asyncio.run(both()) for _ in range(100))
    assert next(it for it in answers if not it.value).id is None


@pytest.mark.filterwarnings("ignore:.*several different tools")
def test_outer_tools_that_a_session_builds_around_samples_keep_them_apart():
    @tool(volatile=True)
    def session(number: int) -> int:
        sample = draw.sample(number)
        return tool(name="around sample", key=None)(lambda: sample())()

    assert session(5) != session(6)


@pytest.mark.filterwarnings("ignore:.*several different tools")
def test_outer_tools_that_other_threads_build_around_samples_keep_them_apart():
    def around(sample) -> int:
        return tool(name="around sample in thread", key=None)(lambda: sample())()

    @tool(volatile=True)
    def session() -> list[int]:
        with ThreadPoolExecutor(1) as pool:
            return list(pool.map(around, [draw.sample(number) for number in (20, 21, 22)]))

    around(draw)
    assert len(set(session())) == 3


def test_generators_and_coroutines_that_other_threads_ask_are_nested():
    program = """
import asyncio
from concurrent.futures import ThreadPoolExecutor

@evalmesh.tool(pure=True, version={0})
def streamed(): yield {0}
@evalmesh.tool(pure=True, version={0})
async def awaited(): return {0}
@evalmesh.tool(pure=True, version={0})
async def both(): yield {0}
async def first(stream): return [it async for it in stream][0]

@evalmesh.tool(pure=True, version=1)
def asks_in_thread(call, how):
    ways = [
        lambda: list(call.ask(streamed))[0],
        lambda: asyncio.run(call.ask(awaited)),
        lambda: asyncio.run(first(call.ask(both))),
    ]
    with ThreadPoolExecutor() as pool:
        return pool.submit(ways[how]).result()

print([(asks_in_thread(how), asks_in_thread.answer(how).origin) for how in range(3)])
"""
    for version in (1, 2):
        assert python(program.format(version)).strip() == str([(version, "memory")] * 3)


def test_a_caught_error_in_the_arguments_of_the_inner_tool_is_not_cached():
    @tool(pure=True)
    def dispatch() -> str:
        try:
            return str(draw(unknown=1))
        except TypeError:
            return "refused"

    assert dispatch.answer().id is None


def test_a_default_of_the_inner_tool_counts_as_it_is_at_the_call():
    settings = {"model": "small"}

    @tool(observed=True, version=1)
    def configured(settings=settings) -> str:
        return settings["model"]

    outer = tool(name="around configured", version=1, key=None)(lambda: configured())
    assert outer() == "small"
    settings["model"] = "large"
    assert outer() == "large"


def test_the_class_of_a_nested_call_counts_although_the_outer_tool_has_a_version():
    program = """
import dataclasses

@dataclasses.dataclass
class Agent:
    def helper(self):
        return {!r}

    @evalmesh.tool(pure=True)
    def step(self):
        return self.helper()

@evalmesh.tool(version=1)
def with_agent():
    print("outer", end=" ")
    return Agent().step()

print(with_agent())
"""
    printed = [python(program.format(word)).strip() for word in ("old", "old", "new")]
    assert printed == ["outer old", "old", "outer new"]


def test_an_effectful_tool_may_bind_a_variable_anew():
    program = """
import os

@evalmesh.tool
def read(call):
    return call.read_text("file")

@evalmesh.tool(version=1)
def summary():
    return reader()

@evalmesh.tool(effectful=True)
def session(dir):
    global reader
    reader = read.options(dir=os.path.abspath(dir))
    return summary()

print(session({!r}))
"""
    for name in "ab":
        Path(name).mkdir()
        Path(name, "file").write_text(name)
        assert (
            python(
                "import warnings; warnings.simplefilter('ignore')" + program.format(name)
            ).strip()
            == name
        )


def test_callers_take_turns_while_a_nested_call_fails():
    @tool(observed=True, version=1, key=None)
    def refuses() -> None:
        ran.append("inner")
        time.sleep(0.1)
        if ran.count("inner") <= 3:
            raise RuntimeError("429")

    @tool(observed=True, version=1, key=None)
    def tries(_: None) -> None:
        with contextlib.suppress(RuntimeError):
            refuses()
        ran.append("outer")

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(tries, [None] * 8))
    assert ran.count("outer") == 4


def test_a_session_that_records_anew_does_not_cache_a_call_that_always_runs(monkeypatch):
    @tool(version=1, key=None)
    def always_fresh() -> int:
        return price.options(policy="write-only")()

    monkeypatch.setenv("EVALMESH_TAPE_POLICY", "write-only")
    assert always_fresh.answer().id is None


def test_the_result_class_of_an_inner_tool_with_an_identity_counts():
    program = """
import dataclasses

Quote = dataclasses.make_dataclass("Quote", {!r}, namespace=dict(__module__=__name__))

@evalmesh.tool(observed=True, identity="example.com/quote", version=1)
def quote() -> Quote:
    return Quote(*range(len(dataclasses.fields(Quote))))

@evalmesh.tool(version=1)
def report():
    return repr(quote())

print(report())
"""
    assert python(program.format(["price"])).strip() == "Quote(price=0)"
    assert python(program.format(["price", "tax"])).strip() == "Quote(price=0, tax=1)"


@pytest.mark.filterwarnings("ignore:.*is not cached")
def test_nested_calls_stay_on_the_tape_of_a_tool_that_cannot_be_recorded():
    @tool(version=1, tape="tape")
    def agent():
        yield noise()
        yield object()
        yield noise()

    first, _, second = agent()
    assert first == second


@tool(observed=True, version=1)
def noise() -> bytes:
    return os.urandom(8)


def test_a_stream_gets_no_items_of_a_run_with_other_inputs():
    @tool(observed=True, version=1)
    def review(call: Call):
        yield call.read_text("file")
        time.sleep(0.5)

    for name in "ab":
        Path(name).mkdir()
        Path(name, "file").write_text(name)
    with ThreadPoolExecutor() as pool:
        items = pool.map(lambda name: list(review.options(dir=name)()), "ab")
        assert list(items) == [["a"], ["b"]]


def test_a_caller_that_joins_a_stream_gets_each_item_once():
    program = """
import pathlib, time

@evalmesh.tool(observed=True, version=1)
def joined(call):
    yield "first"
    pathlib.Path("begun").touch()
    time.sleep(1.5)
    yield call.env("ABSENT")

print(list(joined()))
"""
    with ThreadPoolExecutor() as pool:
        first = pool.submit(python, program)
        while not (Path("begun").exists() or first.done()):
            time.sleep(0.02)
        assert python(program) == first.result()


def test_a_stream_gets_no_items_of_a_nested_call_with_other_inputs():
    @tool(observed=True, version=1, key=None)
    def relay():
        yield from text_of_file()

    for name in "ab":
        Path(name).mkdir()
        Path(name, "file").write_text(name)
    with ThreadPoolExecutor() as pool:
        items = pool.map(lambda name: list(relay.options(dir=name)()), "ab")
        assert list(items) == [["a"], ["b"]]


@tool(observed=True, version=1)
def text_of_file(call: Call):
    yield call.read_text("file")
    time.sleep(0.5)


def test_a_nested_call_with_the_path_of_the_checkout_keeps_the_answer_there():
    program = """
import os
HERE = os.path.dirname(os.path.abspath(__file__))

@evalmesh.tool(observed=True, version=1)
def name_of(path):
    return os.path.basename(path)

@evalmesh.tool(identity="checkout")
def own_name():
    return name_of(HERE)

print(own_name())
"""
    for name in "ab":
        Path(name).mkdir()
        Path(name, "pyproject.toml").touch()
        assert python(program, f"{name}/script.py").strip() == name


def test_a_sample_ends_with_its_call_although_the_watching_thread_lingers(monkeypatch):
    may_end = threading.Event()
    monkeypatch.setattr("evalmesh._http.Connection.is_broken", lambda _: not may_end.wait(30))

    @tool(observed=True, version=1)
    def throw():
        return 6

    @tool(version=1, key=None)
    def throws():
        ran.append("throws")
        return [throw.sample(number)() for number in range(2)]

    try:
        assert (throws(), throws(), ran) == ([6, 6], [6, 6], ["throws"])
    finally:
        may_end.set()


@tool(pure=True)
def cents(amount):
    return str(decimal.Decimal(amount).quantize(decimal.Decimal("0.01")))


def test_the_rounding_of_an_inner_tool_counts():
    invoice = tool(pure=True, version=1, name="invoice")(lambda: cents("2.665"))
    assert (invoice(), invoice.answer().origin) == ("2.66", "memory")
    with decimal.localcontext() as context:
        context.rounding = decimal.ROUND_HALF_UP
        assert invoice() == "2.67"


def test_a_chosen_directory_stays_although_it_equals_the_tools_own(tmp_path, monkeypatch):
    program = f"""
@evalmesh.tool(version=1, identity="chosen", dir=".")
def read(call):
    return call.read_text("file")

@evalmesh.tool(version=1, identity="chosen")
def report(where):
    return read.options(dir=where)()

print(report("{tmp_path}/main"), end="")
"""
    for checkout, text in [("main", "old"), ("other", "new")]:
        (tmp_path / checkout).mkdir()
        monkeypatch.chdir(tmp_path / checkout)
        Path("file").write_text("old")
        Path("../main/file").write_text(text)
        assert python(program) == text


def test_nested_calls_share_one_limit(monkeypatch):
    monkeypatch.setattr("evalmesh._permits._SHARED_PLACES", 3)
    monkeypatch.setattr("evalmesh._permits._OWN_PLACES", 0)
    running = set()

    @tool(pure=True, version=1, key=None)
    async def leaf(number):
        running.add(number)
        await asyncio.sleep(0.05)
        ran.append(len(running))
        running.remove(number)

    @tool(pure=True, version=1, key=None)
    async def branch(number):
        await asyncio.gather(*(leaf(10 * number + it) for it in range(4)))

    async def tree():
        await asyncio.gather(*map(branch, range(4)))

    asyncio.run(tree())
    assert len(ran) == 16 and max(ran) <= 3


def test_a_sample_that_outlives_its_run_confuses_no_lookup():
    kept = []

    @tool(observed=True, version=1)
    def ballot():
        return os.urandom(4).hex()

    @tool(observed=True, version=1, key=None)
    def vote():
        kept.append(ballot.sample(1))
        return kept[-1]()

    assert vote() == vote.options(max_age=3600)() and len(kept) == 1


def test_a_waiter_measures_ages_from_its_first_request():
    has_begun = threading.Event()
    quote = tool(observed=True, version=1, name="quote", max_age=2)(lambda: os.urandom(4).hex())

    @tool(observed=True, version=1, key=None)
    def slow_report():
        has_begun.set()
        ran.append(quote())
        time.sleep(2.5)

    with ThreadPoolExecutor() as pool:
        pool.submit(slow_report)
        has_begun.wait()
        slow_report()
    assert len(ran) == 1


def test_only_tools_below_a_run_see_what_it_has_derived():
    kept = []
    lot = tool(observed=True, version=1, name="lot")(lambda: os.urandom(4).hex())

    def around(inner):
        return tool(observed=True, version=1, key=None, name="raffle")(lambda: inner())

    @tool(volatile=True)
    def step():
        return around(kept[0])()

    @tool(observed=True, version=1, key=None)
    def second_lot():
        kept.append(lot.sample(1))
        return step()

    first = around(lot)()
    with pytest.warns(match="several different tools"):
        assert second_lot() != first
    assert around(lot).answer().origin == "memory"


def test_a_submit_that_was_bound_early_nests():
    program = """
from concurrent.futures import ThreadPoolExecutor
submit = ThreadPoolExecutor().submit
read = evalmesh.tool(version=1, name="read")(lambda call: call.read_text("file"))
print(evalmesh.tool(version=1, pure=True, name="early")(lambda: submit(read).result())(), end="")
"""
    for text in ["old", "new"]:
        Path("file").write_text(text)
        assert python(program) == text


def test_a_call_in_an_older_context_keeps_its_caller_from_being_cached():
    older = contextvars.copy_context()
    inner = tool(observed=True, version=1, name="detached")(lambda: 1)
    outer = tool(pure=True, version=1, key=None, name="detaching")(lambda: older.run(inner))
    with pytest.warns(match="in another context"):
        assert outer.answer().id is None


def test_a_write_keeps_the_answer_that_a_merge_has_put_first(node, tmp_path):
    def says(answer, tape):
        define = tool(observed=True, version=1, identity="merged", key=None, tape=tmp_path / tape)
        return define(lambda _: answer)

    for answer in ("yes", "no"):
        says(answer, answer)("ship?")
    (tmp_path / "both").write_text("".join((tmp_path / it).read_text() for it in ("yes", "no")))
    merged = says("new", "both")
    assert [merged("ship?"), merged("other"), merged("ship?")] == ["yes", "new", "yes"]
