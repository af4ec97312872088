"""Runs WGSL compute shaders on numpy arrays. numpy is imported by the first call.

The node checks types and shapes against the shader. This side only makes each array row-major and
little-endian.
"""

import collections
import contextlib
import operator
import os
from array import ArrayType
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, TypedDict

from ._errors import Error
from ._http import Connection, finish
from ._paths import note_uncached, note_untracked
from ._programs import AT_ONCE, next_event, start, waiting
from ._values import untag

if TYPE_CHECKING:
    from numpy.typing import NDArray
    from typing_extensions import Unpack

Shader = str | os.PathLike[str]
Inputs = Mapping[str, Any]
Shape = int | Sequence[int] | str
"""Lengths, or the name of a variable with as many elements."""


class GpuOptions(TypedDict, total=False):
    """The keyword arguments of `gpu` and its relatives."""

    entry: str | None
    """By default the only entry point, or else `main`."""
    grid: Shape | None
    """The invocations in x, y and z. By default one for each output element; the last axis is x."""
    groups: int | Sequence[int] | None
    """Instead of `grid`: the workgroups in x, y and z."""
    device_class: str | None
    """`portable`, `device` or the name of a class. By default `portable` if the shader is."""
    timeout: float | None
    on: str | None
    """Where a miss is computed: `anywhere`, `here`, `home`, or the name or id of a member."""


class Arrays(dict[str, "NDArray[Any]"]):
    """The variables that a shader can write, by name. A member is named as in `bodies.mass`."""

    origin: str
    id: str


def gpu(
    shader: Shader,
    inputs: Inputs | None = None,
    outputs: Mapping[str, Shape] | None = None,
    **options: "Unpack[GpuOptions]",
) -> Arrays:
    """Runs a shader, given as WGSL text or as a path, unless its outputs are cached.

    `inputs` has an array, a number or a list for each variable that the shader reads, and a
    dictionary or a structured array for a structure. They are never changed. `outputs` has the
    shapes of the variables that start as zeros.
    """
    return finish(_run(_request(shader, inputs, outputs, options), blocking=True))


async def agpu(
    shader: Shader,
    inputs: Inputs | None = None,
    outputs: Mapping[str, Shape] | None = None,
    **options: "Unpack[GpuOptions]",
) -> Arrays:
    """As `gpu`, for asyncio."""
    return await _run(_request(shader, inputs, outputs, options), blocking=False)


def gpu_map(
    shader: Shader,
    inputs: Iterable[Inputs],
    outputs: Mapping[str, Shape] | None = None,
    *,
    jobs: int = 8,
    **options: "Unpack[GpuOptions]",
) -> Iterator[Arrays | Error]:
    """As `gpu` for each of `inputs`, on the GPUs of the fleet, `jobs` at a time.

    Yields the outputs in order, with an `Error` in the place of an input that has none.
    """
    request = _request(shader, None, outputs, options)
    return _Map(request, inputs, jobs, blocking=True).results()


def agpu_map(
    shader: Shader,
    inputs: Iterable[Inputs],
    outputs: Mapping[str, Shape] | None = None,
    *,
    jobs: int = 8,
    **options: "Unpack[GpuOptions]",
) -> AsyncIterator[Arrays | Error]:
    """As `gpu_map`, for asyncio."""
    request = _request(shader, None, outputs, options)
    return _Map(request, inputs, jobs, blocking=False).async_results()


class _Map:
    """Keeps several requests open. It takes an input only then, so that few are in memory."""

    def __init__(
        self, request: dict[str, Any], inputs: Iterable[Inputs], jobs: int, blocking: bool
    ) -> None:
        if jobs < 1:
            raise ValueError("`jobs` must be at least 1")
        self.request = request | {"on": request["on"] or "anywhere"}
        self.inputs = iter(inputs)
        self.jobs = jobs
        self.blocking = blocking
        self.open: collections.deque[Connection | Error] = collections.deque()

    def results(self) -> Iterator[Arrays | Error]:
        with contextlib.closing(self):
            while (result := finish(self.next())) is not None:
                yield result

    async def async_results(self) -> AsyncIterator[Arrays | Error]:
        with contextlib.closing(self):
            while (result := await self.next()) is not None:
                yield result

    async def next(self) -> Arrays | Error | None:
        """`None` after the last one."""
        with waiting() as wait:
            result = await self._next()
            wait.origin = result.origin if isinstance(result, Arrays) else AT_ONCE
        return result

    async def _next(self) -> Arrays | Error | None:
        for inputs in self.inputs:
            try:
                request = self.request | {"inputs": _encode_all(inputs)}
                self.open.append(await start("/v1/gpu", request, self.blocking))
            except Error as error:
                self.open.append(error)
            if len(self.open) >= self.jobs:
                break
        if not self.open:
            return None
        first = self.open.popleft()
        try:
            return first if isinstance(first, Error) else await _receive(first)
        except Error as error:
            return error

    def close(self) -> None:
        for response in self.open:
            if not isinstance(response, Error):
                response.close()


async def _run(request: dict[str, Any], blocking: bool) -> Arrays:
    with waiting() as wait:
        arrays = await _receive(await start("/v1/gpu", request, blocking))
        wait.origin = arrays.origin
    return arrays


async def _receive(response: Connection) -> Arrays:
    import numpy

    with contextlib.closing(response):
        name = ""
        while name != "end":
            name, end = await next_event(response)
    if chosen := end["chosen_class"]:
        note_uncached(f'lets the node choose a GPU; pass `device_class="{chosen}"`')
    arrays = Arrays()
    arrays.origin = end["origin"]
    arrays.id = end["id"]
    for output in end["outputs"]:
        data = output["data"]["$bytes"]
        # An attachment is a writable buffer already.
        if isinstance(data, str | bytes):
            data = bytearray(untag(output["data"]))
        dtype = numpy.dtype(output["dtype"]).newbyteorder("<")
        arrays[output["name"]] = numpy.frombuffer(data, dtype.str).reshape(output["shape"])
    return arrays


def _request(
    shader: Shader, inputs: Inputs | None, outputs: Mapping[str, Shape] | None, options: GpuOptions
) -> dict[str, Any]:
    if unknown := options.keys() - GpuOptions.__optional_keys__:
        raise TypeError(f"`{min(unknown)}` is no option; the shader's variables go into `inputs`")
    if not isinstance(outputs, Mapping | None):
        raise TypeError("`outputs` must be a dictionary from the shader's variables to shapes")
    grid = options.get("grid")
    groups: object = options.get("groups")
    if isinstance(groups, str):
        raise Error("`groups` needs whole numbers; `grid` takes the name of a variable", "invalid")
    return {
        "shader": _source(shader),
        "inputs": {} if inputs is None else _encode_all(inputs),
        "outputs": {name: _lengths(name, shape) for name, shape in (outputs or {}).items()},
        "entry": options.get("entry"),
        "grid": None if grid is None else _lengths("grid", grid),
        "groups": None if groups is None else _lengths("groups", groups),
        "class": options.get("device_class"),
        "timeout": options.get("timeout"),
        "on": options.get("on"),
    }


def _source(shader: Shader) -> str | bytes:
    # Every shader has a function.
    if isinstance(shader, str) and "{" in shader:
        return shader
    note_untracked()
    with open(shader, "rb") as file:
        return file.read()


def _lengths(name: str, shape: Any) -> list[int] | str:
    if isinstance(shape, str):
        return shape
    with contextlib.suppress(TypeError):
        given = shape if isinstance(shape, list | tuple | range) else [shape]
        lengths = [operator.index(it) for it in given]
        if bool not in map(type, given) and all(0 <= length < 2**53 for length in lengths):
            return lengths
    raise Error(f"`{name}` needs whole numbers from 1, or the name of a variable", "invalid")


def _encode_all(inputs: Inputs) -> dict[str, Any]:
    if not isinstance(inputs, Mapping):
        raise TypeError("inputs must be a dictionary whose keys are the shader's variables")
    encoded = {}
    for name, value in inputs.items():
        for path, array in _encode(name, value):
            if path in encoded:
                raise Error(f"`{path}` is given twice", "invalid")
            encoded[path] = array
    return encoded


def _dtypes(name: str, value: Any) -> set[str]:
    """The types of the arrays in a value, and `number` for single numbers. Refuses masks."""
    import numpy

    if isinstance(value, Sequence) and not isinstance(value, memoryview | bytearray | ArrayType):
        if set(map(type, value)) <= {int, float}:
            return {"number"}
        return {dtype for item in value for dtype in _dtypes(name, item)}
    if isinstance(value, numpy.ndarray) and numpy.any(getattr(value, "mask", False)):
        raise Error(f"`{name}` has masked numbers: fill them first", "invalid")
    array = numpy.asarray(value)
    return {array.dtype.name if array.ndim or array.dtype.kind == "c" else "number"}


def _encode(name: str, value: Any) -> Iterator[tuple[str, dict[str, Any]]]:
    """The array of a value, or those of its members, with their names."""
    import numpy

    is_numpy = isinstance(value, numpy.ndarray | numpy.generic)
    if isinstance(value, Mapping) or (is_numpy and value.dtype.names):
        if not is_numpy and not value:
            raise Error(f"`{name}` has no members", "invalid")
        for member in value.dtype.names if is_numpy else value:
            yield from _encode(f"{name}.{member}", value[member])
        return
    try:
        array = numpy.asarray(value)
    except ValueError as error:
        raise Error(f"`{name}` is no array: {error}", "invalid") from error
    if array.dtype.kind not in "biufc":
        raise Error(f"`{name}` must be numbers, or a dictionary of them", "invalid")
    dtype, *others = sorted(_dtypes(name, value))
    if others:
        raise Error(f"`{name}` mixes {dtype} and {others[0]}: make it one array", "invalid")
    # Single numbers and lists take the type of their variable, if they fit it.
    if dtype == "number":
        array = array.astype("<f8")
    else:
        array = array.astype(array.dtype.newbyteorder("<"), copy=False)
    yield name, {"dtype": dtype, "shape": array.shape, "data": array.tobytes("C")}
