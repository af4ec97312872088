"""A call of a tool: its place among other calls, its lookup, and the inputs of its claim."""

import contextlib
import contextvars
import os
import sys
import time
from typing import TYPE_CHECKING, Any

from . import (
    _abandoned,
    _former,
    _http,
    _inputs,
    _models,
    _nested,
    _node,
    _pauses,
    _permits,
    _resume,
    _runs,
)
from ._call import read_locally
from ._concurrency import watch_futures
from ._definition import Answer, Definition, Misfit
from ._delivered import Delivered
from ._errors import Error, Missing, Unavailable, Unresponsive, from_json, warn_once
from ._http import Connection, finish
from ._pending import Pending
from ._values import to_json

if TYPE_CHECKING:
    from typing_extensions import Self

# Tells the node for which calls the policy "once" decides together.
_RUN = os.urandom(8).hex()
# The tapes and nodes on which that policy has decided to record. The next node must be told.
_RECORDING: set[tuple[str | None, ...]] = set()
_FORMER = "whose answer is one of version 0.1, so its own is not recorded; record both anew"
_SETS = "after {} has changed, so its answer is not reused; pass the value as an argument"


class Lookup:
    """Each one is an `Exchange`, which adds the run."""

    is_closed = False
    # The claim of a stream that cannot go on during this call.
    holds_up: str | None = None
    # Whether it stays open for a task or coroutine, without a place of its own; see `_late`.
    has_returned_work = False
    # The task or thread that has an item, while its generator waits.
    holder: object = None
    is_left = False
    # Whether its run may replace an answer that has expired or was retracted.
    renews = False
    _is_hit = False
    _is_volatile = False
    # Whether the claim ended during the run: the node exited, or another caller was faster.
    _is_lost = False
    # Whether a paid run has ended, and asks the next node for a claim.
    _is_resumed = False
    # Whether the request has the key of version 0.1.
    _is_former = False
    # Whether that key has an answer that is young enough, but of another class.
    _has_unfit_former = False
    # Whether this side has abandoned the claim, while the node is still there.
    _has_given_up = False
    # The claim of such a refresh, kept to tell the node whether it succeeds.
    _parked: tuple[tuple[_http.Address, str], Connection] | None = None
    _lookup_seconds = 0.0
    pauses: _pauses.Pauses
    # With it, the next node goes on where the lookup has ended.
    _ticket: str | None = None
    _watch: _resume.Watch | None = None
    # The secret variables that the node was told with the lookup.
    _secrets: dict[str, str]
    _made: _nested.Made | None = None

    def __init__(
        self, tool: Definition, args: tuple[Any, ...], kwargs: dict[str, Any], blocking: bool
    ) -> None:
        self.tool, self._args, self._kwargs, self._blocking = tool, args, kwargs, blocking
        self.process, self._started = os.getpid(), _pauses.now()
        self._begin()

    def _begin(self) -> None:
        tool, args, kwargs, blocking = self.tool, self._args, self._kwargs, self._blocking
        self.is_memoised = tool.identity.given.is_memoised
        self._delivered = Delivered(tool.name)
        self.pending = Pending()
        # The names of the tools of its nested calls.
        self._called: set[str] = set()
        self.has_run_programs = False
        # A lookup finds the relative paths of modules from here.
        self._cwd = _inputs.working_directory()
        self._parent: Self | None = _runs.parent()
        try:
            is_taped = bool(self._parent and self._parent._is_taped())
            self._asked = tool.request(args, kwargs, is_taped)
            self.request, self._root = self._asked.body, self._asked.root
        except BaseException:
            if self._parent:
                self._parent._is_volatile = True
            raise
        if self._parent and is_taped:
            # The node knows that too, but only while the enclosing call has its claim.
            self.request["tape"] = self._parent._tape()
        # Other tasks run during the lookup, but not before the first `await` of a plain coroutine.
        self._snapshot = tool.snapshot(args, kwargs) if self.is_memoised and not blocking else None
        # As its lookup finds it. What the function makes of it is part of its code.
        self._decimals = _inputs.value(_inputs.DECIMALS, is_taped)
        self._modules = len(sys.modules)
        self._inherited: dict[str, Any] = {}
        if parent := self._parent:
            self._inherited = _nested.inherited(self.request, parent.request | parent._inherited)
        if "dir" not in self.request:
            self.request["dir"] = self._parent.request["dir"] if self._parent else os.getcwd()
        self.began, self._variant = _runs.next_number(), tool.variant
        if self._parent:
            self._variant = tool.variant and tool.variant.asked_by(self._parent)
            self._parent._called.add(tool.name)
            watch_futures()
            self._parent.pending.calls.add(self)
            self.set_awaited(True)
        self.answer: Answer[Any] | None = None
        self._response: Connection | None = None
        self._claim: tuple[_http.Address, str] | None = None
        # What another node must be told if this one is lost.
        self._reads: list[tuple[dict[str, Any], Any]] = []
        self._items: list[Any] = []
        self._calls: list[_nested.Made] = []
        self._was_served = False
        self._policy = self.request.get("policy")

    def withdraw(self) -> None:
        """Lets the function go on unrecorded, so that nobody waits for it."""
        if self._watch and (resumed := self._watch.end()):
            resumed.close()
        self._hang_up()
        self._is_lost = False
        parked, self._parked = self._parked, None
        if parked:
            parked[1].close()

    def leave(self) -> None:
        """As `withdraw`, when the task, tool or event loop that has called it has ended."""
        # Nobody waits for a refresh, and another reader may finish it.
        if not (self.tool.is_stream and self._policy == "write-only"):
            self.is_left |= bool(self._claim or self._is_lost)
            self.withdraw()

    def leave_streams(self) -> None:
        """The traceback of a failure keeps the streams open that its task or thread was reading."""
        for call in self.pending.calls.copy():
            if isinstance(call, Lookup) and _runs.is_present_or_done(call.holder):
                call.leave()
                call.leave_streams()

    def end(self, has_failed: bool) -> None:
        self.withdraw()
        if has_failed:
            self.leave_streams()
        if not self.has_returned_work:
            self.is_closed = True
        if self._parent and not (self.answer and self.answer.id):
            self._parent._is_volatile = True
        if self._parent and any(map(_inputs.is_relative_module, [*self.tool.variables])):
            self._parent._note_relative_module(self._cwd)
        if self._parent and self._parent.is_memoised and self._made:
            self._parent._calls.append(self._made)
            for name in self._made.changed_since(self._parent._made):
                self._parent.tool.warn_about(self.tool, _SETS.format(name))
        if self._parent:
            origin = self.answer.origin if self.answer else None
            self._parent.pending.end_call(self, origin, self._lookup_seconds)
        # A connection that the function has opened keeps this call, but must not keep a sample.
        if not self._is_hit and not sys.is_finalizing():
            self.tool, self._variant = self.tool.unregistered(), None

    def stack(self) -> "list[Self]":
        stack = [self]
        while parent := stack[-1]._parent:
            stack.append(parent)
        return stack

    def set_awaited(self, is_awaited: bool) -> None:
        if self._parent:
            self._parent.pending.set_awaited(self, is_awaited)

    def permit(self) -> contextlib.AbstractAsyncContextManager[None]:
        return _permits.permit(self.tool.name, self._parent and self._parent.lender())

    def lender(self) -> "Self | None":
        """The call that lends its place to those that are nested in this one."""
        return (self._parent and self._parent.lender()) if self.has_returned_work else self

    def _hang_up(self) -> None:
        """Abandons the claim, if there is one."""
        if self._claim and self._items and not sys.is_finalizing():
            _abandoned.note(self.request)
        response, self._response, self._claim = self._response, None, None
        if response:
            response.close()

    def _body(self, is_resumed: bool = False) -> dict[str, Any]:
        body = self.request.copy()
        if body.get("policy") == "once" or body.get("tape"):
            body["run"] = _RUN
        env = {name: self._variable(name) for name in tuple(self.tool.variables)}
        if self._policy == "once" and self._store() in _RECORDING:
            env["=recording"] = "yes"
        if self._ticket and not self._is_former:
            env["=ticket"] = self._ticket
        if is_resumed:
            env |= {"=resumed": "yes", "=digest": "yes"}
        elif (parent := self._parent) and (parent._claim or parent._is_lost):
            env |= _nested.describe(
                self.tool, self._variant, parent.tool, parent, parent._is_taped()
            )
            if claim := parent._claim:
                body["parent"] = claim[1]
        if "parent" not in body:
            # The node passes these on only from a caller that has its claim.
            body |= self._inherited
            runs = [run for run in self.stack()[:0:-1] if run._watch and not run.is_closed]
            if tickets := [run._ticket for run in runs if run._ticket]:
                env["=within"] = ",".join(tickets)
        # A call with two lookups counts as one miss at most: that of its last lookup, or its run.
        may_run = self._policy not in ("replay", "once")
        if self._is_former if may_run else self._former_request():
            env["=probe"] = "yes"
        if self._is_taped():
            self._secrets = _models.secrets(os.environ)
            env["=secrets"] = to_json(self._secrets | self._ignored_texts())
            if self.is_memoised:
                env["=former"] = self.tool.former_key(self.request, bool(self._asked.failure))
        body["env"] = env | {"=copy": self.tool.copy, "=parameters": ",".join(self.tool.keyed)}
        return body

    def _store(self) -> tuple[str | None, ...]:
        return (_RUN, self._tape(), os.getenv("EVALMESH_DATA"), os.getenv("EVALMESH_API_URL"))

    def _ignored_texts(self) -> dict[str, str]:
        """The secrets in the arguments that the node cannot tell, such as an ignored `api_key`."""
        given = self.tool.signature.bind(*self._args, **self._kwargs).arguments
        ignored = {k: v for k, v in given.items() if k not in self.tool.keyed}
        return _models.secret_fields(self.tool.identity.closure() | given) | _models.secrets(
            ignored
        )

    def _variable(self, name: str) -> str | None:
        if name == _inputs.DECIMALS:
            return self._decimals
        return _nested.variable(name, self.tool, self._is_taped())

    async def _event(self) -> tuple[str, Any]:
        """The next `item`, `claim` or `end`. Sends the request first, if necessary."""
        while True:
            if self._response is None:
                self._response = await self._open()
            name, data = await self._response.event()
            if name in ("end", "env", "error"):
                await self._response.drain()
                self._claim = None
                self._hang_up()
            if self._delivered.skips(name, data):
                continue
            if name == "env":
                self.tool.variables.update(data["names"])
            elif name == "error":
                raise from_json(data)
            elif name == "claim" and self._response:
                self._claim = (self._response.address, data["claim"])
                self._ticket = self._ticket or data.get("ticket")
                self.renews = data.get("renews", False)
                if self._policy == "once" and self.is_memoised:
                    _RECORDING.add(self._store())
            elif name == "end" and self._made:
                self._made.digest = data.get("digest")
            if name in ("item", "claim", "end"):
                return name, data

    def _check_for_circle(self) -> None:
        """A node does not know which calls enclose each other above a claim that was lost."""
        is_unknown = False
        for run in self.stack()[1:] if self._parent and self.is_memoised else ():
            is_unknown |= run._is_lost
            if is_unknown and not run.is_closed and _nested.is_same(run.request, self.request):
                raise Error(f"`{self.tool.name}` is called in a circle", "node")

    async def _open(self) -> Connection:
        if self._is_resumed:
            return await _node.post("/v1/calls", self._body(is_resumed=True), self._blocking)
        self._check_for_circle()
        body = self._body()
        if self._made:
            body["env"]["=waited"] = str(int((_pauses.now() - self._started) * 1000))
        self._made = _nested.Made(self.request | {"env": body["env"]}, self._started)
        if self.holds_up:
            body["env"] = body["env"] | {"=holds-up": self.holds_up}
        if self.tool.is_stream and not self._items:
            body["env"] = body["env"] | {"=items": str(len(self._delivered.items))}
        try:
            return await _node.post("/v1/calls", body, self._blocking)
        except Error as error:
            if error.kind != "not_found" or not self._parent or "parent" not in body:
                raise
        # The node no longer has the claim of the enclosing call.
        parent = self._parent
        if parent._claim and parent._claim[1] == body["parent"]:
            parent._claim, parent._is_lost = None, True
        if parent.process != self.process:
            # A forked worker has outlived that call, whose directory and tape no longer apply.
            parent.is_closed = True
            self._begin()
        return await self._open()

    async def look_up(self) -> list[Any]:
        """Returns a cached item. Without one, `answer` is set, or else the function must run."""
        self.set_awaited(True)
        began = _pauses.now()
        items = await self._look_up_or_claim()
        self._lookup_seconds += _pauses.now() - began
        self.set_awaited(not items)
        return items

    async def _look_up_or_claim(self) -> list[Any]:
        if self._parent:
            await self._parent._depend_on_call(self)
        try:
            items = await self._look_up_fitting()
        except Missing:
            if (found := await self._look_up_former()) is None:
                self._check_nested()
                raise
            return found
        if self.answer:
            self._is_hit = True
            return items
        is_miss = self._claim and self.request.get("policy", "normal") in ("normal", "read-only")
        if is_miss and (found := await self._look_up_former()) is not None:
            return found
        if not items:
            self._check_nested()
        if self._asked.is_unrecorded_refresh:
            # The node must know before the first item, which it would pass on to others.
            self._is_volatile = True
            await self._tell("read", {"kind": "volatile"}, self._blocking)
        await self._retract_replaced_former()
        self.pauses = _pauses.Pauses()
        if self._claim and self._response and self._is_paid():
            self._watch = _resume.Watch(
                self._response, lambda: self._body(is_resumed=True), self.pauses
            )
        return items

    def _check_nested(self) -> None:
        """A refresh keeps the answers for other code of an argument, and on a tape those for other
        definitions of a tool. What cannot be examined would pass for that."""
        of_argument = _nested.unexamined_argument(self.tool)
        if why := of_argument or _nested.unexamined_tool(self.tool):
            if self._is_refresh() and (of_argument or self._is_taped()):
                raise Error(why)
            warn_once(why)

    async def _depend_on_call(self, inner: "Lookup") -> None:
        """Tracks what the description of a nested tool does not show."""
        self._is_volatile |= inner.tool.is_derived_to_run()
        names = _nested.implied_variables(
            inner.tool, inner._asked, self.tool, self._root, self._modules
        )
        self._is_volatile |= names is None
        for name in names or ():
            await self._track_variable(name, inner._blocking)

    async def _track_variable(self, name: str, blocking: bool) -> None:
        read = {"kind": "env", "name": name, "value": self._variable(name)}
        if (read, None) not in self._reads:
            self.tool.variables.add(name)
            self._reads.append((read, None))
            await self._tell("read", read, blocking)

    async def _look_up_fitting(self) -> list[Any]:
        """Takes an answer of another class for a miss."""
        try:
            return await self._look_up()
        except Misfit as error:
            self._hang_up()
            policy = self.request.get("policy", "normal")
            if self._delivered.items:
                raise
            if policy in ("replay", "once"):
                raise Missing(str(error), "missing") from error
        self.request = self.request | {"policy": "write-only" if policy == "normal" else "disabled"}
        if self._parent:
            self._parent._is_volatile = True
        return await self._look_up()

    def _former_request(self, **fields: str) -> dict[str, Any] | None:
        if self._is_former or self._is_taped() or not _former.is_wanted():
            return None
        return self.tool.former_request(self.request | fields)

    async def _look_up_former(self) -> list[Any] | None:
        """Like `look_up`, with the key of version 0.1. A miss is `None`, and keeps the claim."""
        if self._delivered.items or not (former := self._former_request()):
            return None
        request, response, claim, parent = self.request, self._response, self._claim, self._parent
        # It has no parent, since a nested call that fails keeps that from being cached.
        self.request, self._response, self._claim, self._parent = former, None, None, None
        self._is_former, items, made = True, None, self._made
        try:
            items = await self._look_up()
        except (Missing, Misfit) as error:
            self._has_unfit_former = isinstance(error, Misfit)
        finally:
            self._parent = parent
            if not items and not self.answer:
                self._hang_up()
                self.request, self._response, self._claim = request, response, claim
                self._is_former, items, self._made = False, None, made
        if items is not None and response:
            response.close()
        if items is not None and parent:
            parent._is_volatile = True
            if parent._claim:
                parent.tool.warn_about(self.tool, _FORMER)
        return items

    async def _retract_replaced_former(self) -> None:
        """The node replaces only the answer under the present key. That of version 0.1 goes before
        the run, while the inputs are those of the lookup."""
        if not self._claim:
            return
        try:
            if self._policy == "write-only" or await self._is_former_too_old():
                await self._forget_former("write-only")
        except Error as error:
            warn_once(f"an older answer of `{self.tool.name}` may outlive its refresh: {error}")

    async def _is_former_too_old(self) -> bool:
        """Whether the key of version 0.1 has an answer that only `max_age` has ruled out."""
        is_normal = self.request.get("policy", "normal") == "normal"
        may_renew = is_normal and self.request.get("max_age") is not None
        if not may_renew or self._has_unfit_former or not (former := self._former_request()):
            return False
        body = former | self._inherited | {"max_age": None}
        while True:
            env = {name: self._variable(name) for name in tuple(self.tool.variables)}
            probe = body | {"env": env | {"=probe": "yes"}}
            response = await _node.post("/v1/calls", probe, self._blocking)
            with contextlib.closing(response):
                name, data = await response.event()
            if name != "env":
                return name != "error"
            self.tool.variables.update(data["names"])

    async def _look_up(self) -> list[Any]:
        for retries in reversed(range(_resume.MAX_LOOKUPS)):
            try:
                is_retry = not self._response and _abandoned.take(self.request)
                name, data = await self._event()
                if is_retry and name == "item":
                    self._hang_up()
                    self._delivered.rewind()
                    await self.sleep(_abandoned.NOTICE_SECONDS)
                    name, data = await self._event()
            except Unavailable as error:
                was_connected = self._response is not None
                self._hang_up()
                self._delivered.rewind()
                if retries and was_connected and not isinstance(error, Unresponsive):
                    if self._is_paid():
                        await self.sleep(_resume.HEAD_START_SECONDS)
                    continue
                if self._policy in ("replay", "once"):
                    raise Unavailable(f"cannot replay `{self.tool.name}`: {error}") from None
                warn_once(f"evalmesh has no node, so tools run without a cache: {error}")
                break
            except Error as error:
                is_too_large = error.kind == "too_large" or "recursion limit" in str(error)
                if not is_too_large or self._policy in ("replay", "once"):
                    raise
                warn_once(f"`{self.tool.name}` is not cached, since its call is too large: {error}")
                break
            if name == "item":
                item = self.tool.decode(data, is_item=True)
                self._delivered.items.append(data)
                return [item]
            if name == "end":
                self.answer = self._answer_of(data)
            break
        return []

    def _is_paid(self) -> bool:
        """Whether others may wait for this call, and would otherwise pay themselves."""
        return bool(self.request["class"] == "observed")

    def _is_refresh(self) -> bool:
        return self.is_memoised and self._policy == "write-only"

    def _is_taped(self) -> bool:
        return self._tape() is not None

    def _tape(self) -> str | None:
        return self.request.get("tape")

    async def sleep(self, seconds: float) -> None:
        if self._blocking:
            time.sleep(seconds)  # noqa: ASYNC251 (no event loop runs here)
        else:
            import asyncio

            # The timer of `asyncio.sleep` would count as one of the calling tool.
            is_over = asyncio.Event()
            asyncio.get_running_loop().call_later(
                seconds, is_over.set, context=contextvars.Context()
            )
            await is_over.wait()

    def _answer_of(self, end: dict[str, Any]) -> Answer[Any]:
        if "failure" in end:
            raise Error(f"`{self.tool.name}` has a cached error: {end['failure']}", "failure")
        return Answer(self.tool.decode(end["value"]), end["origin"], end["id"])

    def _track(self, read: dict[str, Any]) -> dict[str, Any] | None:
        self._is_volatile |= read["kind"] == "volatile"
        if os.path.isabs(read.get("path", "")) and self._may_depend_on_checkout():
            # In another checkout, the same code may arrive at another path.
            finish(self._track_variable(_inputs.CHECKOUT + self.tool.name, blocking=True))
        outcome: dict[str, Any] | None = finish(self._tell("read", read, blocking=True))
        if outcome is None and "path" in read:
            outcome = read_locally(self.request["dir"], read["kind"], read["path"])
        if read["kind"] == "env":
            self.tool.variables.add(read["name"])
        self._reads.append((read, outcome and outcome.get("value")))
        return outcome

    def _may_depend_on_checkout(self) -> bool:
        return self.is_memoised and not self.tool.is_shared and bool(self.tool.identity.home.root)

    def note_volatile(self) -> None:
        """The function has used something that cannot be tracked."""
        self._track({"kind": "volatile"})

    def note_module(self, path: str) -> None:
        """The function runs the wasm module at this path."""
        if not os.path.isabs(path):
            self._note_relative_module(_inputs.working_directory())
        # The node may be another user, who can read it.
        if _inputs.is_unreadable(path):
            self._leave_uncached(f"this process cannot read its module {path}")
        # Only its own process knows whether the function reads anything else.
        if self.process != os.getpid() and self.request["class"] == "tracked":
            self._leave_uncached("a process that it has forked runs a module by its path")
        finish(self._track_variable(_inputs.MODULE + path, blocking=True))
        if os.path.isabs(path):
            # In another checkout, the same code may arrive at another path.
            finish(self._track_variable(_inputs.CHECKOUT + self.tool.name, blocking=True))

    def _note_relative_module(self, directory: str | None) -> None:
        """The lookup of a run that began in another directory would hash another file."""
        for run in self.stack():
            if run._cwd != directory and run.is_memoised and not run.is_closed:
                run._leave_uncached("it changes its directory and runs a module by a relative path")

    def _leave_uncached(self, why: str) -> None:
        self.note_volatile()
        warn_once(f"the result of `{self.tool.name}` is not cached, because {why}")

    async def _tell(self, what: str, body: dict[str, Any], blocking: bool) -> Any:
        """Sends a request for the claim. Returns `None` if there is no claim any more."""
        if not (claim := self._claim):
            return None
        try:
            path = f"/v1/claims/{claim[1]}/{what}"
            # The node takes no attachments with items.
            sent = body if what.startswith("commit") else to_json(body)
            return await (await _http.post(claim[0], path, sent, blocking)).json() or {}
        except Error as error:
            if error.kind not in ("not_found", "unauthorized") and not isinstance(
                error, Unavailable
            ):
                self._give_up(error)
            else:
                self._claim, self._is_lost = None, True
            return None

    def _give_up(self, reason: Exception) -> None:
        self._has_given_up = not isinstance(reason, Unavailable)
        if self._has_given_up and self._is_refresh() and self._claim and self._response:
            self._parked = (self._claim, self._response)
            self._claim = self._response = None
        self._hang_up()
        self._is_lost = False
        warn_once(f"the result of `{self.tool.name}` is not cached: {reason}")

    @property
    def claim(self) -> tuple[_http.Address, str] | None:
        return self._claim

    def claim_for_request(self) -> str | None:
        """What a model call or a program sends, so that the node notes whose answer it gets."""
        self._was_served = True
        return self._claim[1] if self._claim else None

    def accepted(self) -> str | None:
        """Its own `accept`, or else that of its caller."""
        return self.request.get("accept") or (self._parent.accepted() if self._parent else None)

    def setting(self, name: str) -> object:
        """The value of one of `_runs.PASSED_ON`."""
        return self.accepted() if name == "accept" else self.request.get(name)

    async def forget(self) -> bool:
        if self._asked.failure:
            raise self.tool.unexamined(self._asked.failure)
        if self._parent:
            self._parent.pending.calls.discard(self)
            self._parent.pending.doubt = f"it forgets an answer of `{self.tool.name}`"
        self._parent = None
        has_forgotten = await self._forget() | await self._forget_former("replay")
        if why := _nested.unexamined_argument(self.tool):
            raise Error(why)
        return has_forgotten

    async def _forget_former(self, policy: str) -> bool:
        """With `write-only` the answer counts as replaced, which holds on other members too."""
        # A replay finds more of them than other lookups do.
        if not (former := self._former_request(policy="replay")):
            return False
        request, self.request = self.request, former | {"policy": policy}
        try:
            return await self._forget()
        finally:
            self.request = request

    async def _forget(self) -> bool:
        while True:
            outcome = await (await _node.post("/v1/forget", self._body(), self._blocking)).json()
            if "env" not in outcome:
                return bool(outcome["forgotten"])
            self.tool.variables.update(outcome["env"])
