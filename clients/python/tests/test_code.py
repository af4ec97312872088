"""The key of a tool has the code that runs, and the project that it belongs to."""

import dataclasses
import functools
import importlib
import os
import random
import sys
import warnings
from pathlib import Path
from typing import Annotated

import pytest
from support import output, python

import evalmesh
from evalmesh import tool

pytestmark = pytest.mark.usefixtures("node")

HELPERS = """
import dataclasses, enum, functools, re
import pydantic
SUFFIX = "<suffix>"
UNUSED = "<unused>"
def unused(): return "<unused function>"
def imported(): return "<imported>" + SUFFIX
def lazily(): return "<lazily>"
def tagged(tag):
    def decorate(function):
        @functools.wraps(function)
        def wrapper(*args): return tag + "<wrapper>" + function(*args)
        return wrapper
    return decorate
class Tone(enum.Enum):
    KIND = "<member>"
class Base:
    label = "<attribute>"
    @functools.cache
    def __call__(self): return "<wrapped special method>"
    @property
    def text(self): return self.label + "<property>"
class Child(Base):
    @staticmethod
    def more(end="<default>"): return end
@dataclasses.dataclass(frozen=True)
class Settings:
    model: str = "<field>"
class Described(pydantic.BaseModel):
    score: int = pydantic.Field(0, description="<description>")
@dataclasses.dataclass
class Agent:
    def think(self): return "<method of an argument>"
"""
PROGRAM = """
import functools, re
import helpers, library
from helpers import Child, Described, Settings, Tone, tagged
MODEL, ALSO_UNUSED = "<constant>", "<unused here>"
PATTERN, SETTINGS = re.compile("<pattern>"), Settings("<frozen>")
joined = functools.partial(lambda *texts: "".join(texts), "<partial>")
@functools.cache
def cached(): return "<behind a library>"
@library.prompt("<model of a library's wrapper>", tone="<option of a library's wrapper>")
def prompted(): return "<prompt>"
@library.Signed
def signed(): return ""
signed.name = "<attribute of a library's wrapper>"

@tagged("<argument of a wrapper>")
def plain(agent, value):
    from helpers import lazily
    return joined(
        "<body>", MODEL, PATTERN.pattern, SETTINGS.model, Settings().model, cached(), lazily(),
        helpers.imported(), Tone.KIND.value, Child().text, Child.more(), agent.think(),
        Described.model_fields["score"].description, repr(value), Child()(), prompted(), signed(),
    )
"""
LIBRARY = """
import functools
def prompt(model, **options):
    def decorate(function):
        return functools.wraps(function)(lambda: model + options["tone"] + function())
    return decorate
class Signed:
    def __init__(self, function): functools.update_wrapper(self, function)
    def __call__(self): return self.__wrapped__() + self.name
"""


def load(sources: dict[str, str]):
    for name, source in sources.items():
        Path(f"{name}.py").write_text(source)
        sys.modules.pop(name, None)
    importlib.invalidate_caches()
    return importlib.import_module("program")


@pytest.fixture
def project(monkeypatch, tmp_path):
    Path("site-packages").mkdir()
    Path("site-packages/library.py").write_text(LIBRARY)
    monkeypatch.syspath_prepend(tmp_path / "site-packages")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    return {"helpers": HELPERS, "program": PROGRAM}


def draw_value(draw: random.Random, depth: int = 0) -> object:
    simple = [None, True, 1, 1.0, -0.0, 2**70, "a", b"a", "@exact", "$bytes", 1j, Path("a")]
    if depth == 3 or draw.random() < 0.4:
        return draw.choice(simple)
    items = [draw_value(draw, depth + 1) for _ in range(draw.randrange(3))]
    keys = [draw.choice(simple) for _ in items]
    return draw.choice([items, tuple(items), dict(zip(keys, items, strict=True)), set(keys[:1])])


@pytest.mark.parametrize("seed", range(2))
def test_a_tool_returns_what_the_plain_function_does_after_any_edits(project, seed):
    draw, seen = random.Random(seed), set()
    places = [
        (name, it.split(">")[0]) for name, text in project.items() for it in text.split("<")[1:]
    ]
    for name, place in draw.sample(places * 2, 2 * len(places)):
        # The second edit of a place undoes the first.
        old, new = (f"<{place}>", f"<{place}!>")[:: -1 if f"<{place}!>" in project[name] else 1]
        project[name] = project[name].replace(old, new)
        program = load(project)
        agent = program.helpers.Agent()
        plain, answer = program.plain(agent, 1), tool(pure=True)(program.plain).answer(agent, 1)
        assert answer.value == plain, place
        assert (answer.origin == "computed") == (plain not in seen), place
        seen.add(plain)


def test_a_hit_is_what_the_plain_function_returns_for_any_value():
    cached = tool(pure=True, name="drawn")(lambda seed: draw_value(random.Random(seed)))
    replayed = cached.options(policy="replay")
    for seed in range(300):
        value = draw_value(random.Random(seed))
        assert repr(cached(seed)) == repr(replayed(seed)) == repr(value), seed


def test_arguments_share_an_answer_only_where_that_is_documented():
    def show(value: object) -> str:
        """Without the order of dictionaries, and the difference of tuples and lists."""
        if isinstance(value, dict):
            return f"dict{sorted(map(show, value.items()))}"
        return str([*map(show, value)]) if isinstance(value, list | tuple) else repr(value)

    cached = tool(pure=True)(show)
    for seed in range(300):
        value = draw_value(random.Random(seed))
        assert cached(value) == show(value), seed


def test_a_variable_that_is_bound_anew_is_noticed(project, monkeypatch):
    program = load(project)
    cached, agent = tool(pure=True)(program.plain), program.helpers.Agent()
    for owner, name in [(program, "MODEL"), (program.helpers, "SUFFIX"), (program.Child, "label")]:
        cached(agent, 0)
        monkeypatch.setattr(owner, name, f"new {name}")
        assert f"new {name}" in cached(agent, 0)


def test_a_run_that_assigns_what_it_uses_is_not_cached_and_says_so():
    class Count:
        value = 0

    def count() -> int:
        Count.value += 1
        return Count.value

    with pytest.warns(evalmesh.CacheWarning, match="was assigned while it ran"):
        assert tool(pure=True)(count).answer() == evalmesh.Answer(1, "computed", None)


def test_a_helper_whose_cache_is_outdated_keeps_the_tool_from_being_cached():
    model = "small"
    client = functools.cache(lambda: model)
    ask = tool(pure=True, name="behind a cache")(lambda: client())
    assert (ask(), ask.answer().origin) == ("small", "memory")
    model = "large"
    with pytest.warns(evalmesh.CacheWarning, match="cache_clear"):
        assert ask.answer() == evalmesh.Answer("small", "computed", None)
    client.cache_clear()
    assert (ask(), ask.answer().origin) == ("large", "memory")


def test_a_decorator_may_fill_in_an_omitted_argument():
    def plain(heat=0.0):
        return heat

    ask = tool(pure=True)(functools.wraps(plain)(lambda heat=0.7: plain(heat)))
    assert [ask(), ask(0.0)] == [0.7, 0.0]


def test_a_mutable_key_counts_as_it_is_at_the_call():
    prices = {}
    inner = tool(pure=True, version=1, key=prices, name="listed")(lambda: prices["a"])
    outer = tool(pure=True, version=1, key=None, name="around listed")(lambda: inner())
    for prices["a"] in (1, 2):
        assert outer() == inner() == prices["a"]
    assert outer.answer().origin == "memory"

    filling = tool(pure=True, key=prices)(lambda: prices.setdefault("b", 3))
    with pytest.warns(evalmesh.CacheWarning, match="was assigned while it ran"):
        assert filling.answer().id is None

    shared = tool(pure=True, version=1, identity="price", key=prices)(lambda: 1)
    before, prices["a"] = shared.answer().id, 4
    with pytest.warns(evalmesh.CacheWarning, match="keeps the value that it was defined with"):
        assert shared.answer().id == before


@pytest.mark.parametrize("options", [{}, {"identity": "show", "version": 1}])
def test_an_argument_may_have_a_lone_surrogate(options):
    show = tool(pure=True, **options)(lambda value: ascii(value))
    for value in ["a\udc80", "a\udc81", {"\udc80": 1}, {"\udc80"}, Path("\udc80")]:
        assert show(value) == show.options(policy="replay")(value) == ascii(value)


def test_functions_of_a_library_with_one_name_are_told_apart():
    from xml.dom import minidom, pulldom

    def module_of(parse):
        return tool(pure=True)(lambda: parse.__module__)()

    assert module_of(minidom.parse) != module_of(pulldom.parse)


def test_a_file_that_is_saved_after_it_was_loaded_does_not_get_the_old_result(project):
    old = load(project)
    Path("program.py").write_text(PROGRAM.replace("<body>", "<edit>"))
    assert "<body>" in tool(pure=True)(old.plain)(old.helpers.Agent(), 0)
    new = importlib.reload(old)
    assert "<edit>" in tool(pure=True)(new.plain)(new.helpers.Agent(), 0)


PRICES = {"a": 1}
calls = 0


def test_what_cannot_be_followed_is_named_once_unless_there_is_a_key():
    def price() -> int:
        global calls
        calls += 1
        return PRICES["a"] + len(os.environ.get("ABSENT", ""))

    with pytest.warns(evalmesh.CacheWarning, match="uses PRICES, calls, os.environ,") as caught:
        origins = [tool(pure=True)(price).answer().origin for _ in range(2)]
    assert (origins, len(caught), caught[0].filename) == (["computed", "memory"], 1, __file__)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        tool(pure=True, key=None, name="quiet")(price)()


def test_wrappers_of_a_tool_with_a_version_need_a_key():
    def with_model(model, function):
        return functools.wraps(function)(lambda: model + function())

    with pytest.warns(evalmesh.CacheWarning, match="captures model and"):
        tool(pure=True, version=1)(with_model("small", lambda: ""))


def git(*arguments: str) -> None:
    output("git", "-c", "user.name=a", "-c", "user.email=a@example.invalid", *arguments)


def test_clones_share_answers_and_other_projects_and_files_do_not():
    source = """
import pathlib
ROOT = pathlib.Path(__file__).resolve().parent
versioned = evalmesh.tool(pure=True, version=1)(lambda: 1)
placed = evalmesh.tool(pure=True, name="placed")(lambda: ROOT.is_dir())
rooted = evalmesh.tool(pure=True, name="rooted")(lambda: str(ROOT))
assert rooted() == str(ROOT)
print(versioned.answer().origin, placed.answer().origin)
"""
    for name in ("shop", "blog"):
        git("init", "-q", name)
        git("-C", name, "commit", "-q", "--allow-empty", "-m", name)
    git("clone", "-q", "shop", "clone")
    git("-C", "shop", "worktree", "add", "-q", "../tree")
    Path("shop/other").mkdir()
    for directory in ("shop", "blog", "shop/other"):
        assert python(source, f"{directory}/main.py") == "computed computed\n"
    for directory in ("clone", "tree"):
        assert python(source, f"{directory}/main.py") == "memory memory\n"


def test_a_tape_replays_without_the_secrets_and_in_another_directory(monkeypatch):
    source = """
import os
TOKEN = os.environ.get("SERVICE_TOKEN")
print(evalmesh.tool(observed=True)(lambda: bool(TOKEN))())
"""
    monkeypatch.setenv("EVALMESH_TAPE", "tape.jsonl")
    monkeypatch.setenv("SERVICE_TOKEN", "made-up-0123456789")
    assert python(source) == "True\n"
    monkeypatch.delenv("SERVICE_TOKEN")
    monkeypatch.setenv("EVALMESH_TAPE_POLICY", "replay")
    Path("copy").mkdir()
    assert python(source, "copy/script.py") == "True\n"


def test_the_key_on_a_tape_is_the_same_in_all_releases_and_versions_of_python():
    source = """
import collections, dataclasses, enum
Pair = collections.namedtuple("Pair", "a b")
Tone = enum.Enum("Tone", "KIND")
@dataclasses.dataclass(frozen=True)
class Settings:
    model: str | None = None
    def __str__(self): return super().__str__()
@evalmesh.tool(pure=True, tape="tape.jsonl")
def ask(): return len([Pair(it, Settings()) for it in Tone])
print(ask.answer().id)
"""
    assert python(source) == "9d26999902d8b43b7a2f2753eeef84ee56f3ab6d5be1b9e6e1c7141e90d5eb16\n"


def test_a_key_does_not_have_the_bytecode_of_this_python():
    def with_assertion(value):
        assert value
        return value

    text = evalmesh._source.text(with_assertion.__code__, globals())
    assert text.endswith("assert value\n        return value")


def test_answers_of_the_former_keys_are_used_on_request(monkeypatch):
    def function() -> int:
        return random.getrandbits(60)

    def former(**options):
        identity = f"python:{__name__}.{function.__qualname__}"
        return tool(observed=True, version=1, identity=identity, **options)(function)()

    paid, present = former(), tool(observed=True, version=1)(function)
    with pytest.raises(evalmesh.Missing):
        present.options(policy="replay")()
    monkeypatch.setenv("EVALMESH_OLD_ANSWERS", "1")
    assert present() == paid
    assert present.forget() and present() != paid


def test_a_renewed_answer_of_a_former_key_does_not_come_back(monkeypatch):
    def function() -> int:
        return random.getrandbits(60)

    identity = f"python:{__name__}.{function.__qualname__}"
    former = tool(observed=True, version=1, identity=identity)(function)
    paid, present = former(), tool(observed=True, version=1)(function)
    monkeypatch.setenv("EVALMESH_OLD_ANSWERS", "1")
    assert present.options(max_age=3600)() == paid
    assert present.options(max_age=0)() != paid
    with pytest.raises(evalmesh.Missing):
        former.options(policy="replay")()


def test_a_miss_with_an_age_retracts_no_former_answer_for_other_contents(monkeypatch, tmp_path):
    def function(call: evalmesh.Call) -> int:
        return len(call.read_text("file")) + random.getrandbits(60)

    identity = f"python:{__name__}.{function.__qualname__}"
    former = tool(observed=True, version=1, identity=identity, dir=tmp_path)(function)
    present = tool(observed=True, version=1, dir=tmp_path)(function)
    (tmp_path / "file").write_text("first")
    paid = former()
    monkeypatch.setenv("EVALMESH_OLD_ANSWERS", "1")
    (tmp_path / "file").write_text("second")
    assert present.options(max_age=3600)() != paid
    (tmp_path / "file").write_text("first")
    assert present() == paid


def test_a_former_answer_is_retracted_although_its_input_changes_during_the_refresh(
    monkeypatch, tmp_path
):
    def function(call: evalmesh.Call) -> int:
        call.read_text("file")
        (tmp_path / "file").write_text((tmp_path / "next").read_text())
        return random.getrandbits(60)

    identity = f"python:{__name__}.{function.__qualname__}"
    former = tool(observed=True, version=1, key=None, identity=identity, dir=tmp_path)(function)
    present = tool(observed=True, version=1, key=None, dir=tmp_path)(function)
    for name in ("file", "next"):
        (tmp_path / name).write_text("first")
    monkeypatch.setenv("EVALMESH_OLD_ANSWERS", "1")
    assert former() == present()
    (tmp_path / "next").write_text("second")
    present.options(policy="write-only")()
    (tmp_path / "file").write_text("first")
    with pytest.raises(evalmesh.Missing):
        former.options(policy="replay")()


def test_forget_reaches_a_former_answer_that_only_a_replay_finds(monkeypatch):
    @dataclasses.dataclass
    class Place:
        name: str

    @tool(observed=True, identity="places", version=1)
    def pick(place) -> int:
        return random.getrandbits(60)

    monkeypatch.setenv("EVALMESH_OLD_ANSWERS", "1")
    with_state = Place("a")
    with_state._visits = 1
    assert pick(Place("a")) == pick.options(policy="replay")(with_state)
    assert pick.forget(with_state)
    with pytest.raises(evalmesh.Missing):
        pick.options(policy="replay")(with_state)


def test_a_miss_under_the_former_key_lets_the_caller_be_cached(monkeypatch):
    monkeypatch.setenv("EVALMESH_OLD_ANSWERS", "1")
    inner = tool(observed=True, name="new_inner")(lambda: random.getrandbits(60))
    outer = tool(pure=True, name="new_outer")(lambda: inner())
    assert outer() == outer.options(policy="replay")()


UNEXAMINABLE = """
import functools, os
class Meta(type):
    def __getattr__(cls, name): return os.environ[name]
config = Meta("Config", (), {})()
@functools.cache
def helper(n): return n if n else config.n
@evalmesh.tool(pure=True, key=None, OPTIONS)
def scaled(n): return helper(n) * FACTOR
@evalmesh.tool(pure=True, version=1)
def outer(n): return scaled(n)
print(outer(10))
"""


@pytest.mark.parametrize("options", ["", "tape='t.jsonl'", "tape='t.jsonl', policy='once'"])
def test_a_tool_that_cannot_be_examined_always_runs(options):
    sources = [UNEXAMINABLE.replace("OPTIONS", options).replace("FACTOR", it) for it in "112"]
    assert list(map(python, sources)) == ["10\n", "10\n", "20\n"]


AROUND_A_PROXY = """
class Unbound:
    @property
    def __class__(self): raise RuntimeError("there is no request")
request = REQUEST
@evalmesh.tool(pure=True)
def inner(has_request): return request.number if has_request else 1
@evalmesh.tool(pure=True, version=1)
def middle(): return inner(False)
@evalmesh.tool(observed=True, version=1, tape="t.jsonl")
def outer(): return middle() * FACTOR
try: print(outer.options(policy=POLICY)())
except evalmesh.Error as error: print(error)
"""


def test_a_refresh_on_a_tape_fails_if_an_inner_tool_cannot_be_examined():
    def run(request, policy, factor):
        source = AROUND_A_PROXY.replace("REQUEST", request).replace("POLICY", repr(policy))
        return python(source.replace("FACTOR", str(factor))).strip()

    assert [run("None", "normal", 1), run("None", "normal", 2)] == ["1", "1"]
    assert "its call of `inner` uses a value that raises" in run("Unbound()", "write-only", 3)
    assert [run("None", "write-only", 4), run("None", "normal", 5)] == ["4", "4"]


def test_a_caller_is_forgotten_although_an_inner_tool_cannot_be_examined():
    source = AROUND_A_PROXY.replace("POLICY", "'normal'").replace("FACTOR", "1")
    assert python(source.replace("REQUEST", "None")) == "1\n"
    forgetting = source.replace("REQUEST", "Unbound()") + "print(outer.forget(), outer.forget())"
    assert python(forgetting).split() == ["1", "True", "False"]


def unbound(error):
    class Unbound:
        @property
        def __class__(self):
            raise error

    return Unbound()


@pytest.mark.parametrize("error", [AttributeError, TypeError])
def test_no_error_of_a_proxy_passes_for_a_value_that_is_left_out(error):
    @dataclasses.dataclass(frozen=True)
    class Config:
        user: object

    config = Config(unbound(error))

    @tool(pure=True)
    def draw(has_user: bool) -> int:
        return config.user.number if has_user else random.SystemRandom().getrandbits(60)

    with pytest.warns(UserWarning, match=f"not cached.*{error.__name__}"):
        assert draw(False) != draw(False)


def test_a_module_that_raises_at_the_lookup_is_not_left_out():
    source = """
import os
@evalmesh.tool(pure=True, key=None)
def price():
    os.environ["IS_SET_UP"] = "1"
    from shop import PRICE
    return PRICE
print(price())"""
    for price in ["1", "200"]:
        Path("shop.py").write_text(f"import os; os.environ['IS_SET_UP']; PRICE = {price}")
        assert python(source).strip() == price


def test_the_class_of_a_nested_argument_may_name_a_proxy_that_fails():
    source = """
import dataclasses
class Unbound:
    @property
    def __class__(self): raise RuntimeError("there is no request")
request = Unbound()
@dataclasses.dataclass
class Page:
    n: int
    def url(self): return request.url
@evalmesh.tool(pure=True)
def inner(page): return page.n * 2
@evalmesh.tool(pure=True, version=1)
def outer(): return inner(Page(21))
print(outer())
request = None
outer()
request = Unbound()
for end_answer in [outer.options(policy="write-only"), outer.forget]:
    try: end_answer()
    except evalmesh.Error as error: print("cannot be found" in str(error))"""
    assert python(source).split() == ["42", "True", "True"]


def test_the_annotation_of_a_shared_tool_may_have_a_proxy_that_fails():
    @dataclasses.dataclass
    class Page:
        n: Annotated[int, unbound(AttributeError)]

    @tool(pure=True, identity="annotated", version=1, key=None)
    def double(page: Page) -> int:
        return 2 * page.n

    assert double(Page(21)) == 42


def test_a_tape_does_not_make_an_ignored_proxy():
    @tool(pure=True, version=1, ignore=["client"], tape="t.jsonl")
    def ask(n: int, client) -> int:
        return n

    assert ask(1, unbound(RuntimeError)) == 1


@pytest.mark.parametrize("make", [object, lambda: unbound(RuntimeError)])
def test_a_shared_tool_keeps_a_key_that_is_no_longer_a_value(make):
    config = {"model": "a"}

    def draw() -> float:
        return random.random()

    # Each warning is given once.
    draw.__name__ += make.__name__
    draw = tool(observed=True, name="kept", identity="kept", version=1, key=config)(draw)
    first = draw()
    config["client"] = make()
    with pytest.warns(UserWarning, match="keeps the value that it was defined with"):
        assert draw() == first


def test_a_proxy_that_fails_outside_its_context_gets_a_warning():
    class Unbound:
        @property
        def __class__(self):
            raise RuntimeError("there is no request")

    request = Unbound()

    @tool(pure=True)
    def draw(has_request: bool) -> int:
        return request.number if has_request else random.SystemRandom().getrandbits(60)

    with pytest.warns(UserWarning, match="not cached.*RuntimeError"):
        first = draw(False)
    assert draw(False) != first
    for end_answer in [draw.forget, draw.options(policy="write-only")]:
        with pytest.raises(evalmesh.Error, match="cannot be found"):
            end_answer(False)
    request = None
    assert draw(False) == draw(False)


def test_an_argument_may_hide_a_proxy_that_fails():
    class Unbound:
        @property
        def __class__(self):
            raise RuntimeError("there is no application")

    class Settings(dict):
        pass

    settings = Settings(n=21)
    settings.application = Unbound()
    double = tool(pure=True, version=1, key=None, name="hiding")(lambda it: 2 * it["n"])
    with pytest.warns(UserWarning, match="not cached.*RuntimeError"):
        assert double(settings) == 42
    with pytest.raises(TypeError, match="hides a value that raises RuntimeError"):
        tool(pure=True, key=settings)(lambda: 0)
