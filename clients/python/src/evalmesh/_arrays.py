"""The codecs of numpy and pandas. Neither is imported until a stored value needs it."""

import contextlib
import importlib
import sys
from collections.abc import Callable
from typing import Any

# The value of `dtype.isbuiltin` for a type such as bfloat16.
_OF_OTHER_PACKAGE = 2
# pandas warns of a frame with many separate columns. A copy joins them.
_MAX_LOOSE_COLUMNS = 32


class Buffer:
    """The bytes of an array. A key has only their hash, and a hit does not copy them."""

    def __init__(self, data: Any) -> None:
        self.data = data


def name_of(kind: type) -> str:
    """The name that the codec of a type would have."""
    package = str(kind.__module__).partition(".")[0]
    if package == "pytz" and hasattr(kind, "zone"):
        return "pytz.zone"
    if package == "numpy" and issubclass(kind, sys.modules["numpy"].generic):
        return "numpy.scalar"
    if package == "numpy" and issubclass(kind, sys.modules["numpy"].dtype):
        return "numpy.dtype"
    if package == "pandas" and issubclass(kind, _pandas().api.extensions.ExtensionDtype):
        return "pandas.dtype"
    if package == "pandas" and issubclass(kind, sys.modules["pandas"].Index):
        return (
            f"pandas.{kind.__name__}" if kind.__name__[:5] in ("Range", "Multi") else "pandas.Index"
        )
    if package == "pandas" and issubclass(kind, _pandas().api.extensions.ExtensionArray):
        return "pandas.array"
    return f"{package}.{kind.__name__}"


def _numpy() -> Any:
    return importlib.import_module("numpy")


def _pandas() -> Any:
    return importlib.import_module("pandas")


def _of_dtype(dtype: Any) -> Any:
    if dtype.kind == "T":
        missing = {"na_object": dtype.na_object} if hasattr(dtype, "na_object") else {}
        return {"coerce": dtype.coerce, **missing}
    if dtype.metadata or dtype.subdtype or dtype.isbuiltin == _OF_OTHER_PACKAGE:
        raise TypeError(f"the name of the type {dtype} does not describe it")
    if not dtype.isalignedstruct:
        with contextlib.suppress(ValueError):  # its fields are out of order
            return _numpy().lib.format.dtype_to_descr(dtype)
    fields = [dtype.fields[it] for it in dtype.names]
    return {
        "names": dtype.names,
        "formats": [(_of_dtype(it[0].base), it[0].shape) for it in fields],
        "offsets": [it[1] for it in fields],
        "itemsize": dtype.itemsize,
        "aligned": dtype.isalignedstruct,
    }


def _dtype(description: Any) -> Any:
    if type(description) is dict and "names" in description:
        return _numpy().dtype(description)
    if type(description) is dict:
        return _numpy().dtypes.StringDType(**description)
    return _numpy().lib.format.descr_to_dtype(description)


def _of_array(array: Any) -> Any:
    order, description = "F" if array.flags.fnc else "C", _of_dtype(array.dtype)
    if not array.dtype.hasobject:
        return description, array.shape, order, Buffer(array.tobytes(order))
    if array.dtype.names:
        return description, array.shape, order, {it: array[it] for it in array.dtype.names}
    description = "object" if array.dtype == object else description
    return description, array.shape, order, list(array.ravel(order))


def _array(content: Any) -> Any:
    numpy, (description, shape, order, items) = _numpy(), content
    if description == "object":
        return numpy.fromiter(items, object, len(items)).reshape(shape, order=order)
    dtype = _dtype(description)
    if type(items) is list:
        return numpy.array(items, dtype).reshape(shape, order=order)
    if type(items) is dict:
        records = numpy.zeros(shape, dtype, order)
        for name, column in items.items():
            records[name] = column
        return records
    if dtype.hasobject:
        raise TypeError("an array of pointers cannot be read")
    data = bytearray(items.data) if isinstance(items.data, bytes) else items.data
    return numpy.ndarray(shape, dtype, data, order=order)


def _of_masked(array: Any) -> Any:
    # Reading it would set the default, which may not fit the type, as 999999 for bytes.
    fill_value = array.view().fill_value
    is_default = repr(fill_value) == repr(_numpy().ma.array(array.data).fill_value)
    return array.data, array.mask, None if is_default else fill_value, bool(array.hardmask)


def _masked(content: Any) -> Any:
    data, mask, fill_value, is_hard = content
    return _numpy().ma.array(
        data, mask=mask, fill_value=fill_value, hard_mask=is_hard, shrink=False
    )


def _of_extension_type(dtype: Any) -> Any:
    empty = _pandas().array([], dtype)
    if empty.dtype != dtype:
        raise TypeError(f"{dtype!r} is not complete")
    return empty


def _of_column(column: Any) -> Any:
    """The values of a series or an index."""
    pandas, dtype, values = _pandas(), column.dtype, column.array
    if isinstance(dtype, _numpy().dtype):
        return "numpy", column.to_numpy()
    if isinstance(dtype, pandas.CategoricalDtype):
        return "category", values.codes, dtype.categories, dtype.ordered
    if isinstance(dtype, pandas.DatetimeTZDtype):
        return "zoned", values.tz_convert(None).to_numpy(), dtype.tz
    if isinstance(dtype, pandas.SparseDtype):
        return "sparse", values.to_dense(), dtype.fill_value, values.kind
    if pandas.api.types.pandas_dtype(str(dtype)) != dtype:
        raise TypeError(f"the name of {dtype!r} does not describe it")
    return "named", str(dtype), list(values.to_numpy(dtype=object))


def _column(content: Any) -> Any:
    pandas = _pandas()
    match content:
        case "category", codes, categories, ordered:
            return pandas.Categorical.from_codes(codes, categories, ordered)
        case "zoned", times, zone:
            return pandas.array(times).tz_localize("UTC").tz_convert(zone)
        case "sparse", items, fill_value, kind:
            return pandas.arrays.SparseArray(items, fill_value=fill_value, kind=kind)
        case "named", name, items:
            return pandas.array(items, dtype=name)
    return content[1]


def _of_extension(array: Any) -> Any:
    """Its class and frequency only tell it from other arrays."""
    column = _of_column(_pandas().Series(array, dtype=array.dtype, copy=False))
    return column, type(array).__name__, getattr(array, "freqstr", None)


def _of_frequency(offset: Any) -> Any:
    if offset is None:
        return None
    with contextlib.suppress(ValueError):
        if _pandas().tseries.frequencies.to_offset(offset.freqstr) == offset:
            return offset.freqstr
    settings = {name: it for name, it in offset.kwds.items() if name != "calendar"}
    described = type(offset).__name__, offset.n, offset.normalize, settings
    if _frequency(described) != offset:
        raise TypeError(f"the settings of the frequency {offset!r} do not describe it")
    return described


def _frequency(described: Any) -> Any:
    if type(described) is str:
        return described
    name, count, normalize, settings = described
    if name not in _pandas().offsets.__all__:
        raise TypeError(f"{name} is not a frequency of pandas")
    return getattr(_pandas().offsets, name)(count, normalize, **settings)


def _of_index(index: Any) -> Any:
    # The frequency of periods is part of their type.
    is_of_periods = isinstance(index, _pandas().PeriodIndex)
    frequency = None if is_of_periods else _of_frequency(getattr(index, "freq", None))
    return _of_column(index), index.name, frequency


def _index(content: Any) -> Any:
    column, name, frequency = content
    values = _column(column)
    index = _pandas().Index(values, values.dtype, name=name, tupleize_cols=False)
    if frequency:
        index.freq = _frequency(frequency)
    return index


def _multi_index(content: Any) -> Any:
    levels, codes, names = content
    # The check would also change the code of a level's NaN, which `groupby` makes, to -1.
    _pandas().MultiIndex(levels, codes, names=names)
    return _pandas().MultiIndex(levels, codes, names=names, verify_integrity=False)


def _plain_series(column: Any) -> Any:
    values = _column(column)
    return _pandas().Series(values, dtype=values.dtype, copy=False)


def _of_labels(table: Any) -> Any:
    labels = (table.index, table.attrs, table.flags.allows_duplicate_labels)
    added = {name: it for name, it in sorted(vars(table).items()) if _is_added(table, name)}
    return (*labels, added) if added else labels


def _is_added(table: Any, name: str) -> bool:
    """Whether an attribute is not one that all tables have, such as the `name` of a group."""
    is_internal = name == "_attrs" or name in table._internal_names_set
    return not is_internal and not hasattr(type(table), name)


def _labelled(table: Any, labels: Any) -> Any:
    table.index, table.attrs, table.flags.allows_duplicate_labels, *added = labels
    for name, value in added[0].items() if added else ():
        if not _is_added(table, name):
            raise TypeError(f"{name} is not an attribute that can be stored")
        vars(table)[name] = value
    return table


def _series(content: Any) -> Any:
    series = _plain_series(content[0])
    series.name = content[1]
    return _labelled(series, content[2])


def _of_frame(frame: Any) -> Any:
    return [_of_column(column) for _, column in frame.items()], frame.columns, _of_labels(frame)


def _frame(content: Any) -> Any:
    columns, names, labels = content
    rows = range(len(labels[0]))
    series = dict(enumerate(map(_plain_series, columns)))
    frame = _pandas().DataFrame(series, rows, copy=len(series) > _MAX_LOOSE_COLUMNS)
    frame.columns = names
    return _labelled(frame, labels)


def _timestamp(content: Any) -> Any:
    time = _pandas().Timestamp(content[0])
    return time.tz_localize("UTC").tz_convert(content[1]) if content[1] else time


CODECS: dict[str, tuple[Callable[[Any], Any], Callable[[Any], Any]]] = {
    "numpy.ndarray": (_of_array, _array),
    "numpy.scalar": (lambda it: _numpy().array(it), lambda it: it[()]),
    "numpy.dtype": (_of_dtype, _dtype),
    "numpy.MaskedArray": (_of_masked, _masked),
    "numpy.recarray": (lambda it: _numpy().asarray(it), lambda it: it.view(_numpy().recarray)),
    # Only for arguments: a result would come back as another type.
    "numpy.memmap": (_of_array, _array),
    "numpy.matrix": (lambda it: _numpy().asarray(it), lambda it: it.view(_numpy().matrix)),
    "pandas.dtype": (_of_extension_type, lambda it: it.dtype),
    "pandas.DataFrame": (_of_frame, _frame),
    "pandas.Series": (lambda it: (_of_column(it), it.name, _of_labels(it)), _series),
    "pandas.Index": (_of_index, _index),
    "pandas.RangeIndex": (
        lambda it: (it.start, it.stop, it.step, it.name),
        lambda it: _pandas().RangeIndex(*it[:3], name=it[3]),
    ),
    "pandas.MultiIndex": (
        lambda it: (list(it.levels), list(it.codes), list(it.names)),
        _multi_index,
    ),
    "pandas.Timestamp": (lambda it: (it.to_datetime64(), it.tz), _timestamp),
    "pandas.Timedelta": (lambda it: it.to_timedelta64(), lambda it: _pandas().Timedelta(it)),
    "pandas.array": (_of_extension, lambda it: _plain_series(it[0]).array),
    "pandas.Interval": (
        lambda it: (it.left, it.right, it.closed),
        lambda it: _pandas().Interval(*it),
    ),
    "pandas.Period": (
        lambda it: (it.ordinal, it.freqstr),
        lambda it: _pandas().Period(ordinal=it[0], freq=it[1]),
    ),
    "pandas.NAType": (lambda _: None, lambda _: _pandas().NA),
    "pandas.NaTType": (lambda _: None, lambda _: _pandas().NaT),
}
