"""Generators, and wasm programs."""

import asyncio
import contextlib
import dataclasses
import threading
import time
from collections.abc import AsyncIterator, Generator, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from support import ROOT, ran

import evalmesh
from evalmesh import Call, tool
from evalmesh._http import Connection

pytestmark = pytest.mark.usefixtures("node")
WORDFREQ = ROOT / "examples/guests/wordfreq.wasm"


@dataclasses.dataclass
class Token:
    text: str


@tool(observed=True)
def tokens(text: str) -> Generator[Token, None, int]:
    ran.append(text)
    for letter in text:
        if letter == "!":
            raise ValueError(text)
        yield Token(letter)
    return len(text)


def test_items_and_the_result_are_replayed():
    def with_result() -> Iterator[object]:
        yield (yield from tokens("ab"))

    assert list(with_result()) == list(with_result()) == [Token("a"), Token("b"), 2]
    assert list(tokens("")) == list(tokens("")) == []
    assert ran == ["ab", ""]
    assert tokens.forget("ab")


def test_a_stream_that_fails_or_is_left_is_not_cached():
    for _ in range(2):
        with pytest.raises(ValueError, match="a!"):
            list(tokens("a!"))
    assert next(tokens("cd")) == Token("c")
    assert list(tokens("cd")) == [Token("c"), Token("d")]
    assert len(ran) == 4


def test_a_retry_may_reach_the_node_before_the_end_of_its_broken_stream(monkeypatch):
    first, closed = tokens("xy"), []
    assert next(first) == Token("x")
    with monkeypatch.context() as patch:
        patch.setattr(Connection, "close", lambda connection: closed.append(connection))
        first.close()
    read_event = Connection.event

    async def close_late(connection):
        event = await read_event(connection)
        while closed:
            closed.pop().close()
        return event

    monkeypatch.setattr(Connection, "event", close_late)
    assert list(tokens("xy")) == [Token("x"), Token("y")]
    assert ran == ["xy", "xy"]


def test_a_consumer_does_not_wait_for_its_own_stream():
    first = tokens("ef")
    assert next(first) == Token("e")
    with pytest.warns(match="runs a second time"):
        assert list(tokens("ef")) == [Token("e"), Token("f")]
    assert list(first) == [Token("f")]


def test_a_refresh_does_not_wait_for_the_stream_of_its_own_consumer():
    @tool(observed=True, key=None)
    def letters():
        yield from "ab"

    first = letters()
    assert next(first) == "a"
    with pytest.warns(match="runs a second time"):
        assert list(letters.options(policy="write-only")()) == ["a", "b"]
    assert list(first) == ["b"]


@pytest.mark.parametrize("finishes", [True, False])
def test_another_caller_gets_the_items_while_they_are_made(finishes):
    text, has_item = f"g{finishes}", threading.Event()

    def follow() -> list[Token]:
        return [has_item.set() or token for token in tokens(text)]

    producer = tokens(text)
    first = next(producer)
    with ThreadPoolExecutor() as pool:
        follower = pool.submit(follow)
        assert has_item.wait(60)
        if finishes:
            assert [first, *producer] == follower.result()
        else:
            producer.close()
            assert isinstance(follower.exception(), evalmesh.Error)
    assert ran == [text]


@pytest.mark.parametrize("second", ["ab", "xb"])
def test_another_caller_takes_over_a_stream_that_is_not_observed(second):
    texts, has_item = [second, "ab"], threading.Event()

    @tool(pure=True, version=1, key=second)
    def spelled():
        yield from texts.pop()

    with ThreadPoolExecutor() as pool, contextlib.closing(spelled()) as producer:
        next(producer)
        follower = pool.submit(lambda: [has_item.set() or it for it in spelled()])
        assert has_item.wait(60)
    if second == "ab":
        assert follower.result() == ["a", "b"]
    else:
        assert isinstance(follower.exception(), evalmesh.Error)


def test_a_caller_never_gets_the_items_of_two_different_runs():
    words, has_item = ["third", "second", "first"], threading.Event()

    @tool(observed=True, version=1, key=None)
    def varying(call):
        yield words.pop()
        call.now()

    def follow():
        return [has_item.set() or it for it in varying()]

    with ThreadPoolExecutor() as pool:
        producer = varying()
        assert next(producer) == "first"
        follower = pool.submit(follow)
        assert has_item.wait(60) and not list(producer)
        assert "call it again" in str(follower.exception())

        has_item.clear()
        producer = varying()
        assert next(producer) == "second"
        follower = pool.submit(follow)
        was_shown = has_item.wait(1)
        assert (list(producer), was_shown, follower.result()) == ([], False, ["third"])


def test_async_generators_have_inputs_and_nested_tools():
    @tool
    async def read(call: Call) -> str:
        return call.read_text("words")

    @tool(key=None)
    async def words() -> AsyncIterator[Token]:
        ran.append(1)
        yield Token("first")
        for word in (await read()).split():
            yield Token(word)

    async def collect() -> str:
        return " ".join([token.text async for token in words()])

    for text, runs in [("a b", 1), ("a b", 1), ("c", 2)]:
        Path("words").write_text(text)
        assert (asyncio.run(collect()), len(ran)) == (f"first {text}", runs)


def test_a_result_is_not_stored_under_arguments_that_were_changed():
    @tool(pure=True)
    def each(items):
        yield from items

    stream = each(items := ["a"])
    next(stream)
    items.append("b")
    with pytest.warns(evalmesh.CacheWarning, match="arguments were changed"):
        assert (list(stream), list(each(["a"]))) == (["b"], ["a"])

    @tool(pure=True)
    async def last(history):
        # A lookup does not suspend if the node has answered before the first read.
        return await asyncio.sleep(0, history[-1])

    async def turn(history, text):
        history.append(text)
        return await last(history)

    async def turns(history):
        return [*await asyncio.gather(*(turn(history, it) for it in "abc")), await last(["a"])]

    with pytest.warns(evalmesh.CacheWarning, match="arguments were changed"):
        assert asyncio.run(turns([])) == ["a", "b", "c", "a"]


def test_a_program_is_cached():
    chunks = []
    first = evalmesh.run(WORDFREQ, ["1"], stdin="b a b", on_output=lambda *it: chunks.append(it))
    second = evalmesh.run(WORDFREQ.read_bytes(), ["1"], stdin=b"b a b")
    assert (first.status, first.stdout, first.origin) == (0, b"2 b\n", "computed")
    assert second == dataclasses.replace(first, origin="memory")
    assert b"".join(data for channel, data in chunks if channel == "stdout") == first.stdout
    with pytest.raises(evalmesh.Error, match="cannot read"):
        evalmesh.run("absent.wasm")


def test_map_keeps_the_order():
    inputs = [evalmesh.Input(["1"], stdin="a " * count) for count in range(1, 20)]
    outputs = [it.stdout for it in evalmesh.map(WORDFREQ, inputs)]
    assert outputs == [b"%d a\n" % count for count in range(1, 20)]
    [failure] = evalmesh.map(b"not wasm", [evalmesh.Input()])
    assert isinstance(failure, evalmesh.Error)


def test_what_is_sent_to_a_generator_arrives_and_is_not_cached():
    @tool(pure=True)
    def echo():
        yield (yield "ready")

    stream = echo()
    next(stream)
    with pytest.warns(evalmesh.CacheWarning, match="a value was sent"):
        assert [stream.send("hi"), *stream] == ["hi"]
    assert list(echo()) == ["ready", None]
    stream = echo()
    next(stream)
    with pytest.raises(evalmesh.Error, match="nothing can be sent"):
        stream.send("hi")


def test_a_consumer_may_wait_for_a_task_that_reads_its_stream(monkeypatch):
    monkeypatch.setattr("evalmesh._producing._STALLED_SECONDS", 0.05)

    @tool(observed=True)
    async def syllables():
        yield "one"

    async def again():
        return [it async for it in syllables()]

    async def read():
        return [await asyncio.wait_for(asyncio.create_task(again()), 60) async for _ in syllables()]

    with pytest.warns(match="runs a second time"):
        assert asyncio.run(read()) == [["one"]]


@pytest.mark.parametrize("policy", ["normal", "write-only"])
def test_the_retry_of_a_dropped_stream_is_recorded(policy):
    texts = ["1", "junk"]

    @tool(observed=True, version=1, key=policy, policy=policy)
    async def numbers():
        yield texts.pop()

    async def parse(stream):
        with contextlib.suppress(ValueError):
            return [int(it) async for it in stream()]

    async def retry():
        return [await parse(it) for it in (numbers, numbers, numbers.options(policy="replay"))]

    assert asyncio.run(retry()) == [None, [1], [1]]


def test_neither_a_replay_nor_forget_waits_for_the_stream_of_its_own_consumer():
    replayed, forgotten = tokens("replayed"), tokens("forgotten")
    assert next(replayed) and next(forgotten)
    with pytest.raises(evalmesh.Missing):
        list(tokens.options(policy="replay")("replayed"))
    assert not tokens.forget("forgotten")
    assert list(replayed) and list(forgotten)


@pytest.mark.parametrize("kind", ["observed", "pure"])
def test_a_stream_ages_while_its_consumer_holds_it_up(kind):
    @tool(**{kind: True})
    def prices():
        yield 1

    assert [time.sleep(1.1) or it for it in prices()] == [1]
    with pytest.raises(evalmesh.Missing):
        list(prices.options(policy="replay", max_age=1)())
    assert list(prices.options(policy="replay", max_age=3600)()) == [1]


def test_an_observation_ages_while_its_process_stands_still(monkeypatch):
    monkeypatch.setattr("evalmesh._pauses._MIN_SUSPENSION_SECONDS", 0)

    @tool(observed=True)
    def price():
        time.sleep(1.2)

    price()
    with pytest.raises(evalmesh.Missing):
        price.options(policy="replay", max_age=1)()


def test_a_consumer_may_wait_for_the_call_of_another_who_reads_its_stream():
    has_begun = threading.Event()

    @tool(pure=True, version=1, key=None)
    def steps():
        yield from "ab"

    @tool(pure=True, version=1, key=None)
    def overview():
        has_begun.set()
        return "".join(steps())

    with ThreadPoolExecutor() as pool, contextlib.closing(steps()) as stream:
        assert next(stream) == "a"
        other = pool.submit(overview)
        assert has_begun.wait(60)
        assert [overview(), *stream, other.result()] == ["ab", "b", "ab"]


def test_the_check_of_an_outer_answer_does_not_wait_for_the_stream_of_its_caller():
    @tool(pure=True, version=1)
    def weights():
        yield 2

    @tool(pure=True, version=1, key=None)
    def total():
        return sum(weights())

    assert total() and weights.forget()
    began = time.monotonic()
    assert [it / total() for it in weights()] == [1]
    # The node would give up after a minute.
    assert time.monotonic() - began < 59


def test_a_caller_that_keeps_an_item_does_not_get_the_next_claim():
    @tool(pure=True)
    def digits():
        yield from "12"

    producer, idle = digits(), digits()
    with ThreadPoolExecutor() as pool, contextlib.closing(idle):
        assert next(producer) == pool.submit(next, idle).result()
        producer.close()
        assert pool.submit(list, digits()).result(60) == ["1", "2"]
        assert list(idle) == ["2"]


def test_a_refresh_that_is_held_up_does_not_replace_a_later_observation():
    @tool(observed=True, version=1, key=None)
    def quotes():
        ran.append(1)
        yield len(ran)

    for _ in quotes.options(policy="write-only")():
        time.sleep(2)
        assert list(quotes()) == [2]
    assert list(quotes()) == [2]


def test_forget_reaches_a_refresh_on_a_node_without_a_fleet():
    for _ in tokens.options(policy="write-only")("z"):
        tokens.forget("z")
    with pytest.raises(evalmesh.Missing):
        list(tokens.options(policy="replay")("z"))


@pytest.mark.parametrize("is_taped", [False, True])
def test_a_refresh_does_not_replace_one_that_has_begun_later(is_taped, tmp_path):
    @tool(observed=True, version=1, key=None, **({"tape": tmp_path / "tape"} if is_taped else {}))
    def news(call):
        ran.append(1)
        call.exists("same" if is_taped else f"file {len(ran)}")
        yield len(ran)

    refresh = news.options(policy="write-only")
    assert [[it, *refresh()] for it in refresh()] == [[1, 2]]
    assert list(news()) == [2]


@pytest.mark.parametrize("reason", ["volatile", "result"])
@pytest.mark.filterwarnings("ignore")
def test_an_unrecorded_refresh_does_not_wait_for_a_stream_of_its_own_consumer(reason):
    @tool(volatile=True, version=1)
    def clock():
        return 1

    @tool(observed=True, version=1, key=reason)
    def lines():
        yield 1
        yield clock() if reason == "volatile" else 1
        return object() if reason == "result" else None

    assert list(zip(lines.options(policy="write-only")(), lines(), strict=True)) == [(1, 1)] * 2


@pytest.mark.parametrize("reason", ["volatile", "result"])
@pytest.mark.filterwarnings("ignore")
def test_an_unrecorded_refresh_leaves_a_later_run_for_other_files(reason):
    @tool(observed=True, version=1, key=reason)
    def texts(call: Call):
        ran.append(text := call.read_text("file"))
        yield text
        if text == "a" and reason == "volatile":
            call.now()
        return object() if text == "a" and reason == "result" else None

    for name in "ab":
        Path(name).mkdir()
        Path(name, "file").write_text(name)
    refresh, other = texts.options(dir="a", policy="write-only")(), texts.options(dir="b")
    assert list(zip(refresh, other(), strict=True)) == [("a", "b")]
    assert (list(other()), ran) == (["b"], ["a", "b"])


@pytest.mark.parametrize("options", [{}, {"tape": "tape.jsonl"}])
@pytest.mark.filterwarnings("ignore")
def test_a_refresh_without_a_recordable_result_retracts_only_what_came_before_it(options):
    @tool(observed=True, version=1, key=options)
    def review(call: Call):
        ran.append(call.read_text("file"))
        yield (number := len(ran))
        return object() if number in (2, 4) else None

    cached = review.options(**options)
    refresh = cached.options(policy="write-only")
    Path("file").write_text("old")
    assert list(cached()) == [1]
    during_edit = refresh()
    assert next(during_edit) == 2
    Path("file").write_text("new")
    assert list(during_edit) == []
    Path("file").write_text("old")
    assert list(cached()) == [3]

    overtaken = refresh()
    assert (next(overtaken), list(refresh()), list(overtaken)) == (4, [5], [])
    assert list(cached()) == [5]
