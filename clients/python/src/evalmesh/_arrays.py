"""The codecs of numpy and pandas. Neither is imported until a stored value needs it."""

import importlib
import sys
from collections.abc import Callable
from typing import Any


class Buffer:
    """The bytes of an array. A key has only their hash, and a hit does not copy them."""

    def __init__(self, data: Any) -> None:
        self.data = data


def name_of(kind: type) -> str:
    """The name that the codec of a type would have."""
    package = str(kind.__module__).partition(".")[0]
    if package == "numpy" and issubclass(kind, sys.modules["numpy"].generic):
        return "numpy.scalar"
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


def _of_array(array: Any) -> Any:
    order = "F" if array.flags.fnc else "C"
    if array.dtype == object:
        return "object", array.shape, order, list(array.ravel(order))
    if array.dtype.hasobject:
        raise TypeError(f"an array of {array.dtype} has no form without pointers")
    try:
        description = _numpy().lib.format.dtype_to_descr(array.dtype)
    except ValueError as error:
        raise TypeError(f"an array of {array.dtype} cannot be stored: {error}") from None
    return description, array.shape, order, Buffer(array.tobytes(order))


def _array(content: Any) -> Any:
    numpy, (description, shape, order, items) = _numpy(), content
    if description == "object":
        return numpy.fromiter(items, object, len(items)).reshape(shape, order=order)
    dtype = numpy.lib.format.descr_to_dtype(description)
    if dtype.hasobject:
        raise TypeError("an array of pointers cannot be read")
    data = bytearray(items.data) if isinstance(items.data, bytes) else items.data
    return numpy.ndarray(shape, dtype, data, order=order)


def _of_column(column: Any) -> Any:
    """The values of a series or an index."""
    pandas, dtype, values = _pandas(), column.dtype, column.array
    if isinstance(dtype, _numpy().dtype):
        return "numpy", column.to_numpy()
    if isinstance(dtype, pandas.CategoricalDtype):
        return "category", values.codes, dtype.categories, dtype.ordered
    if isinstance(dtype, pandas.DatetimeTZDtype):
        return "zoned", values.tz_convert(None).to_numpy(), dtype.tz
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
        case "named", name, items:
            return pandas.array(items, dtype=name)
    return content[1]


def _of_extension(array: Any) -> Any:
    """Its class and frequency only tell it from other arrays."""
    column = _of_column(_pandas().Series(array, dtype=array.dtype, copy=False))
    return column, type(array).__name__, getattr(array, "freqstr", None)


def _of_index(index: Any) -> Any:
    # The frequency of periods is part of their type.
    is_of_periods = isinstance(index, _pandas().PeriodIndex)
    frequency = None if is_of_periods else getattr(index, "freqstr", None)
    if frequency and _pandas().tseries.frequencies.to_offset(frequency) != index.freq:
        raise TypeError(f"the name of the frequency {index.freq!r} does not describe it")
    return _of_column(index), index.name, frequency


def _index(content: Any) -> Any:
    column, name, frequency = content
    values = _column(column)
    index = _pandas().Index(values, values.dtype, name=name, tupleize_cols=False)
    if frequency:
        index.freq = frequency
    return index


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
    frame = _pandas().DataFrame(dict(enumerate(map(_plain_series, columns))), rows, copy=False)
    frame.columns = names
    return _labelled(frame, labels)


def _timestamp(content: Any) -> Any:
    time = _pandas().Timestamp(content[0])
    return time.tz_localize("UTC").tz_convert(content[1]) if content[1] else time


CODECS: dict[str, tuple[Callable[[Any], Any], Callable[[Any], Any]]] = {
    "numpy.ndarray": (_of_array, _array),
    "numpy.scalar": (lambda it: _numpy().array(it), lambda it: it[()]),
    "pandas.DataFrame": (_of_frame, _frame),
    "pandas.Series": (lambda it: (_of_column(it), it.name, _of_labels(it)), _series),
    "pandas.Index": (_of_index, _index),
    "pandas.RangeIndex": (
        lambda it: (it.start, it.stop, it.step, it.name),
        lambda it: _pandas().RangeIndex(*it[:3], name=it[3]),
    ),
    "pandas.MultiIndex": (
        lambda it: (list(it.levels), list(it.codes), list(it.names)),
        lambda it: _pandas().MultiIndex(*it[:2], names=it[2]),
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
