"""Functions and coroutines: inputs, policies, nesting and identity."""

import asyncio
import inspect
import os
import sys
import warnings
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from support import output, python, ran

import evalmesh
from evalmesh import Call, tool

pytestmark = pytest.mark.usefixtures("node")


@tool
def lines(call: Call, path: str) -> int:
    ran.append(path)
    return len(call.read_text(path).splitlines())


@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.filterwarnings("ignore")
def test_a_refresh_that_cannot_be_recorded_retracts_the_old_answer(is_nested):
    @tool(observed=True, version=1, key=is_nested)
    def unrecorded():
        ran.append(1)
        return object() if len(ran) == 2 else len(ran)

    def refresh() -> None:
        unrecorded.options(policy="write-only")()

    assert unrecorded() == 1
    (tool(version=1, key=None)(refresh) if is_nested else refresh)()
    assert unrecorded() == 3


def test_a_file_is_an_input():
    file = Path("a.txt")
    for text, count, runs in [("1\n", 1, 1), ("1\n", 1, 1), ("1\n2\n", 2, 2), ("1\n", 1, 2)]:
        file.write_text(text)
        assert (lines("a.txt"), len(ran)) == (count, runs)
    Path("copy").mkdir()
    Path("copy/a.txt").write_text("1\n")
    answer = lines.options(dir="copy").answer(path="a.txt")
    assert (answer.value, answer.origin, len(ran)) == (1, "memory", 2)
    assert answer.id


def test_listings_and_missing_files_are_inputs():
    @tool
    def look(call: Call, how: str) -> object:
        try:
            return getattr(call, how)({"list": "d", "glob": "**/*.txt"}.get(how, "d/a.txt"))
        except FileNotFoundError:
            return "absent"

    kinds = ["list", "glob", "exists", "read_bytes"]
    assert [look(it) for it in kinds] == ["absent", [], False, "absent"]
    Path("d/e").mkdir(parents=True)
    Path("d/a.txt").write_text("a")
    assert [look(it) for it in kinds] == [["a.txt", "e/"], ["d/a.txt"], True, b"a"]
    assert {look.answer(it).origin for it in kinds} == {"memory"}
    with pytest.raises(OSError, match="outside"):
        lines("../elsewhere")


def test_a_variable_is_an_input_also_in_a_new_process(monkeypatch):
    source = """
@evalmesh.tool
def greet(call):
    print("ran", end=" ")
    return call.env("GREETING")
print(greet())
"""
    assert python(source) == "ran None\n"
    monkeypatch.setenv("GREETING", "hi")
    assert [python(source), python(source)] == ["ran hi\n", "hi\n"]
    assert python(source.replace("greet())", "greet.forget())")) == "True\n"
    assert python(source) == "ran hi\n"


@pytest.mark.parametrize(
    ("kind", "runs"),
    [("tracked", 2), ("pure", 1), ("observed", 1), ("volatile", 2), ("effectful", 2)],
)
@pytest.mark.filterwarnings("ignore:.*reads nothing")
def test_the_class_says_what_is_cached(kind, runs):
    function = tool(**{} if kind == "tracked" else {kind: True})(lambda: ran.append(1))
    assert [function(), function(), len(ran)] == [None, None, runs]


def test_a_tool_that_can_never_be_cached_says_so():
    with pytest.warns(evalmesh.CacheWarning, match="add `pure=True` or `observed=True`"):
        tool(lambda: 1)()


def test_the_time_is_never_cached():
    clock = tool(pure=True)(lambda call: call.now())
    dice = tool(pure=True)(lambda call: call.random())
    assert clock() != clock() and dice() != dice()


def test_policies_samples_and_forget():
    @tool(observed=True)
    def ask(prompt: str) -> int:
        ran.append(prompt)
        return len(ran)

    with pytest.raises(evalmesh.Missing):
        ask.options(policy="replay")("a")
    assert [ask.options(policy="read-only")("a"), ask("a"), ask("a")] == [1, 2, 2]
    assert [ask.sample(1)("a"), ask.sample(1)("a"), ask.sample(0)("a")] == [3, 3, 2]
    assert [ask.options(policy="disabled")("a"), ask.options(policy="replay")("a")] == [4, 2]
    assert [ask.options(policy="write-only")("a"), ask("a")] == [5, 5]
    assert [ask.forget("a"), ask.forget("a"), ask("a"), ask.sample(1)("a")] == [True, False, 6, 3]
    assert [ask.options(max_age=1000)("a"), ask.options(max_age=0)("a")] == [6, 7]
    assert ask.options(scope="other", accept="own", strict=True)("a") == 8


def test_exceptions_pass_through_and_are_not_cached():
    @tool(observed=True)
    def flaky() -> str:
        ran.append(1)
        if len(ran) < 3:
            raise [StopIteration, KeyboardInterrupt][len(ran) - 1]
        return "ok"

    for exception in (StopIteration, KeyboardInterrupt):
        with pytest.raises(exception):
            flaky()
    assert [flaky(), flaky(), len(ran)] == ["ok", "ok", 3]


@pytest.mark.parametrize("tape", ["", "tape.jsonl"])
@pytest.mark.parametrize("how", ["directly", "threads"])
def test_an_outer_tool_depends_on_the_inputs_of_inner_ones(how, tape, monkeypatch):
    monkeypatch.setenv("EVALMESH_TAPE", tape)

    @tool
    def total(call: Call, how: str) -> int:
        ran.append("total")
        paths = call.glob(f"{how}*")
        if how == "directly":
            return sum(map(lines, paths))
        with ThreadPoolExecutor() as pool:
            return sum(pool.map(lambda path: call.ask(lines, path), paths))

    Path(f"{how}1").write_text("1\n")
    Path(f"{how}2").write_text("1\n")
    assert [total(how), total(how), len(ran)] == [2, 2, 3]
    Path(f"{how}2").write_text("1\n2\n")
    assert [total(how), ran[3:]] == [3, ["total", f"{how}2"]]


def test_a_caught_failure_of_an_inner_tool_is_not_cached():
    @tool(pure=True)
    def lines_or_zero() -> int:
        try:
            return lines("late.txt")
        except FileNotFoundError:
            return 0

    assert lines_or_zero() == 0
    Path("late.txt").write_text("1\n")
    assert lines_or_zero() == 1


def test_recursion_is_cached_and_a_circle_is_an_error():
    @tool(pure=True)
    def fibonacci(n: int) -> int:
        ran.append(n)
        return n if n < 2 else fibonacci(n - 1) + fibonacci(n - 2)

    @tool(pure=True)
    def circle() -> None:
        circle()

    assert [fibonacci(15), len(ran)] == [610, 16]
    with pytest.raises(evalmesh.Error):
        circle()


def test_coroutines_share_one_run_and_may_be_many():
    @tool(observed=True)
    async def slow(n: int) -> int:
        ran.append(n)
        await asyncio.sleep(0.05)
        return n

    @tool(pure=True, key=None)
    async def many() -> int:
        return sum(await asyncio.gather(*(slow(n % 2) for n in range(1600))))

    assert inspect.iscoroutinefunction(slow)
    assert [asyncio.run(many()), sorted(ran)] == [800, [0, 1]]
    assert asyncio.run(many.answer()).origin == "memory"


def test_a_cancelled_coroutine_leaves_its_call_to_one_that_waits():
    @tool(observed=True)
    async def stuck_once() -> int:
        ran.append(1)
        await asyncio.sleep(1000 if len(ran) == 1 else 0)
        return len(ran)

    async def main() -> int:
        first = asyncio.create_task(stuck_once())
        while not ran:
            await asyncio.sleep(0.01)
        second = asyncio.create_task(stuck_once())
        await asyncio.sleep(0.1)
        first.cancel()
        return await second

    assert asyncio.run(main()) == 2


def test_the_spelling_of_a_call_does_not_matter():
    @tool(pure=True, ignore=["log"])
    def add(a: int, b: int = 2, *more: int, log: object = None, **named: int) -> int:
        ran.append(1)
        return a + b + sum(more) + sum(named.values())

    assert [add(1), add(1, 2), add(b=2, a=1, log=object()), len(ran)] == [3, 3, 3, 1]
    assert [add(1, 2, 3), add(1, c=4)] == [6, 7]
    assert str(inspect.signature(lines)) == "(path: str) -> int"


def test_a_method_needs_a_self_that_is_a_value_or_ignored():
    class Agent:
        @tool(observed=True, ignore=["self"])
        def think(self, call: Call, prompt: str) -> str:
            return f"{prompt} {call.exists('x')} {id(self)}"

        @tool(observed=True)
        def act(self) -> None:
            pass

    first, second = Agent(), Agent()
    assert first.think("a") == second.think("a")
    with pytest.raises(TypeError, match=r'ignore=\["self"\]'):
        first.act()


def test_the_source_is_part_of_the_identity_unless_there_is_a_version():
    def run(options: str, value: int, name: str = "script.py") -> str:
        source = f"@evalmesh.tool({options})\ndef edited():\n    return {value}\n"
        return python(source + "print(edited(), edited.answer().origin)", name).split()[0]

    assert [run("pure=True", 1), run("pure=True", 2)] == ["1", "2"]
    assert run("pure=True, policy='replay'", 2) == "2"
    assert [run("pure=True, version=1", 3), run("pure=True, version=1", 4)] == ["3", "3"]
    assert run("pure=True, version=1", 5, "other.py") == "5"
    assert run("pure=True, version=2", 6) == "6"


def test_functions_without_a_source_of_their_own_differ():
    one, two = tool(pure=True)(lambda: 1), tool(pure=True)(lambda: 2)
    assert [one(), two()] == [1, 2]
    for value in (1, 2):
        source = f"import evalmesh\n@evalmesh.tool(pure=True)\ndef f(): return {value}\nprint(f())"
        assert output(sys.executable, "-", stdin=source) == f"{value}\n"


def test_captured_values_need_a_key_beside_a_version():
    def make(model: str, **options: object):
        return tool(observed=True, version=1, **options)(lambda: model)

    assert [make(it, key=it)() for it in "ab"] == ["a", "b"]
    with pytest.warns(evalmesh.CacheWarning, match="captures model") as caught:
        make("c")
    assert caught[0].filename == __file__
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        make("d", key=None)


def test_mistakes_are_named(monkeypatch):
    for options, message in [
        ({"pure": True, "observed": True}, "both"),
        ({"obsreved": True}, "obsreved"),
        ({"policy": "sometimes"}, "read-only"),
        ({"ignore": ["nothing"]}, "nothing"),
    ]:
        with pytest.raises((TypeError, ValueError), match=message):
            tool(**options)(lambda: None)
    with pytest.raises(TypeError, match="not a Python function"):
        tool(os.getcwd)
    monkeypatch.setenv("EVALMESH_API_TOKEN", "wrong")
    with pytest.raises(evalmesh.Error, match="token"):
        lines("a")
    monkeypatch.setenv("EVALMESH_API_URL", "localhost")
    with pytest.raises(evalmesh.Error, match="evalmesh api"):
        lines("a")
