"""The run of a tool's function after a miss: its start, its items and its commit.

Invariant: once the function has run, its caller gets the result, whatever becomes of the node.
"""

import contextlib
import contextvars
import json
import os
from typing import Any

from . import (
    _http,
    _inputs,
    _models,
    _node,
    _results,
    _resume,
    _runs,
    _strays,
)
from ._call import Call, read_locally
from ._definition import Answer
from ._errors import Error, Missing, Unavailable, Unresponsive, warn_once
from ._http import Connection
from ._lookup import Lookup
from ._pending import DOUBT
from ._values import to_json

_TIMER = (
    "a timer fired or a wait was cut short during a nested call, or a task's result was left, as "
    "in a timeout; if it only sleeps or limits a rate, do that in the inner tool"
)
_OVERTAKEN = "another run was recorded first"
_MOVED = "its node has ended, and an input or a nested answer has changed during the run"
_UNKNOWN_PRODUCERS = "its node has ended, and only that knew whose answers its calls have got"
_CHANGED = "its arguments were changed during the call; copy them before changing them"


class Exchange(Lookup):
    def start(self) -> Any:
        """Calls the function."""
        self._delivered.begin_run(is_observed=self.request["class"] == "observed")
        if (self._claim or self._snapshot) and self._has_other_arguments():
            self._give_up(TypeError(_CHANGED))
            self._args, self._kwargs = self._snapshot or (self._args, self._kwargs)
        _models.announce(self)
        self._function_began = _runs.next_number()
        args, index = self._args, self.tool.call_index
        if index is not None:
            call = Call(self._track, self._context)
            args = (*args[:index], call, *args[index:])
        return self.tool.function(*args, **self._kwargs)

    def _has_other_arguments(self) -> bool:
        return self.is_memoised and self.tool.has_other_arguments(
            self.request, self._args, self._kwargs
        )

    def running(self) -> contextlib.AbstractContextManager[None]:
        return _runs.within(self)

    def _context(self) -> contextvars.Context:
        context = contextvars.copy_context()
        context.run(_runs.current.set, self)
        return context

    async def _check_modules(self) -> None:
        """The node has read them later than this side. It records nothing if a value differs."""
        names = {read.get("name", "") for read, _ in self._reads}
        modules = {name for name in names if name.startswith(_inputs.MODULE)}
        for name in modules:
            await self._track_variable(name, self._blocking)
        # Running a module is no sign that the function reads its inputs through a `Call`.
        names.discard(_inputs.CHECKOUT + self.tool.name)
        if modules and modules == names and self.request["class"] == "tracked":
            self._is_volatile |= not self._called

    def note_input(self, given: object) -> None:
        """The consumer of a stream has sent or thrown this, unless it is `None`."""
        if given is not None:
            self._is_volatile = True
            # It may close the stream next. An exception is an ordinary way to do that.
            if self._claim and not isinstance(given, BaseException):
                self._give_up(TypeError("a value was sent to it"))

    async def _encode(self, value: Any, is_item: bool = False) -> Any:
        data = self.tool.encode(value, is_item)
        if self.tool.is_shared and _results.is_exact(data):
            await self._track_variable(_inputs.PYTHON, self._blocking)
        if self._root and _results.mentions(data, self._root):
            raise TypeError("it has the path of this checkout, and others share its key")
        # For a tool that is not cached, the variable would pass for an input.
        is_cached = self.request["class"] != "tracked" or self._reads or self._called
        if is_cached and self._may_depend_on_checkout() and not self._is_taped():
            forms = self.tool.identity.home.forms_of_checkout(with_name=bool(self._root))
            if any(_results.mentions(data, it, is_whole=True) for it in forms):
                await self._track_variable(_inputs.CHECKOUT + self.tool.name, self._blocking)
        return data

    async def emit(self, item: Any) -> bool:
        """Records an item. Returns whether the caller lacks it."""
        is_repeated = bool(self._delivered.due) and self._delivered.is_repeated(
            json.loads(to_json(self.tool.encode(item, is_item=True)))
        )
        if self._claim or self._is_lost:
            try:
                data = await self._encode(item, is_item=True)
            except TypeError as error:
                self._give_up(error)
            else:
                self._items.append(data)
                await self._tell("items", {"items": [data]}, self._blocking)
        return not is_repeated

    async def commit(self, value: Any) -> Answer[Any]:
        """Records the result. If another caller was faster, its result counts."""
        self._delivered.end()
        end, is_own = None, False
        # The caller of a plain function waits, so a change is the function's own.
        was_suspended = self.tool.is_async or self.tool.is_stream
        if was_suspended and (self._claim or self._is_lost) and self._has_other_arguments():
            self._give_up(TypeError(_CHANGED))
        if self._claim or self._is_lost:
            await self._check_pending()
            await self._check_strays()
            if self._asked.failure:
                self._is_volatile = True
            elif self.tool.has_changed(self.request, self._is_taped()):
                self._is_volatile = True
                names = "".join(f" ({it})" for it in self.tool.identity.changed[:3])
                warn_once(
                    f"the result of `{self.tool.name}` is not cached, because a variable that it "
                    f"uses was assigned while it ran{names}; add a `version` if that does not "
                    "matter"
                )
            self._warn_if_never_cached()
            await self._check_modules()
            try:
                end = await self._record(data := await self._encode(value))
                is_own = bool(end) and end.get("origin") == "computed" and not self._is_lost
                if end and self.tool.is_stream and self._delivered.others is not None:
                    is_own = self._is_own(end, data)
                    if not is_own:
                        warn_once(f"the items of `{self.tool.name}` are not cached: {_OVERTAKEN}")
            except (TypeError, Error) as error:
                self._give_up(error)
        await self._forget_replaced()
        if end and (why := end.get("not_taped")):
            warn_once(f"a call of `{self.tool.name}` is not on the tape: {why}")
        self.answer = Answer(value, "computed", None)
        if end and is_own:
            self.answer = Answer(value, "computed", end["id"])
        elif end and not self.tool.is_stream:
            with contextlib.suppress(Error):
                self.answer = self._answer_of(end)
        return self.answer

    async def _check_pending(self) -> None:
        has_open_calls = bool(self.pending.calls)
        why = self.pending.why_not_cached()
        if not self.is_memoised or not (why or has_open_calls or self.pending.may_have_timed_out()):
            return
        if not why and not has_open_calls:
            why = _TIMER
            # A tool that only sleeps is cached by its next run. A tape may have no next.
            if self._is_taped() and not self._is_volatile:
                name = self.tool.name
                warn_once(f"the result of `{name}` is kept on the tape but in doubt, because {why}")
                await self._track_variable(DOUBT, self._blocking)
                return
        # A call that has failed or was cancelled is a reason that the tool knows itself.
        if why and not self._is_volatile:
            warn_once(f"the result of `{self.tool.name}` is not cached, because {why}")
        self._is_volatile = True
        if not self.pending.doubt:
            await self._tell("read", {"kind": "timeout"}, self._blocking)

    async def _check_strays(self) -> None:
        if not self.is_memoised or self._is_volatile:
            return
        called = self._called | {_strays.PROGRAM} if self.has_run_programs else self._called
        if inner := _strays.suspect(self.tool, self._function_began, called):
            fate = "kept on the tape but in doubt" if self._is_taped() else "not cached"
            warn_once(
                f"the result of `{self.tool.name}` is {fate}, because a worker that lacks its "
                f"context may have called `{inner}` for it; use `call.ask` there"
            )
            if self._is_taped():
                await self._track_variable(DOUBT, self._blocking)
            else:
                self._is_volatile = True

    def _warn_if_never_cached(self) -> None:
        has_no_input = self.tool.call_index is None and not self._called
        if self.request["class"] == "tracked" and has_no_input:
            warn_once(
                f"the tool `{self.tool.name}` is not cached, because it reads nothing through a "
                "`Call`; add `pure=True` or `observed=True`"
            )

    async def _record(self, data: Any) -> Any:
        """Returns the `end` event, if there is one. Tries a new node if the first one is lost."""
        try:
            return await self._commit(data)
        except Unavailable:
            self._hang_up()
            if self.began < _runs.last_fork() or self.pending.shared:
                raise  # Only the lost node knew which tools a child process has asked.
        was_volatile = self._is_volatile
        for _ in range(_resume.MAX_COMMITS - 1):
            try:
                return await self._record_on_next_node(data)
            except Unavailable as error:
                if not self._response or isinstance(error, Unresponsive):
                    raise
            self._hang_up()
            self._is_volatile = was_volatile
        return await self._record_on_next_node(data)

    async def _record_on_next_node(self, data: Any) -> Any:
        # A tape has no producers.
        if self._was_served and self.is_memoised and not self._is_taped():
            warn_once(f"the result of `{self.tool.name}` is not cached: {_UNKNOWN_PRODUCERS}")
            self._is_volatile = True
        was_volatile = self._is_volatile
        try:
            name, end = await self._ask_next_node(data)
        except Missing:
            return None
        self._is_lost = name == "end"
        if name == "end":
            return end
        for read, value in self._reads:
            outcome = await self._tell("read", read, self._blocking)
            self._is_volatile |= outcome is None or outcome.get("value") != value
        for made in self._calls:
            # Such a tool always runs, unless the whole session records anew.
            if made.body.get("policy") == "write-only" and self._policy != "write-only":
                self._is_volatile = True
            if self._claim and not self._is_volatile:
                is_same = await made.repeat(self._claim, self._variable, self._blocking)
                self._is_volatile |= not is_same
        # For a tape, the node says so.
        is_refresh = self._is_refresh() and not self._is_taped()
        if is_refresh and self._claim and self._is_volatile and not was_volatile:
            warn_once(f"the result of `{self.tool.name}` is not cached: {_MOVED}")
        for item in self._items:
            await self._tell("items", {"items": [item]}, self._blocking)
        return await self._commit(data)

    async def _ask_next_node(self, data: Any) -> tuple[str, Any]:
        """Returns a `claim` or an `end`, which is `None` if it cannot stand for this run."""
        if self._watch:
            self._response, self._is_resumed = await self._claim_again(self._watch), True
            # A hit during the run may be for other files, or retracted by now.
            if (event := await self._next_claim_or_end())[0] == "claim":
                return event
        self._delivered.others = []
        name, end = await self._next_claim_or_end()
        if name == "claim":
            return name, end
        if self._is_volatile or self._has_other_files() or self._has_other_variables():
            return name, None
        if self._is_own(end, data):
            return name, end
        for made in self._calls:
            if not await made.repeat(None, self._variable, self._blocking):
                return name, None
        # Only observations can differ for the same inputs.
        return name, end if self.request["class"] == "observed" else None

    def _has_other_files(self) -> bool:
        return any(
            read_locally(self.request["dir"], read["kind"], read["path"]).get("value") != value
            for read, value in self._reads
            if "path" in read
        )

    def _has_other_variables(self) -> bool:
        variables = (read for read, _ in self._reads if read["kind"] == "env")
        return any(self._variable(read["name"]) != read["value"] for read in variables)

    def _is_own(self, end: dict[str, Any], data: Any) -> bool:
        """Whether another run is known to have the items and the result of this one."""
        other, own = [self._delivered.others, end.get("value")], [self._items, data]
        return "value" in end and to_json(other) == to_json(own)

    async def _claim_again(self, watch: _resume.Watch) -> Connection:
        """An ordinary call would wait for resumed ones, and a peer would pay meanwhile."""
        while watch.wind_down():
            await self.sleep(_resume.CHECK_SECONDS)
        if resumed := watch.end():
            resumed.set_blocking(self._blocking)
            return resumed
        return await _node.post("/v1/calls", self._body(is_resumed=True), self._blocking)

    async def _check_secrets(self, address: _http.Address) -> None:
        """For a call that goes on a tape. The function may have loaded a key itself."""
        if (found := _models.secrets(os.environ)) != self._secrets:
            body = to_json({"env": found, "policy": "replay"})
            await (await _http.post(address, "/proxy/sessions", body, self._blocking)).json()
        keys = {it for name, it in found.items() if it and name.endswith("_API_KEY")}
        for name, it in self.tool.signature.bind(*self._args, **self._kwargs).arguments.items():
            if type(it) is str and it in keys and name in self.tool.keyed and self.is_memoised:
                warn_once(
                    f"a replay of `{self.tool.name}` needs the same API key, since that is an "
                    f'argument; add `ignore=["{name}"]`'
                )

    async def _commit(self, data: Any) -> Any:
        if self._claim and self._is_taped():
            await self._check_secrets(self._claim[0])
        if self._is_volatile:
            await self._tell("read", {"kind": "volatile"}, self._blocking)
        await self._tell(f"commit?{self.pauses.query()}", {"value": data}, self._blocking)
        if self._response is None:
            return None
        name, end = await self._next_claim_or_end()
        return end if name == "end" else None

    async def _next_claim_or_end(self) -> tuple[str, Any]:
        while (event := await self._event())[0] == "item":
            pass
        return event

    async def _forget_replaced(self) -> None:
        """The node takes an abandoned refresh for a failed one, and keeps the old answer. So it
        ends as a volatile one, if it can. A node of version 0.1, which gives no tickets, keeps the
        answer after that too."""
        if self._parked:
            (self._claim, self._response), self._parked = self._parked, None
            self._is_volatile = True
            with contextlib.suppress(Error):
                self._has_given_up = not await self._commit(None)
        is_unrecorded = self._has_given_up or (self._is_volatile and not self._ticket)
        if not (self._is_refresh() and is_unrecorded):
            return
        try:
            await self._forget()
        except Error as error:
            warn_once(f"an older answer of `{self.tool.name}` may outlive its refresh: {error}")
