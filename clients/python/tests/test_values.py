"""Arguments and results."""

import collections
import dataclasses
import datetime
import decimal
import enum
import functools
import math
import os
import sys
import uuid
import zoneinfo
from pathlib import Path
from typing import Annotated, Any, Generic, Literal, NamedTuple, TypedDict, TypeVar

import pydantic
import pytest
from support import python, ran

import evalmesh
from evalmesh import tool

pytestmark = pytest.mark.usefixtures("node")
T = TypeVar("T")


class Colour(enum.Enum):
    RED = "red"


@dataclasses.dataclass(frozen=True)
class Cat:
    name: str


@dataclasses.dataclass(frozen=True)
class Dog:
    name: str


@dataclasses.dataclass
class Tree:
    size: int
    children: "list[Tree]"

    def __post_init__(self) -> None:
        self.size += 1


@dataclasses.dataclass
class Box(Generic[T]):
    items: list[T]


class Point(NamedTuple):
    x: int
    colour: Colour


class Row(TypedDict):
    day: datetime.date


class Text(pydantic.BaseModel):
    kind: Literal["text"] = "text"
    body: bytes = pydantic.Field(alias="Body")


class Image(pydantic.BaseModel):
    kind: Literal["image"] = "image"
    body: bytes
    source: pydantic.HttpUrl | None = None


class Message(pydantic.BaseModel, extra="allow"):
    parts: list[Annotated[Text | Image, pydantic.Field(discriminator="kind")]]
    id: uuid.UUID = pydantic.Field(default_factory=uuid.uuid4)
    score: Annotated[int, pydantic.AfterValidator(lambda it: it * 2)]


class Masked(str):
    def __str__(self) -> str:
        return "***"


class Attributes(dict):
    __getattr__ = dict.__getitem__


@dataclasses.dataclass
class Output(dict):
    size: int = 0


@dataclasses.dataclass
class Page:
    @functools.cached_property
    def title(self) -> str:
        return "computed"


def output(**items: int) -> Output:
    value = Output()
    value.update(items)
    return value


NOON = datetime.datetime(2020, 1, 2, 12)
PARTS = [Image(body=b"\xff", source="https://example.com/a"), Text(Body=b"a")]
VALUES = [
    (Any, [None, True, 1, 1.0, -0.0, 0.1 + 0.2, 1e300, math.inf, -math.inf, math.nan, "é\n\n😀"]),
    (Any, [2**53, -(2**63), 2**127, -(2**127) - 1, math.factorial(50)]),
    (Any, [b"", bytes(range(256)) * 2000, {"$bytes": "a"}, {"@int": 1}, {}]),
    (Any, [{"b": 1, "a": 2}, {2: "b", 10: "c"}, {10: "c", 2: "b"}, {(1, 2): 3, None: 4}]),
    (tuple[int, set[Colour], tuple[Path, ...]], (1, {Colour.RED}, (Path("a"),))),
    (dict[Colour, decimal.Decimal | None], {Colour.RED: decimal.Decimal("1.10")}),
    (list[int | float | Cat | None], [1, 1.0, Cat("a"), None]),
    (Tree, Tree(1, [Tree(2, [])])),
    (Box[Cat], Box([Cat("a")])),
    (Point, Point(1, Colour.RED)),
    (Row, {"day": datetime.date(2020, 1, 2)}),
    (datetime.datetime, datetime.datetime(2020, 1, 2, tzinfo=datetime.timezone.utc)),
    (collections.Counter[str], collections.Counter("bba")),
    (Any, {"a": (1, {2}), "@b": frozenset([(3,)]), 4: [1j, range(2), bytearray(b"a")]}),
    (Any, [{"@exact": 1}, Path("a"), decimal.Decimal("1.0"), datetime.timedelta(1)]),
    (Any, {"@exact": 1}),
    (Any, [collections.OrderedDict(b=1, a=2), collections.defaultdict(list, a=[1])]),
    (datetime.datetime, NOON.replace(tzinfo=zoneinfo.ZoneInfo("Europe/Berlin"), fold=1)),
    (list[float], (1, 2.0)),
    (Cat | Dog, Dog("a")),
    (Masked, Masked("a")),
    (Attributes, Attributes(a=1)),
    (Any, "é" * 100_000),
    (Message, Message(parts=PARTS, score=1, more=[1])),
]


def returning(hint: object, value: object, key: object, **options: object):
    def function(argument=None):
        return value

    function.__annotations__["return"] = hint
    return tool(pure=True, key=key, **options)(function)


@pytest.mark.parametrize("index", range(len(VALUES)))
def test_a_value_comes_back_as_it_was(index):
    hint, value = VALUES[index]
    function = returning(hint, value, index)
    miss, hit = function.answer(value), function.answer(value)
    assert (miss.origin, hit.origin) == ("computed", "memory")
    assert repr(miss.value) == repr(hit.value) == repr(value)


def test_the_responses_of_the_sdks_come_back_as_they_were(model):
    import openai
    from anthropic.types import Message
    from openai.types.chat import ChatCompletion

    use = {"id": "1", "type": "function", "function": {"name": "f", "arguments": "{}"}}
    choice = {"finish_reason": "eos", "message": {"role": "assistant", "tool_calls": [use]}}
    blocks = [{"type": "tool_use", "id": "1", "name": "f", "input": {"b": 1, "a": 2}}]
    client = openai.OpenAI(base_url=model.url, api_key="unused")
    received = client.chat.completions.create(model="m", messages=[{"role": "a", "content": "b"}])
    received._request_id = "as from a header"
    for value in [
        received,
        ChatCompletion.construct(choices=[choice], x=1),
        Message.construct(content=blocks),
    ]:
        function = returning(type(value), value, repr(value))
        function()
        hit = function.options(policy="replay")()
        assert (hit, repr(hit), hit.to_dict()) == (value, repr(value), value.to_dict())
    assert function().content[0].to_dict() == blocks[0]


def test_a_miss_returns_the_object_itself():
    value = {"b": (1, 2), "a": 0}
    assert returning(Any, value, "itself")() is value


class Costed(pydantic.BaseModel):
    score: int = 1
    _cost: float = pydantic.PrivateAttr(0.0)


@dataclasses.dataclass
class Bot:
    model: dataclasses.InitVar[object]

    def __post_init__(self, model) -> None:
        self._model = model


def costed(cost: float) -> Costed:
    value = Costed()
    value._cost = cost
    return value


def test_a_hit_has_the_hidden_state_of_the_result():
    def hit(value, name):
        function = returning(type(value), value, name)
        function()
        return function.options(policy="replay")()

    model = hit(costed(2.5), "costed")
    assert (model._cost, model.model_fields_set) == (2.5, set())
    assert hit(Bot("large"), "bot")._model == "large"
    page = Page()
    page.title = "assigned"
    assert hit(page, "page").title == "assigned"


@pytest.mark.parametrize("options", [{}, {"identity": "hidden", "version": 1}])
def test_arguments_whose_hidden_state_differs_share_no_answer(options):
    @tool(pure=True, **options)
    def number(value: object) -> int:
        ran.append(1)
        return len(ran)

    def values():
        ordered = [collections.OrderedDict.fromkeys(it) for it in ("ab", "ba")]
        swapped = [{"a": Bot(1), "b": Bot(2)}, {"b": Bot(1), "a": Bot(2)}]
        times = [
            NOON.replace(tzinfo=zoneinfo.ZoneInfo(it)) for it in ("Europe/Oslo", "Africa/Lagos")
        ]
        rows = [collections.namedtuple("Pandas", it)(1, 2) for it in ("a b", "b a")]
        others = [*rows, Masked("a"), Masked("b"), output(a=1), output(a=2)]
        return [Bot("a"), Bot("b"), costed(1), costed(2), *ordered, *swapped, *times, *others]

    for _ in range(2):
        assert [number(it) for it in values()] == list(range(1, 17))
    with pytest.warns(evalmesh.CacheWarning, match=r"not cached.*Bot\._model"):
        assert number.answer(Bot(iter(()))).id is None


@pytest.mark.parametrize("options", [{}, {"version": 1}])
def test_classes_of_one_name_are_told_apart(options):
    a, b = (type("Name", (str,), {"__module__": it})() for it in ("pytest", "pydantic"))
    modules = tool(pure=True, **options)(lambda values: [it.__module__ for it in values])
    for values in ([a], [b], [a, b], [b, a]):
        assert modules(values) == modules.__wrapped__(values)


class Money:
    def __init__(self, cents: int) -> None:
        self.cents = cents


def test_a_registered_type_is_an_argument_and_a_result():
    evalmesh.register_type(Money, lambda it: it.cents, Money)
    double = tool(pure=True)(lambda money: [Money(2 * money.cents)])
    assert [double(Money(it))[0].cents for it in (1, 2)] == [2, 4]
    hit = double.answer(Money(1))
    assert (hit.origin, hit.value[0].cents) == ("memory", 2)


def test_other_languages_get_no_form_that_only_python_reads(monkeypatch):
    function = returning(Any, (1, 2), "shared tuple", identity="shared", version=1)
    replay = function.options(policy="replay")
    assert function() == replay() == (1, 2)
    monkeypatch.setattr(evalmesh._inputs, "value", lambda name, _: os.environ.get(name))
    with pytest.raises(evalmesh.Missing):
        replay()


@pytest.mark.parametrize("options", [{}, {"identity": "shared"}])
def test_different_arguments_have_different_keys(options):
    @tool(pure=True, **options)
    def show(value: Cat | Dog | Any) -> str:
        ran.append(1)
        return repr(value)

    values = [1, 1.0, True, "1", b"1", [1], {1}, None, Path("1"), "red", Colour.RED]
    values += [Cat("a"), Dog("a"), [Cat("a")], [Dog("a")], {1: 1}, {"1": 1}]
    assert [show(it) for it in values] == [repr(it) for it in values]
    ran.clear()
    assert show({"a": {1, 9}, "b": 2}) == show({"b": 2, "a": {9, 1}})
    assert len(ran) == 1


@pytest.mark.parametrize(
    ("hint", "value", "reason"),
    [
        (Any, object(), "object is not JSON"),
        (Any, Cat("a"), "Cat would come back as dict"),
        (Cat, Dog("a"), "Dog is not Cat"),
        (Output, output(a=1), "does not fit"),
        (Any, "\ud800", ""),
    ],
)
def test_a_result_that_cannot_be_cached_is_still_returned(hint, value, reason):
    function = returning(hint, value, reason)
    with pytest.warns(evalmesh.CacheWarning, match=f"not cached: .*{reason}"):
        assert function() == value
    assert function.answer() == evalmesh.Answer(value, "computed", None)


@pytest.mark.parametrize("options", [{}, {"version": 1}, {"version": 1, "identity": "changed"}])
def test_a_cached_result_of_another_class_is_a_miss(options):
    returning(Cat, Cat("a"), "changed", **options)()
    edited = returning(Tree, Tree(0, []), "changed", **options)
    with pytest.raises(evalmesh.Missing):
        edited.options(policy="replay")()
    assert [edited.answer().origin == "computed" for _ in range(2)] == [True, False]


def test_annotations_may_be_strings_that_name_later_or_absent_classes():
    source = """
@evalmesh.tool(pure=True)
def make(call: "evalmesh.Call", unused: "Absent") -> "Later":
    return Later(1)
import dataclasses
@dataclasses.dataclass
class Later:
    x: int
print(make(0), make.answer(0).origin)
"""
    assert python(source) == "Later(x=1) memory\n"
    if sys.version_info >= (3, 14):
        assert python(source.replace('"', "")) == "Later(x=1) memory\n"


def test_a_result_of_another_encoder_is_a_miss():
    class Pair(list):
        pass

    pair = tool(pure=True, version=1, key=None, name="encoded pair")(lambda: Pair([1, 2]))
    evalmesh.register_type(Pair, list, Pair)
    assert pair() == [1, 2]
    evalmesh.register_type(Pair, lambda it: it[::-1], lambda it: Pair(it[::-1]))
    assert (pair(), pair.answer().origin) == ([1, 2], "memory")


def test_a_call_that_is_too_deep_runs_without_the_cache():
    deep = []
    for _ in range(150):
        deep = [deep]
    with pytest.warns(evalmesh.CacheWarning, match="too large"):
        assert tool(pure=True, name="deep list")(lambda it: len(it))(deep) == 1


class FirstValues(dict):
    def __iter__(self):
        return super().__iter__()

    def __getitem__(self, name):
        return super().__getitem__(name)[0]


def test_what_a_dictionary_holds_counts_although_it_shows_less():
    last = tool(pure=True, name="last value")(lambda it: it.get("a")[-1])
    assert [last(FirstValues(a=[1, it])) for it in (2, 3)] == [2, 3]


def test_a_hit_runs_no_hook_of_its_result(node):
    made = []

    @dataclasses.dataclass
    class Report:
        name: str

        def __post_init__(self):
            made.append(self.name)

    class Page(pydantic.BaseModel):
        title: str | None = None

        def model_post_init(self, _):
            made.append("page")

    @evalmesh.tool(pure=True, key=None)
    def hooked() -> tuple[Report, Page]:
        return Report("report"), Page()

    assert (hooked() == hooked(), made) == (True, ["report", "page"])
