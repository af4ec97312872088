"""An outer tool follows all that is in the key of a nested call, and nothing else."""

import contextvars
import os
import subprocess
import sys
import textwrap
from pathlib import Path
from unittest import mock

import pytest
from support import python

from evalmesh import tool
from evalmesh._argument_code import is_part_of

pytestmark = pytest.mark.usefixtures("node")


ANNOTATED = """
@evalmesh.tool(observed=True, version=1)
def inner() -> {0}: return {0}([1])

@evalmesh.tool(pure=True, version=1)
def outer(): return repr(inner())

print(outer())
"""


def test_an_outer_tool_follows_the_annotation_of_a_versioned_one():
    assert [python(ANNOTATED.format(it)) for it in ("list", "set")] == ["[1]\n", "{1}\n"]


PATCHED = """
import dataclasses, os, textwrap

@dataclasses.dataclass
class Client:
    def send(self): return textwrap.dedent("real")
    @evalmesh.tool(observed=True)
    def model(self): return self.send()

@evalmesh.tool(pure=True, version=1)
def agent(): return Client().model()
"""


def test_a_stand_in_that_the_class_of_an_argument_uses_counts():
    patch = "textwrap.dedent = lambda text: 'fake'\n"
    assert [python(f"{PATCHED}{it}print(agent())") for it in (patch, "")] == ["fake\n", "real\n"]


SECRET = """
import pydantic

class Account(pydantic.BaseModel):
    _api_key: str = ""

account = Account()

@evalmesh.tool(observed=True, version=1, key=account)
def balance(): return account._api_key[-1]

@evalmesh.tool(pure=True, version=1)
def report(): return balance()

for owner in "aab":
    account._api_key = "sk-madeUp0123456789madeUp0123456789" + owner
    print(report(), end="")
"""


def test_a_secret_in_the_inner_key_counts_at_once():
    assert python(SECRET) == "aab"


SET_AS_DEFAULT = """
@evalmesh.tool(pure=True)
def search(kinds=frozenset("abcdefg")): pass

@evalmesh.tool(observed=True)
def agent(): search()

print(agent.answer().id)
"""


def test_the_order_of_a_set_among_the_defaults_does_not_count(monkeypatch):
    monkeypatch.setenv("PYTHONHASHSEED", "1")
    first = python(SET_AS_DEFAULT)
    monkeypatch.setenv("PYTHONHASHSEED", "2")
    assert python(SET_AS_DEFAULT) == first != "None\n"


LIBRARY = """
import evalmesh, pathlib

ROOT = pathlib.Path(__file__).parent

@evalmesh.tool(observed=True, version=1, identity="query")
def query(path): return pathlib.Path(path).name

@evalmesh.tool(pure=True, identity="search")
def search(): return query(str(ROOT))
"""
USES_LIBRARY = """
import sys
sys.path.insert(0, {!r})
from library import search

@evalmesh.tool(observed=True, version=1)
def agent(): return search()

answer = agent.answer()
print(answer.value, answer.origin == "computed")
"""


def test_the_checkout_of_an_inner_tool_counts():
    for name in ("main", "branch"):
        Path(name).mkdir()
        Path(name, "pyproject.toml").touch()
        Path(name, "library.py").write_text(LIBRARY)
        script = USES_LIBRARY.format(os.path.abspath(name))
        assert [python(script), python(script)] == [f"{name} True\n", f"{name} False\n"]


LAZY = """
@evalmesh.tool(pure=True, version=1, tape="lazy.jsonl", policy={!r})
def agent():
    from models import model
    return model()

samples = [agent, agent.sample(1)]
print([it() for it in samples])
"""


def test_an_inner_tool_that_is_imported_on_first_use_is_replayed():
    python("@evalmesh.tool(observed=True)\ndef model(): return 1", "models.py")
    assert [python(LAZY.format(it)) for it in ("normal", "replay")] == ["[1, 1]\n"] * 2


def test_a_variable_that_is_set_for_an_inner_tool_causes_a_warning(monkeypatch):
    @tool(version=1)
    def region(call):
        return call.env("REGION")

    @tool(observed=True, version=1, key=None)
    def sets_region():
        with monkeypatch.context() as patch:
            patch.setenv("REGION", "north")
            return region()

    with pytest.warns(match="after REGION has changed"):
        assert [sets_region(), sets_region()] == ["north"] * 2


def test_a_context_that_outlives_its_run_keeps_no_sample():
    contexts = []

    @tool(observed=True, version=1, key=None)
    def connects():
        contexts.append(contextvars.copy_context())

    @tool(observed=True, version=1, key=None)
    def judges():
        connects()

    first = judges.answer().id
    connects.sample(1)()
    assert judges.answer().id == first


TEAMS = """
import os
os.environ.update(EVALMESH_TAPE="teams.jsonl", EVALMESH_TAPE_POLICY={!r})
import warnings
warnings.simplefilter("ignore")

def chat(size):
    return evalmesh.tool(pure=True, name="model", version=1, key=size)(lambda text: size + text)

def team(writer, critic):
    @evalmesh.tool(observed=True, version=1, key=None)
    def debate(): return critic(writer({!r}))
    return debate

a, b = chat("a"), chat("b")
"""


def test_a_tool_with_two_models_of_one_name_is_recorded_anew():
    for policy in ("normal", "write-only"):
        for mode in (policy, "replay"):
            assert python(TEAMS.format(mode, policy) + "print(team(a, b)())") == f"ba{policy}\n"


def test_a_copy_with_other_roles_is_not_replayed():
    python(TEAMS.format("normal", "") + "team(a, b)(), team(b, a)(), a.forget('')")
    replay = "try: team(a, b)()\nexcept evalmesh.Missing as miss: print(miss)"
    assert "which of several tools" in python(TEAMS.format("replay", "") + replay)


def test_a_run_that_asks_the_same_model_keeps_the_earlier_observation():
    for text in ("first", "second"):
        assert python(TEAMS.format("normal", text) + "print(team(a, a)())") == "aafirst\n"
    assert python(TEAMS.format("normal", "third") + "print(team(b, b)())") == "bbthird\n"


def test_a_stream_that_stays_on_its_machine_keeps_its_items():
    @tool(observed=True, version=1, key=None, accept="own")
    def wary():
        return "answer"

    @tool(observed=True, version=1, key=None)
    def tells():
        yield wary()

    assert [list(tells()), list(tells())] == [["answer"]] * 2


def test_equal_copies_that_take_turns_on_a_tape_run_once_each():
    turns = "print(sum(it.answer().origin == 'computed' for it in [team(a, a), team(a, a)] * 3))"
    assert python(TEAMS.format("normal", "") + turns) == "2\n"


def test_an_outer_tool_runs_while_a_mock_keeps_its_inner_one_from_being_cached():
    @tool(observed=True)
    def filled():
        return textwrap.fill("real")

    @tool(observed=True, version=1, key=None)
    def outer():
        return filled()

    assert outer() == "real"
    with mock.patch("textwrap.fill", return_value="mocked"):
        with pytest.warns(match="a mock of"):
            assert outer() == "mocked"
        assert outer.options(policy="replay")() == "real"
    assert outer.answer().origin != "computed"


KEYWORDS = """
@evalmesh.tool(observed=True, version=1)
def translate(*, {0}, {1}): return source

print(translate({0}="first", {1}="second"))
"""


def test_reordered_keywords_do_not_find_the_answer_of_another_call():
    assert python(KEYWORDS.format("source", "target")) == "first\n"
    assert python(KEYWORDS.format("target", "source")) == "second\n"


def test_long_keys_and_defaults_and_odd_variables_leave_an_outer_tool_cached(monkeypatch):
    @tool(observed=True, version=1, key=bytes(100_000))
    def signed(call, manual="x" * 300_000):
        return ascii(call.env("AUTHOR"))

    @tool(observed=True, version=1, key=None)
    def outer():
        return signed()

    for author in map(os.fsdecode, (b"Jos\xe9", b"Jos\xe8")):
        monkeypatch.setenv("AUTHOR", author)
        assert outer() == ascii(author)
        assert outer.answer().origin != "computed"


BOXED = """
import evalmesh, pydantic, typing
T = typing.TypeVar("T")
class Item(pydantic.BaseModel): size: int = {}
class Box(pydantic.BaseModel, typing.Generic[T]): item: T

@evalmesh.tool(pure=True)
def size(box): return box.item.size

@evalmesh.tool(observed=True, version=1)
def outer():
    print("ran")
    return size(Box[Item | list[str] | None](item=dict()))

print(outer())
"""


def test_a_generic_class_of_a_script_is_found_when_that_is_imported():
    for size in (1, 22):
        Path("boxed.py").write_text(BOXED.format(size))
        for start, expected in ((["boxed.py"], "ran\n"), (["-c", "import boxed"], "")):
            printed = subprocess.check_output([sys.executable, *start], text=True)
            assert printed == f"{expected}{size}\n"


HIDDEN = """
import collections, functools, os, pydantic
class Tax:
    def rate(self): return {}
@functools.cache
def fee(): return {}
class Order(pydantic.BaseModel):
    _tax = pydantic.PrivateAttr()

@evalmesh.tool(pure=True)
def total(order, fees): return order._tax.rate() + fees.default_factory()

@evalmesh.tool(observed=True, version=1)
def model(table=dict.fromkeys({!r}), *, {}): return os.getpid()

@evalmesh.tool(observed=True, version=1)
def outer():
    print("ran", end=" ")
    order = Order()
    order._tax = Tax()
    return total(order, collections.defaultdict(fee)), model(a=1, b=2)

amount, said = outer()
print(amount, said == model(a=1, b=2))
"""


def test_an_outer_tool_follows_hidden_code_and_keywords_but_not_the_order_of_a_default():
    for *edit, expected in [
        (1, 10, "xy", "a, b", "ran 11"),
        (1, 10, "yx", "a, b", "11"),
        (2, 10, "xy", "a, b", "ran 12"),
        (2, 20, "xy", "a, b", "ran 22"),
        (2, 20, "xy", "b, a", "ran 22"),
    ]:
        assert python(HIDDEN.format(*edit)) == f"{expected} True\n"


KIT = """
import dataclasses, evalmesh
@dataclasses.dataclass
class Prompt:
    def render(self): return {!r}
@evalmesh.tool(pure=True)
def render(prompt): return prompt.render()
"""
KIT_USER = """
import sys
sys.path.append("site-packages")
import kit
class Mine(kit.Prompt): pass
@evalmesh.tool
def outer(): return kit.render(Mine())
print(outer(), outer.answer().origin != "computed")
"""


def test_an_argument_has_the_code_that_the_inner_tool_sees_in_it():
    os.mkdir("site-packages")
    for text in ("old", "newer"):
        Path("site-packages/kit.py").write_text(KIT.format(text))
        assert python(KIT_USER) == f"{text} True\n"


def test_only_a_closed_lambda_is_a_part_of_its_function():
    def outer():
        return lambda it: len(it.strip()), lambda it: [KIT for _ in it], lambda it=KIT: it

    assert [is_part_of(it, outer) for it in outer()] == [True, False, False]


GENERIC = """
import dataclasses, pydantic, typing
T = typing.TypeVar("T")
class Item: label = {!r}
class Other: label = "other"
@dataclasses.dataclass
class Box(typing.Generic[T]):
    def label(self): return self.__orig_class__.__args__[0].label
class Items(Box[Item]):
    def label(self): return self.__orig_bases__[0].__args__[0].label
class Model(pydantic.BaseModel, typing.Generic[T]):
    def label(self): return self.__pydantic_generic_metadata__["args"][0].label

@evalmesh.tool(pure=True, key=None)
def label(box): return box.label()
@evalmesh.tool(pure=True, version=1)
def outer(index): return label([Box[Other], Box[Item], Items, Model[Item]][index]())

print(*map(outer, range(4)), any(outer.answer(it).origin == "computed" for it in range(4)))
"""


def test_type_arguments_count():
    for text in ("old", "newer"):
        assert python(GENERIC.format(text)) == f"other {text} {text} {text} False\n"
