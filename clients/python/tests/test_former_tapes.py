"""Tapes with entries of 0.1 and new ones. tests/compat replays a tape of that release itself."""

import json
from datetime import datetime
from pathlib import Path
from zoneinfo import ZoneInfo

import pytest
from support import python, ran

from evalmesh import Call, Missing, tool

pytestmark = pytest.mark.usefixtures("node")

TAPE = Path("tape.jsonl")
world = {}


def leaf(call: Call) -> str:
    ran.append("leaf")
    call.env("MADE_UP_API_KEY")
    return call.read_text("input") + world["answer"]


def middle() -> str:
    ran.append("middle")
    return world["get"](leaf)()


def top() -> str:
    ran.append("top")
    return world["get"](middle)()


def lines():
    return [json.loads(it) for it in TAPE.read_text().splitlines()[1:]]


def write(entries):
    TAPE.write_text("".join(json.dumps(it) + "\n" for it in [{"evalmesh_tape": 1}, *entries]))


def make_old():
    write({k: v for k, v in it.items() if k != "former"} for it in lines())


def as_in_0_1(function):
    """It has the old key. As it is defined during its caller's run, that does not describe it."""
    identity = f"python:{__name__}.{function.__name__}"
    return tool(observed=True, version=1, identity=identity)(function)


def present_tools(leaf_policy="normal"):
    policies = {leaf: leaf_policy, middle: "normal", top: "normal"}
    return {it: tool(observed=True, version=1, policy=policies[it])(it) for it in policies}


def ask(function, policy="normal"):
    return world["get"](function).options(tape=TAPE, policy=policy)()


def misses(function):
    try:
        ask(function, "replay")
    except Missing:
        return True
    return False


@pytest.fixture(autouse=True)
def _old_tape(node, monkeypatch):
    monkeypatch.setenv("MADE_UP_API_KEY", "the first made-up key")
    Path("input").write_text("")
    world.update(answer="old", get=as_in_0_1)
    with pytest.warns(match="defined while it runs"):
        ask(top)
    make_old()
    world.update(answer="new", get=present_tools().get)
    ran.clear()
    yield
    world.clear()


def test_only_the_outer_tools_run_and_only_once():
    assert (ask(top, "replay"), ran) == ("old", [])
    assert [ask(top), ask(top), ask(top, "replay")] == ["old"] * 3
    assert ran == ["top", "middle"]


def test_an_equal_answer_keeps_the_entries_above_it_until_it_is_forgotten():
    assert (ask(middle), ask(top, "replay"), ran) == ("old", "old", ["middle"])
    assert world["get"](middle).options(tape=TAPE).forget()
    assert misses(middle) and misses(top)


@pytest.mark.parametrize("is_copied", [False, True])
def test_a_merged_entry_outdates_those_that_have_used_the_old_one(is_copied):
    if is_copied:
        ask(top)
    ours = lines()
    TAPE.unlink()
    ask(leaf)
    write([*ours, *lines()])
    assert ask(leaf, "replay") == "new" and misses(top)
    assert ask(top) == ask(top, "replay") == "new"


@pytest.mark.parametrize("policy", ["normal", "replay"])
def test_new_entries_do_not_need_the_old_ones_that_they_have_used(policy):
    world["get"] = present_tools(policy).get
    ask(top)
    write(it for it in lines() if "former" in it)
    assert ask(top, "replay") == ask(leaf, "replay") == "old"
    assert ran == ["top", "middle"]


@pytest.mark.parametrize("policy", ["replay", "once", "read-only"])
def test_a_policy_that_does_not_record_copies_no_entry(policy):
    before = TAPE.read_text()
    assert (ask(leaf, policy), TAPE.read_text()) == ("old", before)


def test_a_caller_without_the_tape_copies_no_entry():
    before, replayed = TAPE.read_text(), world["get"](leaf).options(tape=TAPE, policy="replay")
    world.clear()
    caller = tool(observed=True, version=1, key=None, name="untaped")(lambda: replayed())
    assert (caller(), TAPE.read_text()) == ("old", before)


def test_a_copy_gives_way_to_a_refresh_by_0_1():
    ask(leaf)
    write(it if "copied" in it else it | {"value": "refreshed"} for it in lines())
    assert [ask(leaf, "replay"), ask(top), ask(top, "replay")] == ["refreshed"] * 3


def test_a_new_entry_wins_even_if_it_names_another_former_key():
    old = lines()
    ask(leaf, "write-only")
    write([*old, *(it | {"former": it["key"]} for it in lines() if "former" in it)])
    assert ask(leaf) == "new"
    assert world["get"](leaf).options(tape=TAPE).forget() and misses(leaf)


def test_a_refresh_that_is_not_recorded_brings_no_hidden_entry_back():
    old = lines()
    ask(leaf, "write-only")
    write([*old, *(it | {"former": it["key"]} for it in lines() if "former" in it)])
    world["answer"] = "the first made-up key"
    with pytest.warns(match="not on the tape"):
        ask(leaf, "write-only")
    assert misses(leaf)


def test_an_entry_for_other_inputs_leaves_the_old_one():
    Path("input").write_text("other ")
    assert ask(top) == "other new"
    Path("input").write_text("")
    assert ask(top, "replay") == ask(leaf) == "old"


def test_a_refresh_replaces_the_old_entry():
    assert ask(leaf, "write-only") == "new" and misses(top)
    assert [it["value"] for it in lines() if it["tool"] == "leaf"] == ["new"]


def test_a_replay_without_a_key_does_not_choose_between_two_keys(monkeypatch):
    monkeypatch.setenv("MADE_UP_API_KEY", "the second made-up key")
    ask(leaf, "write-only")
    monkeypatch.delenv("MADE_UP_API_KEY")
    assert misses(leaf) and misses(top)


def test_an_entry_that_may_be_of_other_arguments_is_only_replayed_and_only_if_old():
    zone = tool(observed=True, version=1, identity="zone", tape=TAPE)(lambda it: it.tzname())
    replayed = zone.options(policy="replay")
    berlin = datetime(2020, 1, 1, tzinfo=ZoneInfo("Europe/Berlin"))
    plain = datetime.fromisoformat(berlin.isoformat())
    zone(plain)
    with pytest.raises(Missing):
        replayed(berlin)
    make_old()
    assert [replayed(berlin), zone(berlin), replayed(berlin)] == ["UTC+01:00", "CET", "CET"]
    assert zone(plain) == replayed(plain) == "UTC+01:00"


def test_a_key_that_has_changed_does_not_get_the_old_entry_of_its_first_value():
    def chosen() -> str:
        return settings["model"]

    settings = {"model": "small"}
    options = {"observed": True, "version": 1, "key": settings, "tape": TAPE}
    tool(identity=f"python:{__name__}.{chosen.__qualname__}", **options)(chosen)()
    make_old()
    present = tool(**options)(chosen)
    assert present.options(policy="replay")() == "small"
    settings["model"] = "large"
    assert present() == "large"


def test_the_former_key_has_the_source_as_it_was_at_the_definition():
    source = """
@evalmesh.tool(pure=True, tape="tape.jsonl", policy="write-only")
def saved():
    return 1
if {}:
    open(__file__, "w").close()
saved()
"""
    TAPE.unlink()
    for is_saved in (False, True):
        python(source.format(is_saved))
    assert len({it["former"] for it in lines()}) == 1


@pytest.mark.parametrize("is_old", [False, True])
def test_runs_that_have_chosen_other_files_keep_their_entries(is_old):
    @tool(observed=True, version=1, identity="review", tape=TAPE)
    def review(call: Call) -> str:
        return world["runs"].pop(0)(call)

    def session():
        for text in ("needs a fix", "edited"):
            Path("input").write_text(text)
            yield review()

    later = "ok" if is_old else "fine"  # 0.1 ordered its entries by their text alone.
    world["runs"] = [lambda call: call.read_text("input"), lambda _: later]
    assert list(session()) == ["needs a fix", later]
    if is_old:
        make_old()
    assert list(session()) == list(session()) == ["needs a fix", later]


def test_a_replay_without_a_key_takes_the_first_entry_of_one_key(monkeypatch):
    write([*lines(), *(it | {"value": "merged"} for it in lines())])
    monkeypatch.delenv("MADE_UP_API_KEY")
    assert ask(leaf, "replay") == "old"
    assert world["get"](leaf).options(tape=TAPE).forget() and misses(leaf)


def test_a_replay_without_a_key_does_not_skip_the_entry_that_has_read_it(monkeypatch):
    runs = [leaf, lambda _: "fine"]

    @tool(observed=True, version=1, key=None, tape=TAPE)
    def inner(call: Call) -> str:
        return runs.pop(0)(call)

    outer = tool(observed=True, version=1, key=None, name="outer", tape=TAPE)(lambda: inner())
    inner()
    for policy in ("normal", "replay"):
        for text, answer in (("edited", "fine"), ("", "new")):
            Path("input").write_text(text)
            assert outer.options(policy=policy)() == answer
    monkeypatch.delenv("MADE_UP_API_KEY")
    with pytest.raises(Missing):
        inner.options(policy="replay")()
