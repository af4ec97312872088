"""The node of a payer ends during its run."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from support import python

from evalmesh import CacheWarning, Error, _node, _resume, tool


@pytest.mark.parametrize("seconds", [0, 1.5 * _resume.CHECK_SECONDS])
def test_a_run_that_ends_right_after_its_node_is_resumed_once(mortal, monkeypatch, seconds):
    post, resumed = _node.post, []

    def noting(path, body, blocking):
        resumed.append("=resumed" in body["env"])
        return post(path, body, blocking)

    @tool(observed=True, version=1, key=None)
    def model():
        monkeypatch.setattr(_node, "post", noting)
        mortal()
        time.sleep(seconds)

    assert model.answer().id
    assert resumed == [True]


def test_an_inner_answer_that_has_expired_since_is_still_part_of_the_run(mortal):
    price = tool(observed=True, name="expiring price", max_age=0.2)(lambda: time.time())

    @tool(observed=True, version=1, key=None)
    def late_quote():
        found = price()
        time.sleep(0.3)
        mortal()
        return found

    first = late_quote.answer()
    assert first.id
    assert late_quote() > first.value


@pytest.mark.parametrize("is_session", [True, False])
def test_a_session_that_records_anew_outlasts_its_node(mortal, monkeypatch, is_session):
    if is_session:
        monkeypatch.setenv("EVALMESH_TAPE_POLICY", "write-only")
    own = {} if is_session else {"policy": "write-only"}
    clock = tool(observed=True, name="rerecorded clock", **own)(lambda: time.time())

    @tool(observed=True, version=1, key=None)
    def restamp():
        found = clock()
        mortal()
        return found

    first = restamp()
    monkeypatch.delenv("EVALMESH_TAPE_POLICY", raising=False)
    assert (restamp() == first) == is_session


def test_a_circle_is_the_same_error_after_the_node_has_ended(mortal):
    @tool(observed=True, version=1, key=None)
    def revolve(ends_node):
        if ends_node:
            mortal()
        return revolve.options(max_age=5)(ends_node)

    for ends_node in (False, True):
        with pytest.raises(Error, match="in a circle") as raised:
            revolve(ends_node)
        assert raised.value.kind == "node"


def test_the_node_may_end_before_the_first_request(mortal, monkeypatch):
    ask = _node._ask_program
    monkeypatch.setattr(_node, "_ask_program", lambda: (ask(), mortal())[0])
    assert tool(observed=True)(lambda: 1).answer().id


def test_a_hit_for_other_files_during_the_run_is_not_its_answer(mortal):
    @tool(observed=True, version=1, key=None)
    def stashed(call):
        if (text := call.read_text("file")) == "new":
            Path("file").write_text("old")
            mortal()
            time.sleep(3)
            Path("file").write_text("new")
        return text

    for text in ("old", "new"):
        Path("file").write_text(text)
        assert stashed() == text
    assert stashed.options(policy="replay")() == "new"


def test_a_tape_has_the_items_that_the_consumer_has_got(mortal, monkeypatch):
    monkeypatch.setenv("EVALMESH_TAPE", "tape.jsonl")
    inner, runs = tool(pure=True, name="forgotten constant")(lambda: 1), []

    @tool(observed=True, version=1, key=None)
    def tallies():
        runs.append(inner())
        yield len(runs)
        if len(runs) == 2:
            mortal()

    assert list(tallies()) == [1]
    inner.forget()
    assert list(tallies()) == list(tallies()) == [2]


def test_an_equal_stream_of_another_caller_counts_for_the_outer_tool(mortal):
    options = {"pure": True, "version": 1, "identity": "test"}

    @tool(**options, key=None)
    def echoed():
        mortal()
        python(f"@evalmesh.tool(**{options}, key=None)\ndef echoed(): yield 'a'\nlist(echoed())")
        yield "a"

    assert tool(observed=True, version=1, key=None)(lambda: list(echoed())).answer().id


@pytest.mark.parametrize("options", [{}, {"observed": True}])
def test_a_run_that_has_changed_its_file_keeps_its_result(mortal, options):
    @tool(**options, version=1, key=None)
    def tidy(call):
        if (text := call.read_text("file")) != "tidy":
            Path("file").write_text("tidy")
            mortal()
        return text

    for text in ("tidy", "messy"):
        Path("file").write_text(text)
        assert tidy() == text


@pytest.mark.filterwarnings("ignore:.*not on the tape")
def test_a_taped_run_keeps_its_result_if_an_inner_file_has_changed(mortal):
    read = tool(name="untidy text")(lambda call: call.read_text("file"))

    @tool(observed=True, version=1, key=None, tape="tape.jsonl")
    def tidy():
        if (text := read()) != "tidy":
            Path("file").write_text("tidy")
            mortal()
        return text

    for text in ("tidy", "messy"):
        Path("file").write_text(text)
        assert tidy() == text


@pytest.mark.parametrize("options", [{}, {"tape": "tape.jsonl"}])
def test_a_refresh_replaces_the_answer_for_the_files_with_which_it_began(mortal, options):
    runs = []

    @tool(observed=True, version=1, key=None, **options)
    def create(call):
        runs.append(call.exists("file"))
        if len(runs) == 2:
            Path("file").touch()
            mortal()
        return len(runs)

    assert create() == 1
    with pytest.warns(CacheWarning, match=r"has changed during the run|not on the tape"):
        assert create.options(policy="write-only")() == 2
    Path("file").unlink()
    assert create() == 3


def test_a_late_run_with_nested_calls_takes_the_answer_that_others_have_got(mortal, monkeypatch):
    monkeypatch.setattr(_resume, "_MAX_RESUMPTIONS", 0)
    options = {"observed": True, "version": 1, "identity": "test", "key": None}
    inner = tool(name="overtaken", **options)(lambda: "served")
    other = f"""inner = evalmesh.tool(name='overtaken', **{options})(lambda: 'served')
evalmesh.tool(name='straggler', **{options})(lambda: inner())()"""

    @tool(**options)
    def straggler():
        inner()
        mortal()
        python(other)
        return "late"

    assert straggler() == straggler() == "served"


@pytest.mark.filterwarnings("ignore:.*withdrawn")
@pytest.mark.parametrize("policy", ["normal", "write-only"])
@pytest.mark.parametrize("forgets", [True, False])
def test_a_tape_keeps_the_order_of_runs_when_its_node_ends(mortal, policy, forgets):
    options = {"observed": True, "version": 1, "identity": "test", "tape": "tape.jsonl"}
    other = f"@evalmesh.tool(**{options}, key=None)\ndef drafts(): yield 'later'\n"
    change = "drafts.forget()" if forgets else "list(drafts.options(policy='write-only')())"

    @tool(**options, key=None, policy=policy)
    def drafts():
        yield "earlier"
        python(other + change)
        mortal()

    assert list(drafts()) == ["earlier"]
    assert python(other + "print(*drafts())").strip() == "later"


@pytest.mark.parametrize("options", [{}, {"tape": "tape.jsonl"}])
def test_the_policy_once_goes_on_recording(mortal, options):
    @tool(observed=True, version=1, key=None, policy="once", **options)
    def chapter(number):
        if number == 1:
            mortal()

    assert all(chapter.answer(number).id for number in range(3))


@pytest.mark.parametrize("options", [{}, {"tape": "tape.jsonl"}])
def test_a_resumed_run_may_ask_its_own_tool_in_another_directory(mortal, options):
    Path("below").mkdir()

    @tool(observed=True, version=1, key=None, name=f"descend {len(options)}", **options)
    def descend(call):
        if not call.exists("below"):
            return 0
        mortal()
        time.sleep(3)
        return descend.options(dir=Path("below").resolve())() + 1

    assert descend() == 1


def test_an_answer_for_the_files_of_the_lookup_is_not_that_of_a_later_read(mortal, monkeypatch):
    monkeypatch.setattr(_resume, "_MAX_RESUMPTIONS", 0)
    options = {"observed": True, "version": 1, "identity": "test", "key": None}
    other = f"@evalmesh.tool(**{options})\ndef reread(call): return call.read_text('file')\n"

    @tool(**options)
    def reread(call):
        mortal()
        python(other + "reread()")
        Path("file").write_text("third")
        return call.read_text("file")

    Path("file").write_text("first")
    python(other + "reread()")
    Path("file").write_text("second")
    assert reread() == "third"


def test_a_taped_call_after_the_end_of_the_node_waits_for_the_run_under_way(mortal):
    runs, has_begun = [], threading.Event()

    @tool(observed=True, version=1, key=None, tape="tape.jsonl")
    def ponder():
        runs.append(has_begun.set())
        time.sleep(3)

    with ThreadPoolExecutor() as pool:
        pool.submit(ponder)
        has_begun.wait()
        mortal()
        ponder()
    assert len(runs) == 1


def test_an_outdated_refresh_does_not_displace_a_later_answer(data):
    options = {"observed": True, "version": 1, "identity": "test", "key": None}
    inner = tool(name="revised", **options)(lambda: "old")
    other = f"""inner = evalmesh.tool(name='revised', **{options})(lambda: 'new')
inner.options(policy='write-only')()
evalmesh.tool(name='revision', **{options})(lambda: inner())()"""

    @tool(**options)
    def revision():
        return inner() + python(other)

    assert revision.options(policy="write-only")() == "old"
    assert revision.options(policy="replay")() == "new"
