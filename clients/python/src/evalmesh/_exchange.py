"""One call of a tool, from its lookup to its commit.

Invariant: once the function has run, its caller gets the result, whatever becomes of the node.
"""

import contextlib
import contextvars
import os
import time
import weakref
from typing import TYPE_CHECKING, Any

from . import _http, _models, _node, _resume, _variants
from ._call import Call, read_locally
from ._definition import Answer, Definition, with_environment
from ._errors import Error, Missing, Unavailable, from_json, warn_once
from ._http import Connection, finish
from ._values import to_json

if TYPE_CHECKING:
    import asyncio

    from typing_extensions import Self

# Each open call takes up to two sockets, and a process often may have only 1,024.
_MAX_CONCURRENT = 200
_permits: "weakref.WeakValueDictionary[object, asyncio.Semaphore]" = weakref.WeakValueDictionary()
# Tells the node for which calls the policy "once" decides together.
_RUN = os.urandom(8).hex()
_UNKNOWN = "which is defined while it runs, so its answer is not reused; define both beforehand"
_AMBIGUOUS = (
    "and several different tools have that name, so its answers are not reused by other "
    "processes, and a switch between them is not noticed; give them different names"
)


class Exchange:
    is_closed = False
    _has_children = False
    _has_given_items = False
    _is_volatile = False
    # Whether the claim ended during the run: the node exited, or another caller was faster.
    _is_lost = False
    _watch: _resume.Watch | None = None

    def __init__(
        self, tool: Definition, args: tuple[Any, ...], kwargs: dict[str, Any], blocking: bool
    ) -> None:
        self.tool, self._args, self._kwargs, self._blocking = tool, args, kwargs, blocking
        # The nested calls whose results the function has not been given.
        self._open_children: set[Exchange] = set()
        parent: Exchange | None = _variants.current.get()
        # A task that a tool started may outlive it.
        self._parent = parent if parent and not parent.is_closed else None
        try:
            self.request = tool.request(args, kwargs)
        except BaseException:
            if self._parent:
                self._parent._is_volatile = True
            raise
        self._has_own_dir = "dir" in self.request
        if not self._has_own_dir:
            self.request["dir"] = self._parent.request["dir"] if self._parent else os.getcwd()
        self.began, self._variant = _variants.next_number(), tool.variant
        if self._parent:
            self._variant = tool.variant and tool.variant.asked_by(self._parent)
            self._parent._has_children = True
            self._parent._open_children.add(self)
        self.answer: Answer[Any] | None = None
        self._response: Connection | None = None
        self._claim: tuple[_http.Address, str] | None = None
        # What another node must be told if this one is lost.
        self._reads: list[tuple[dict[str, Any], Any]] = []
        self._items: list[Any] = []

    def __enter__(self) -> "Self":
        return self

    def __exit__(self, *_: object) -> None:
        self._hang_up()
        if self._watch and (resumed := self._watch.end()):
            resumed.close()
        self.is_closed = True
        if self._parent and not (self.answer and self.answer.id):
            self._parent._is_volatile = True
        if self._parent:
            self._parent._open_children.discard(self)

    def permits(self) -> "asyncio.Semaphore":
        """Limits concurrent calls. Those of one parent have their own limit, against deadlocks."""
        import asyncio

        key = (asyncio.get_running_loop(), self._parent)
        return _permits.setdefault(key, asyncio.Semaphore(_MAX_CONCURRENT))

    def _hang_up(self) -> None:
        """Abandons the claim, if there is one."""
        response, self._response, self._claim = self._response, None, None
        if response:
            response.close()

    def _body(self, is_resumed: bool = False) -> str:
        body = self.request.copy()
        if body.get("policy") == "once":
            body["run"] = _RUN
        env = {name: self._variable(name) for name in tuple(self.tool.variables)}
        if is_resumed:
            env["=resumed"] = "yes"
        elif self._parent and (claim := self._parent._claim):
            body["parent"] = claim[1]
            env |= self._as_nested(self._parent)
        if self._is_taped():
            env["=secrets"] = to_json(_models.secrets(os.environ) | self._ignored_texts())
        body["env"] = env | {"=copy": self.tool.copy, "=parameters": ",".join(self.tool.keyed)}
        return to_json(body)

    def _ignored_texts(self) -> dict[str, str]:
        """The arguments that are not in the key and may be secret, such as an ignored `api_key`."""
        given = self.tool.signature.bind(*self._args, **self._kwargs).arguments
        return _models.secrets({k: v for k, v in given.items() if k not in self.tool.keyed})

    def _variable(self, name: str) -> str | None:
        """The value of a variable, or the definitions of the tools with a name."""
        if not name.startswith(_variants.TOOL_PREFIX):
            return os.environ.get(name)
        variants = _variants.visible(name.removeprefix(_variants.TOOL_PREFIX), self.tool.variant)
        return to_json([with_environment(it) for it in _variants.descriptions(variants)])

    def _as_nested(self, parent: "Exchange") -> dict[str, str | None]:
        """What the lookup of the outer tool will find of this one."""
        told: dict[str, str | None] = {"=dir": "own"} if self._has_own_dir else {}
        own, outer = self._variant, parent.tool
        found = _variants.visible(self.tool.name, outer.variant)
        found = [it for it in found if not it.original(parent)]
        descriptions = [with_environment(it) for it in _variants.descriptions(found)]
        # A tool that the run has defined is as good as an equal one from the same line of code.
        if own and any((it.site, it.description) == (own.site, own.description) for it in found):
            told["=variant"] = to_json(with_environment(own.description))
            told[_variants.TOOL_PREFIX + self.tool.name] = to_json(descriptions)
            if any(it.description != own.description for it in found):
                outer.warn_about(self.tool, _AMBIGUOUS)
        else:
            outer.warn_about(self.tool, _UNKNOWN)
        return told

    async def _event(self) -> tuple[str, Any]:
        """The next `item`, `claim` or `end`. Sends the request first, if necessary."""
        while True:
            if self._response is None:
                self._response = await self._open()
            name, data = await self._response.event()
            if name in ("end", "env", "error"):
                await self._response.drain()
                self._hang_up()
            if name == "env":
                self.tool.variables.update(data["names"])
            elif name == "error":
                raise from_json(data)
            elif name == "restart" and self._has_given_items:
                raise Error(f"the producer of the stream `{self.tool.name}` has failed")
            elif name == "claim" and self._response:
                self._claim = (self._response.address, data["claim"])
            if name in ("item", "claim", "end"):
                return name, data

    async def _open(self) -> Connection:
        try:
            return await _node.post("/v1/calls", self._body(), self._blocking)
        except Error as error:
            if error.kind != "not_found" or not self._parent:
                raise
        # The node no longer has the claim of the enclosing call.
        self._parent._is_volatile, self._parent = True, None
        return await self._open()

    async def look_up(self) -> list[Any]:
        """Returns a cached item. Without one, `answer` is set, or else the function must run."""
        for may_retry in (True, False):
            try:
                name, data = await self._event()
            except Unavailable as error:
                was_connected = self._response is not None
                self._hang_up()
                if self._has_given_items:
                    raise
                if may_retry and was_connected:
                    await self._let_payer_go_first()
                    continue
                if self.request.get("policy") in ("replay", "once"):
                    raise Unavailable(f"cannot replay `{self.tool.name}`: {error}") from None
                warn_once(f"evalmesh has no node, so tools run without a cache: {error}")
                break
            if name == "item":
                self._has_given_items = True
                return [self.tool.decode(data, is_item=True)]
            if name == "claim" and self._has_given_items:
                raise Error(f"the producer of the stream `{self.tool.name}` has failed")
            if name == "end":
                self.answer = self._answer_of(data)
            elif self._response and self._is_paid():
                self._watch = _resume.Watch(self._response, lambda: self._body(is_resumed=True))
            break
        return []

    def _is_paid(self) -> bool:
        """Whether other machines may wait for this call, and would otherwise pay themselves."""
        return self.request["class"] == "observed" and not self._is_taped()

    def _is_taped(self) -> bool:
        return "tape" in self.request or bool(self._parent and self._parent._is_taped())

    async def _let_payer_go_first(self) -> None:
        if not self._is_paid():
            return
        if self._blocking:
            time.sleep(_resume.HEAD_START_SECONDS)  # noqa: ASYNC251 (no event loop runs here)
        else:
            import asyncio

            await asyncio.sleep(_resume.HEAD_START_SECONDS)

    def _answer_of(self, end: dict[str, Any]) -> Answer[Any]:
        if "failure" in end:
            raise Error(f"`{self.tool.name}` has a cached error: {end['failure']}", "failure")
        return Answer(self.tool.decode(end["value"]), end["origin"], end["id"])

    def start(self) -> Any:
        """Calls the function."""
        _models.announce(self)
        args, index = self._args, self.tool.call_index
        if index is not None:
            call = Call(self._track, self._context)
            args = (*args[:index], call, *args[index:])
        return self.tool.function(*args, **self._kwargs)

    def running(self) -> contextlib.AbstractContextManager[None]:
        return _variants.within(self)

    def _context(self) -> contextvars.Context:
        context = contextvars.copy_context()
        context.run(_variants.current.set, self)
        return context

    def _track(self, read: dict[str, Any]) -> dict[str, Any] | None:
        outcome: dict[str, Any] | None = finish(self._tell("read", read, blocking=True))
        if outcome is None and "path" in read:
            outcome = read_locally(self.request["dir"], read["kind"], read["path"])
        if read["kind"] == "env":
            self.tool.variables.add(read["name"])
        self._reads.append((read, outcome and outcome.get("value")))
        return outcome

    async def _tell(self, what: str, body: dict[str, Any], blocking: bool) -> Any:
        """Sends a request for the claim. Returns `None` if there is no claim any more."""
        if not (claim := self._claim):
            return None
        try:
            path = f"/v1/claims/{claim[1]}/{what}"
            return await (await _http.post(claim[0], path, to_json(body), blocking)).json() or {}
        except Error as error:
            self._claim = None
            if error.kind not in ("not_found", "unauthorized") and not isinstance(
                error, Unavailable
            ):
                self._give_up(error)
            else:
                self._is_lost = True
            return None

    def _give_up(self, reason: Exception) -> None:
        self._hang_up()
        self._is_lost = False
        warn_once(f"the result of `{self.tool.name}` is not cached: {reason}")

    async def emit(self, item: Any) -> Any:
        """Records an item. Returns it as a hit would."""
        if self._claim or self._is_lost:
            try:
                data, item = self.tool.encode(item, is_item=True)
            except TypeError as error:
                self._give_up(error)
            else:
                self._items.append(data)
                await self._tell("items", {"items": [data]}, self._blocking)
        return item

    async def commit(self, value: Any) -> Answer[Any]:
        """Records the result. If another caller was faster, its result counts."""
        end = None
        self._is_volatile |= bool(self._open_children)
        if self._claim or self._is_lost:
            try:
                data, value = self.tool.encode(value)
                end = await self._record(data)
            except (TypeError, Error) as error:
                self._give_up(error)
        if end and (why := end.get("not_taped")):
            warn_once(f"a call of `{self.tool.name}` is not on the tape: {why}")
        self.answer = Answer(value, "computed", None)
        if end and end.get("origin") == "computed" and not self._is_lost:
            self.answer = Answer(value, "computed", end["id"])
        elif end and not self.tool.is_stream:
            with contextlib.suppress(Error):
                self.answer = self._answer_of(end)
        return self.answer

    async def _record(self, data: Any) -> Any:
        """Returns the `end` event, if there is one. Tries a new node if the first one is lost."""
        try:
            return await self._commit(data)
        except Unavailable:
            self._hang_up()
            if self._has_children:
                raise
        if self._watch and (resumed := self._watch.end()):
            resumed.set_blocking(self._blocking)
            self._response = resumed
        try:
            name, end = await self._next_claim_or_end()
        except Missing:
            return None
        self._is_lost = name == "end"
        if name == "end":
            return end
        for read, value in self._reads:
            outcome = await self._tell("read", read, self._blocking)
            self._is_volatile |= outcome is None or outcome.get("value") != value
        for item in self._items:
            await self._tell("items", {"items": [item]}, self._blocking)
        return await self._commit(data)

    async def _commit(self, data: Any) -> Any:
        if self._is_volatile:
            await self._tell("read", {"kind": "volatile"}, self._blocking)
        await self._tell("commit", {"value": data}, self._blocking)
        if self._response is None:
            return None
        name, end = await self._next_claim_or_end()
        return end if name == "end" else None

    async def _next_claim_or_end(self) -> tuple[str, Any]:
        while (event := await self._event())[0] == "item":
            pass
        return event

    async def forget(self) -> bool:
        self._parent = None
        while True:
            outcome = await (await _node.post("/v1/forget", self._body(), self._blocking)).json()
            if "env" not in outcome:
                return bool(outcome["forgotten"])
            self.tool.variables.update(outcome["env"])
