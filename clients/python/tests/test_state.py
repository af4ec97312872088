"""State that neither a tool's code nor the plain form of its values shows."""

import dataclasses
import decimal
import enum
import functools
import io
import random
import shutil
import sysconfig
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

import numpy
import pandas
import pydantic
import pytest
from support import output, python

from evalmesh import CacheWarning, tool

pytestmark = pytest.mark.usefixtures("node")


class Money(decimal.Decimal):
    currency = "USD"


class Rounded(decimal.Decimal):
    def __str__(self):
        return f"{self:.0f}"


class Document(type(Path())):
    pass


class Session(pydantic.BaseModel):
    _token: str = ""


@dataclasses.dataclass
class Failure(Exception):
    code: int


def having(value, **attributes):
    for name, item in attributes.items():
        setattr(value, name, item)
    return value


def test_the_name_of_a_group_is_part_of_it():
    runs = pandas.concat([pandas.DataFrame({"model": it, "ok": [1, 0]}) for it in "ab"])
    report = tool(pure=True)(lambda group: group.name)
    assert runs.groupby("model").apply(report).tolist() == ["a", "b"]

    load = tool(pure=True)(lambda: having(pandas.DataFrame({"a": [1]}), name="sales"))
    assert load().name == load.options(policy="replay")().name == "sales"


@pytest.mark.parametrize("options", [{}, {"version": 1}])
def test_arguments_with_other_state_have_other_answers(options):
    echo = tool(pure=True, name="with state", **options)(lambda value: 0)
    for pair in [
        [having(Money(5), currency=it) for it in ("EUR", "JPY")],
        [having(Document("a"), language=it) for it in ("en", "de")],
        [having(Session(), _token=f"ghp_{it * 36}") for it in "ab"],
        [Rounded("1.1"), Rounded("1.2")],
        [enum.Enum("Size", it)(1) for it in ("MEDIUM LARGE", "SMALL MEDIUM LARGE")],
        [enum.Flag("Mode", it)(3) for it in ("READ WRITE", "READ RUN")],
    ]:
        origins = [echo.answer(it).origin for it in pair * 2]
        assert origins == ["computed", "computed", "memory", "memory"], pair


def test_an_argument_that_hides_a_sentinel_is_not_cached():
    exact, rounded = object(), object()
    is_exact = tool(pure=True)(lambda money: money.mode is exact)
    with pytest.warns(CacheWarning, match="Money.mode"):
        assert [is_exact(having(Money(5), mode=it)) for it in (exact, rounded)] == [True, False]


def test_a_result_keeps_its_state_or_is_not_cached():
    @tool(pure=True)
    def price() -> Money:
        return having(Money(5), currency="EUR")

    @tool(pure=True)
    def fail() -> Failure:
        return Failure(5)

    with pytest.warns(CacheWarning, match="state of Money"):
        assert price().currency == price().currency == "EUR"
    assert fail().args == fail.options(policy="replay")().args == (5,)


def test_a_shared_tool_warns_of_members_that_are_numbered_by_their_order():
    class Size(enum.Enum):
        SMALL = enum.auto()

    shared = tool(pure=True, identity="sized", version=1)(lambda size: 0)
    with pytest.warns(CacheWarning, match="members of Size only by number"):
        shared(Size.SMALL)


def test_two_functions_with_one_name_and_version_get_a_warning():
    @tool(pure=True, version=1)
    def step():
        return 1

    with pytest.warns(CacheWarning, match="defined twice"):

        @tool(pure=True, version=1)
        def step():
            return 2


def test_ignore_does_not_drop_the_argument_that_a_decorator_moves():
    def orders(db, user, limit=10):
        return user

    def around(wrapper):
        return tool(pure=True, ignore="db")(functools.wraps(orders)(wrapper))

    injected = around(lambda *args, **kwargs: orders("db", *args, **kwargs))
    with pytest.warns(CacheWarning, match="may insert arguments"):
        assert [injected("alice", 5), injected("bob", 5)] == ["alice", "bob"]
    for passed in [
        around(lambda *args, **kwargs: orders(*args, **kwargs)),
        around(lambda db, *args: orders(db, *args)),
    ]:
        assert [passed.answer(db, "alice").origin for db in "ab"] == ["computed", "memory"]


def test_the_answer_of_a_mock_does_not_reach_the_program():
    get = tool(observed=True)(lambda url: urllib.request.urlopen(url).read())
    taped, url = get.options(tape="tape.jsonl"), "data:,real"
    assert taped(url) == b"real"
    with mock.patch("urllib.request.urlopen", lambda _: io.BytesIO(b"fake")):
        assert [get(url), taped(url)] == [b"fake", b"real"]
    with mock.patch("urllib.request.urlopen", return_value=io.BytesIO(b"mock")):
        assert taped(url) == b"real"
        with pytest.warns(CacheWarning, match="a mock of urllib.request.urlopen"):
            assert get(url) == b"mock"
    assert get(url) == b"real"


def test_the_precision_of_decimals_counts():
    third = tool(pure=True)(lambda: str(decimal.Decimal(1) / 3))
    for digits in (2, 4):
        with decimal.localcontext(decimal.Context(prec=digits)):
            assert third() == "0." + "3" * digits


def test_random_numbers_need_a_seed_of_the_tool():
    with pytest.warns(CacheWarning, match="the seed of its random numbers"):
        tool(pure=True)(lambda: random.random())()
    seeded = tool(pure=True)(lambda: numpy.random.default_rng(1).random())
    assert seeded() == seeded.options(policy="replay")()


def test_a_tool_in_an_executor_is_nested():
    read = tool(name="in executor")(lambda call, path: call.read_text(path))

    @tool(pure=True)
    def read_all():
        with ThreadPoolExecutor() as pool:
            return list(pool.map(read, ["a.txt"]))

    for text in ("1", "22"):
        Path("a.txt").write_text(text)
        assert read_all() == [text]
        assert read_all.answer().origin == "memory"


@pytest.mark.skipif(not shutil.which("cc"), reason="it needs a C compiler")
def test_an_extension_of_the_project_counts_by_its_file():
    source = """#include <Python.h>
    static PyObject *n(PyObject *self, PyObject *args) { return PyLong_FromLong(N); }
    static PyMethodDef methods[] = {{"n", n, METH_NOARGS, 0}, {0}};
    static struct PyModuleDef module = {PyModuleDef_HEAD_INIT, "fast", 0, -1, methods};
    PyMODINIT_FUNC PyInit_fast(void) { return PyModule_Create(&module); }"""
    Path("fast.c").write_text(source)
    script = "import fast\nit = evalmesh.tool(pure=True)(lambda: fast.n()).answer()\n"
    for number, origin in [(1, "computed"), (2, "computed"), (1, "memory")]:
        flags = ["-shared", "-fPIC", f"-DN={number}", f"-I{sysconfig.get_path('include')}"]
        output("cc", *flags, "fast.c", "-o", "fast.so")
        assert python(script + "print(it.value, it.origin)") == f"{number} {origin}\n"
