"""The decorator `tool`, and the four kinds of functions that it makes."""

import contextlib
import functools
import inspect
import sys
import threading
import types
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Generator, Iterable
from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec, Protocol, TypeVar, overload

from . import _concurrency, _late, _runs, _strays
from ._bindings import TOOL
from ._call import Call
from ._definition import NO_KEY, Answer, Definition, Options
from ._errors import Error
from ._exchange import Exchange
from ._http import finish
from ._producing import Producing, held_up_by, withdraw_own_runs

if TYPE_CHECKING:
    from typing_extensions import Unpack

P = ParamSpec("P")
Q = ParamSpec("Q")
T = TypeVar("T")
R = TypeVar("R")
Args = tuple[Any, ...]


class Tool(Protocol[P, R]):
    """A function whose results are cached."""

    __name__: str

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R: ...

    @overload
    def answer(  # type: ignore[overload-overlap]
        self: "Tool[P, Coroutine[Any, Any, T]]", *args: P.args, **kwargs: P.kwargs
    ) -> Coroutine[Any, Any, Answer[T]]: ...
    @overload
    def answer(self, *args: P.args, **kwargs: P.kwargs) -> Answer[R]: ...
    def answer(self, *args: Any, **kwargs: Any) -> Any:
        """Calls the tool, and says where the result came from. Generators lack this method."""

    def options(self, **options: "Unpack[Options]") -> "Tool[P, R]":
        """The same tool with other options."""

    def sample(self, number: int) -> "Tool[P, R]":
        """The same tool with answers of its own. Sample 0 is the tool itself."""

    def forget(self, *args: P.args, **kwargs: P.kwargs) -> bool:
        """Retracts the answer for these arguments. Returns whether there was one."""

    @overload
    def __get__(self, instance: None, owner: type) -> "Tool[P, R]": ...
    @overload
    def __get__(
        self: "Tool[Concatenate[Any, Q], R]", instance: object, owner: type
    ) -> Callable[Q, R]: ...


class _Decorator(Protocol):
    @overload
    def __call__(self, function: Callable[Concatenate[Call, P], T], /) -> Tool[P, T]: ...
    @overload
    def __call__(self, function: Callable[P, T], /) -> Tool[P, T]: ...


@overload
def tool(function: Callable[Concatenate[Call, P], T], /) -> Tool[P, T]: ...
@overload
def tool(function: Callable[P, T], /) -> Tool[P, T]: ...
@overload
def tool(
    *,
    name: str | None = None,
    version: int | None = None,
    identity: str | None = None,
    key: object = ...,
    ignore: Iterable[str] = (),
    pure: bool = False,
    observed: bool = False,
    volatile: bool = False,
    effectful: bool = False,
    **options: "Unpack[Options]",
) -> _Decorator: ...
def tool(
    function: Callable[..., Any] | None = None,
    /,
    *,
    name: str | None = None,
    version: int | None = None,
    identity: str | None = None,
    key: object = NO_KEY,
    ignore: Iterable[str] = (),
    pure: bool = False,
    observed: bool = False,
    volatile: bool = False,
    effectful: bool = False,
    **options: "Unpack[Options]",
) -> Any:
    """Caches a function, coroutine or generator. Its first parameter may be a `Call`.

    Args:
        name: What records call the tool. The default is the function's name.
        version: Stands for the code and all that it uses, so that an edit keeps the answers.
        identity: Stands for the function's project, module and name.
        key: The captured or mutable values that affect the result, or `None` if none does.
        ignore: The names of parameters that do not affect the result.
        pure: The result depends only on the arguments. Without this or `observed`, a call is
            cached only if it read something through its `Call`.
        observed: The result may differ each time, as a model's does. The first one is cached.
        volatile: The function runs for each call.
        effectful: The function runs for each call, and is logged.
    """
    classes = {"pure": pure, "observed": observed, "volatile": volatile, "effectful": effectful}
    ignored = [ignore] if isinstance(ignore, str) else list(ignore)

    def decorate(function: Callable[..., Any]) -> Any:
        definition = Definition(function, name, version, identity, key, ignored, classes)
        return _wrap(definition, options)

    return decorate if function is None else decorate(function)


def _wrap(base: Definition, options: Options) -> Any:
    """Makes a real function, which pickle, `inspect` and frameworks treat like the original."""
    tool = base.with_options(options)

    def function(*args: Any, **kwargs: Any) -> Any:
        return _answer(tool, *args, **kwargs).value

    def generator(*args: Any, **kwargs: Any) -> Any:
        return (yield from _stream(tool, args, kwargs))

    wrapper: Any
    if tool.is_stream:
        wrapper = _counted_at_once(_async_generator, tool) if tool.is_async_stream else generator
    else:
        wrapper = _counted_at_once(_coroutine, tool) if tool.is_async else function
    functools.update_wrapper(wrapper, tool.function)
    setattr(wrapper, TOOL, tool)
    wrapper.__signature__ = tool.signature
    wrapper.__annotations__ = dict(tool.annotations)
    wrapper.options = lambda **options: _wrap(tool, options)
    wrapper.sample = lambda number: _wrap(tool, {"sample": number})
    wrapper.forget = functools.partial(_forget, tool)
    if tool.is_async:
        wrapper.answer = _counted_at_once(_answering_coroutine, tool)
        setattr(wrapper.answer, TOOL, tool)
    elif not tool.is_stream:
        wrapper.answer = functools.partial(_answer, tool)
    return wrapper


def _counted_at_once(
    make: Callable[[Definition, Callable[[], None]], Any], tool: Definition
) -> Any:
    """Tells a running tool of a call when its coroutine or async generator is made.

    With a deadline that has passed, `asyncio.wait_for` drops that before any of its code runs.
    `make` returns the async function, which first calls the second argument.
    """
    plain = make(tool, lambda: None)
    if sys.implementation.name != "cpython" or sys.version_info < (3, 11):
        return plain

    def start(*args: Any, **kwargs: Any) -> Any:
        _strays.note_call(tool.name)
        started = make(tool, _concurrency.announce_call())(*args, **kwargs)
        started.__name__, started.__qualname__ = tool.inner.__name__, tool.inner.__qualname__
        return started

    # Frameworks look for these flags. Since 3.11, a call does not.
    kind = plain.__code__.co_flags & (inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR)
    code = start.__code__.replace(co_flags=start.__code__.co_flags | kind)
    return types.FunctionType(code, globals(), closure=start.__closure__)


def _coroutine(tool: Definition, begin: Callable[[], None]) -> Any:
    async def coroutine(*args: Any, **kwargs: Any) -> Any:
        begin()
        return (await _answer_async(tool, *args, **kwargs)).value

    return coroutine


def _answering_coroutine(tool: Definition, begin: Callable[[], None]) -> Any:
    async def answer(*args: Any, **kwargs: Any) -> Any:
        begin()
        return await _answer_async(tool, *args, **kwargs)

    return answer


def _async_generator(tool: Definition, begin: Callable[[], None]) -> Any:
    async def async_generator(*args: Any, **kwargs: Any) -> Any:
        begin()
        stream: Any = _stream_async(tool, args, kwargs)
        async with contextlib.aclosing(stream):
            advance = _begin_wrapped(stream, None)
            while True:
                try:
                    item = await advance
                except StopAsyncIteration:
                    return
                try:
                    advance = stream.asend((yield item))
                except GeneratorExit:
                    raise
                except BaseException as error:  # noqa: BLE001 (it is passed on)
                    advance = stream.athrow(error)

    return async_generator


def _begin_wrapped(generator: AsyncGenerator[Any, Any], sent: None) -> Awaitable[Any]:
    """The first step of a generator that its wrapper closes. The event loop must not do so too."""
    hooks = sys.get_asyncgen_hooks()
    sys.set_asyncgen_hooks(None, (lambda _: None) if hooks.finalizer else None)
    try:
        return generator.asend(sent)
    finally:
        sys.set_asyncgen_hooks(*hooks)


def _forget(tool: Definition, /, *args: Any, **kwargs: Any) -> bool:
    exchange = Exchange(tool, args, kwargs, blocking=True)
    withdraw_own_runs(exchange)
    return finish(exchange.forget())


def _answer(tool: Definition, /, *args: Any, **kwargs: Any) -> Answer[Any]:
    with _begin(tool, args, kwargs, blocking=True) as exchange:
        finish(exchange.look_up())
        if exchange.answer:
            return exchange.answer
        with _runs.occupying(exchange):
            value = exchange.start()
        return _late.extend(exchange, finish(exchange.commit(value)))


async def _answer_async(tool: Definition, /, *args: Any, **kwargs: Any) -> Answer[Any]:
    with _begin(tool, args, kwargs, blocking=False) as exchange:
        _concurrency.end_with_loop(exchange)
        async with exchange.permit():
            await exchange.look_up()
            if exchange.answer:
                return exchange.answer
            with exchange.running(), _noting_cancellation(exchange):
                value = await exchange.start()
            return _late.extend(exchange, await exchange.commit(value))


@contextlib.contextmanager
def _noting_cancellation(exchange: Exchange) -> Generator[None, None, None]:
    """A function that catches its cancellation may return half a result."""
    import asyncio

    # Python 3.10 does not count them.
    cancellations = getattr(asyncio.current_task(), "cancelling", lambda: 0)
    before = cancellations()
    has_failed = False
    try:
        yield
    except BaseException as error:
        has_failed = not isinstance(error, StopAsyncIteration)
        raise
    finally:
        if cancellations() > before and not has_failed:
            exchange.pending.doubt = "its task was cancelled, perhaps by its own `TaskGroup`"


def _begin(
    tool: Definition, args: Args, kwargs: dict[str, Any], blocking: bool
) -> contextlib.AbstractContextManager[Exchange]:
    exchange = Exchange(tool, args, kwargs, blocking)
    _concurrency.check_nesting(tool.name, exchange.stack())
    _strays.note_call(tool.name)
    _late.warn_if_late(exchange)
    exchange.holds_up = held_up_by(exchange)
    return _late.Ending(exchange)


def _refuse_input(tool: Definition, sent: object) -> None:
    if sent is not None:
        raise Error(
            f"the items of `{tool.name}` are cached, so nothing can be sent to it", "invalid"
        )


def _stream(tool: Definition, args: Args, kwargs: dict[str, Any]) -> Generator[Any, Any, Any]:
    with _begin(tool, args, kwargs, blocking=True) as exchange:
        producing = Producing(threading.get_ident(), exchange)
        finish(producing.avoid_deadlock())
        while items := finish(exchange.look_up()):
            _refuse_input(tool, (yield items[0]))
        if exchange.answer is not None:
            return exchange.answer.value
        with producing, contextlib.ExitStack() as stack:
            generator = exchange.start()
            stack.callback(_close, exchange, generator)
            resume, given = generator.send, None
            while True:
                try:
                    with _runs.occupying(exchange):
                        item = resume(given)
                except StopIteration as stop:
                    return finish(exchange.commit(stop.value)).value
                if not finish(exchange.emit(item)):
                    continue
                try:
                    with producing.paused():
                        resume, given = generator.send, (yield item)
                except GeneratorExit:
                    raise
                except BaseException as error:  # noqa: BLE001 (it is passed on)
                    resume, given = generator.throw, error
                exchange.note_input(given)


def _close(exchange: Exchange, generator: Generator[Any, Any, Any]) -> None:
    """What it calls while it is closed is nested too."""
    with exchange.running():
        generator.close()


async def _close_async(exchange: Exchange, generator: AsyncGenerator[Any, Any]) -> None:
    with exchange.running():
        await generator.aclose()


async def _stream_async(
    tool: Definition, args: Args, kwargs: dict[str, Any]
) -> AsyncGenerator[Any, Any]:
    with _begin(tool, args, kwargs, blocking=False) as exchange:
        producing = Producing(_runs.task_or_thread(), exchange)
        await producing.avoid_deadlock()
        while items := await exchange.look_up():
            _refuse_input(tool, (yield items[0]))
        if exchange.answer is not None:
            return
        _concurrency.end_with_loop(exchange)
        with producing:
            async with contextlib.AsyncExitStack() as stack:
                generator = exchange.start()
                stack.push_async_callback(_close_async, exchange, generator)
                resume: Callable[[Any], Any] = functools.partial(_begin_wrapped, generator)
                given = None
                while True:
                    try:
                        with exchange.running(), _noting_cancellation(exchange):
                            item = await resume(given)
                    except StopAsyncIteration:
                        await exchange.commit(None)
                        return
                    if not await exchange.emit(item):
                        continue
                    try:
                        with producing.paused():
                            resume, given = generator.asend, (yield item)
                    except GeneratorExit:
                        raise
                    except BaseException as error:  # noqa: BLE001 (it is passed on)
                        resume, given = generator.athrow, error
                    exchange.note_input(given)
