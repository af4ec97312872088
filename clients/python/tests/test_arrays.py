"""Arrays of numpy and tables of pandas."""

import numpy as np
import pandas as pd
import pytest
from support import ran

from evalmesh import tool

pytestmark = pytest.mark.usefixtures("node")

ARRAYS = [
    np.arange(6).reshape(2, 3),
    np.arange(6).reshape(3, 2),
    np.arange(6, dtype=">u2")[::2],
    np.asfortranarray(np.arange(6.0).reshape(2, 3)),
    np.arange(1_000_000.0),
    np.array(["a", "bc"]),
    np.array([[1, "a"], [None, (2,)]], dtype=object),
    np.array(["2020-01-02", "NaT"], dtype="datetime64[D]"),
    np.zeros(2, dtype=[("a", "i4"), ("b", "f8", (2,))]),
    np.zeros((0, 3)),
    np.array(1),
    np.ones(2, dtype="i4,f8")[["f1", "f0"]],
    np.array(["a", "b" * 50], dtype=np.dtypes.StringDType()),
    np.array([(1, "a")], dtype=[("a", "i4"), ("b", object)]).view(np.recarray),
    np.float32(0.1),
    np.float64(0.1),
]
DAYS = pd.date_range("2020-03-28", periods=3, tz="Europe/Berlin", name="day")
FRAME = pd.DataFrame(
    {
        "number": [1.0, np.nan, 3.0],
        "text": ["a", None, "c"],
        "kind": pd.Categorical(["x", "y", "x"], ordered=True),
        "count": pd.array([1, None, 3], dtype="Int64"),
        "when": DAYS,
        7: [(1,), "a", None],
    }
)
TABLES = [
    FRAME,
    FRAME.set_index(DAYS),
    FRAME.set_index(["kind", "count"]),
    FRAME[["number", "number"]],
    FRAME.assign(
        bin=pd.cut(FRAME["number"], 2), month=pd.period_range("2020", periods=3, freq="M")
    ),
    FRAME.set_index(pd.period_range("2020", periods=3, freq="M")),
    FRAME.set_index(pd.interval_range(0, 3)),
    FRAME[[]],
    FRAME.dtypes,
    FRAME["number"].astype(pd.SparseDtype(float, 1)),
    FRAME.set_index(pd.date_range("2020", periods=3, freq=pd.DateOffset(months=1))),
    FRAME.set_index(DAYS.tz_convert("dateutil/UTC")),
    FRAME.iloc[:0],
    FRAME["text"],
    FRAME["text"].rename("other"),
]


@tool(pure=True)
def same(value):
    ran.append(1)
    return value


def test_arrays_are_arguments_and_results():
    for array in ARRAYS:
        assert same(array) is array
        hit = same(array.copy(order="K"))
        np.testing.assert_array_equal(hit, array, strict=True)
        assert (type(hit), hit.flags.writeable) == (type(array), array.flags.writeable)
    assert len(ran) == len(ARRAYS)


def test_tables_are_arguments_and_results():
    for table in TABLES:
        assert same(table) is table
        check = pd.testing.assert_series_equal if table.ndim == 1 else pd.testing.assert_frame_equal
        check(same(table.copy()), table, check_exact=True)
    assert len(ran) == len(TABLES)


def test_the_values_of_columns_are_arguments_and_results():
    columns = [FRAME["kind"].array, FRAME["text"].astype("string").unique(), FRAME["count"].array]
    for column in columns:
        assert same(column) is column
        pd.testing.assert_extension_array_equal(same(column.copy()), column)
    assert len(ran) == len(columns)


def test_a_change_of_a_hit_changes_no_other():
    zeros = tool(pure=True)(lambda: [np.zeros(1_000_000), b"a" * 100_000])
    for _ in range(3):
        array, data = zeros()
        assert (array.sum(), data) == (0, b"a" * 100_000)
        array += 1


def test_a_mask_and_its_settings_count_and_come_back():
    data = np.arange(3, dtype="u1")
    settings = [
        {},
        {"mask": [0, 1, 0]},
        {"mask": [0, 0, 0]},
        {"fill_value": 7},
        {"hard_mask": True},
    ]
    for it in settings:
        miss, hit = (same(np.ma.array(data, **it)) for _ in range(2))
        assert (repr(hit), hit.hardmask) == (repr(miss), miss.hardmask)
    assert len(ran) == len(settings)
