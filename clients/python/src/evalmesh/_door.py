"""The node of one pytest process, and the choice of the tape that a call belongs to.

A client keeps the base URL that it was made with, which may be a provider's or an earlier test's.
So each request is redirected as it is sent: to the tape that is in use, or else to its own server.
"""

import asyncio
import concurrent.futures
import contextlib
import importlib
import json
import multiprocessing.pool
import os
import subprocess
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from typing import Any

from . import _models, _node, _pools, _wrapping
from ._errors import Unavailable
from ._tapes import MAY_BE_URL, Sessions, Tape

# How long the answers that their callers have left may take to end, and then to be stored.
_ANSWER_SECONDS, _EXIT_SECONDS = 10, 2


class Door:
    """A node in memory, which exits when its standard input is closed."""

    def __init__(self) -> None:
        command = [_node.program(), "api", "--memory", "--format", "json"]
        self._node = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert self._node.stdout
        if not (line := self._node.stdout.readline()):
            self._node.communicate()
            raise Unavailable(f"`{' '.join(command)}` failed")
        door = json.loads(line)
        self.sessions = Sessions(door["url"], door["token"])
        # The last one is in use.
        self._tapes: list[Tape] = []
        # The tapes of the wider fixtures that are set up. Their child processes may still run.
        self.fixtures: list[Tape] = []
        # Those of them that the running test uses without a tape.
        self._live: list[Tape] = []
        # The tape of the test or fixture for which a thread works.
        self._owners = weakref.WeakKeyDictionary[threading.Thread, "Tape | None"]()
        self._is_changing_variables = False
        self._patches = contextlib.ExitStack()
        self._outer_redirect, _models.redirect = _models.redirect, self._redirect
        self._patch(subprocess.Popen, "__init__", self._start_process)
        self._patch(threading.Thread, "start", self._start_thread)
        self._patch(concurrent.futures.ThreadPoolExecutor, "submit", self._submit)
        self._patch(asyncio.BaseEventLoop, "call_soon_threadsafe", self._give_to_loop)
        _pools.in_use.append(self._tapes)
        self._patch(concurrent.futures.ProcessPoolExecutor, "submit", self._give_to_process)
        for name in ("apply_async", "_map_async", "imap", "imap_unordered"):
            self._patch(multiprocessing.pool.Pool, name, self._give_to_process)
        self._patch(multiprocessing.process.BaseProcess, "start", self._start_worker)
        clients = [("anthropic", "Anthropic"), ("anthropic", "AsyncAnthropic")]
        methods: _wrapping.Methods = {it: {"_validate_headers": self._check_key} for it in clients}
        methods["joblib.externals.loky", "ProcessPoolExecutor"] = {"submit": self._give_to_process}
        _wrapping.Wrapping(methods).install()
        self._patch(type(os.environ), "clear", self._clear_variables)
        self._patch(type(os.environ), "__setitem__", self._change_variable)
        self._patch(type(os.environ), "__delitem__", self._change_variable)
        self._patch(type(os.environ), "setdefault", self._set_default)
        with contextlib.suppress(ImportError, AttributeError):
            loader = importlib.import_module("dotenv.main").DotEnv
            self._patch(loader, "set_as_environment_variables", self._load)

    def close(self) -> None:
        self._patches.close()
        # The calls of a thread that outlives its test must fail, rather than reach a model.
        if not any(tape and thread.is_alive() for thread, tape in list(self._owners.items())):
            _models.redirect = self._outer_redirect
        with self._node:
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._node.communicate(timeout=_EXIT_SECONDS)
            # A forked child of a test may still hold the pipe.
            self._node.terminate()

    def counts(self) -> Any:
        return self.sessions.post("/proxy/summary", {})

    def final_counts(self) -> Any:
        """The counts after the answers that are still being recorded have ended."""
        deadline = time.monotonic() + _ANSWER_SECONDS
        while (counts := self.counts())["unfinished"] and time.monotonic() < deadline:
            time.sleep(0.05)
        return counts

    @contextlib.contextmanager
    def using(self, tape: Tape) -> Iterator[None]:
        _models.install()
        _models.tell_secrets(self.sessions.url, self.sessions.token, anew=True)
        with self._without_variables():
            self._tapes.append(tape)
        try:
            self._divert(self.fixtures, tape.run)
            yield
        finally:
            with self._without_variables():
                self._tapes.remove(tape)
            self._divert(self.fixtures, self._tapes[-1].run if self._tapes else None)

    @contextlib.contextmanager
    def untaped(self, fixtures: list[str]) -> Iterator[None]:
        """Lets the threads and child processes of these fixtures reach their own servers."""
        tapes = self._live = [it for it in self.fixtures if it.fixture in fixtures]
        if tapes:
            session = self.sessions.post("/proxy/sessions", {"policy": "disabled", "env": {}})
            self._divert(tapes, session["env"]["OPENAI_BASE_URL"])
        try:
            yield
        finally:
            self._live = []
            self._divert(tapes, None)

    def _divert(self, tapes: list[Tape], run: str | None) -> None:
        if tapes:
            urls = [url for tape in tapes for url in tape.base_urls()]
            self.sessions.post("/proxy/divert", {"from": urls, "to": run})

    def _tape(self) -> Tape | None:
        """The tape in use. Without one, a thread that outlives its test keeps that test's."""
        own = self._owners.get(threading.current_thread())
        if own and own.fixture and (own in self._live or own not in self.fixtures):
            own = None
        return next(reversed(self._tapes), own)

    def _redirect(self, url: str) -> str:
        if tape := self._tape():
            tape.update()
            # If the node is gone, a request for a model says so. Other requests do not need it.
            with contextlib.suppress(Unavailable):
                _models.tell_secrets(self.sessions.url, self.sessions.token)
        return self.sessions.redirect(url, tape)

    def _patch(self, owner: type, name: str, hook: Callable[..., Any]) -> None:
        """Calls a hook in place of a method. Its first argument is that method."""
        method = getattr(owner, name)
        setattr(owner, name, _wrapping.wrap(method, hook))
        self._patches.callback(setattr, owner, name, method)

    def _start_process(self, start: Any, *args: Any, **kwargs: Any) -> None:
        if tape := self._tape():
            env = dict(os.environ if kwargs.get("env") is None else kwargs["env"])
            kwargs["env"] = tape.for_child(env)
            with contextlib.suppress(Unavailable):
                named = {os.fsdecode(name): it for name, it in env.items()}
                _models.tell_secrets(self.sessions.url, self.sessions.token, env=named)
        start(*args, **kwargs)

    def _start_thread(self, start: Any, thread: threading.Thread) -> None:
        self._owners[thread] = self._tape()
        start(thread)

    def _submit(self, submit: Any, pool: Any, function: Any, /, *args: Any, **kwargs: Any) -> Any:
        """The thread of a pool works for whoever has submitted its task."""
        owner = self._tape()

        def task() -> Any:
            self._owners[threading.current_thread()] = owner
            return function(*args, **kwargs)

        return submit(pool, task)

    def _give_to_loop(self, give: Any, loop: Any, /, *args: Any, **kwargs: Any) -> Any:
        """An event loop in another thread works for the test that has last given it work."""
        if threading.current_thread() is threading.main_thread():
            for thread in list(self._owners):
                if thread.ident == loop._thread_id:
                    self._owners[thread] = self._tape()
        return give(loop, *args, **kwargs)

    def _give_to_process(self, give: Any, pool: Any, /, *args: Any, **kwargs: Any) -> Any:
        if isinstance(pool, multiprocessing.pool.ThreadPool) or self._node.returncode is not None:
            return give(pool, *args, **kwargs)
        function, *rest = args or [kwargs.pop("func" if "func" in kwargs else "fn")]
        return give(pool, _pools.Task.of(function, self.sessions, self._tape()), *rest, **kwargs)

    def _start_worker(self, start: Any, process: Any) -> None:
        """The child of a fork server has the variables with which that server was started."""
        method = getattr(process, "_start_method", None) or multiprocessing.get_start_method()
        if method != "fork" and getattr(process, "_target", None):
            process._target = _pools.Task.of(process._target, self.sessions, self._tape())
        start(process)

    def _check_key(self, check: Any, *args: Any, **kwargs: Any) -> None:
        """Anthropic's client can be made without a key, and so may have got no placeholder."""
        if not (tape := self._tape()) or not tape.is_replay:
            check(*args, **kwargs)

    def _clear_variables(self, clear: Any, environ: Any) -> None:
        """The tools of a test stay on its tape under `patch.dict(os.environ, clear=True)`."""
        clear(environ)
        if environ is os.environ and self._tapes:
            environ.update(self._tapes[-1].for_tools)

    def _change_variable(self, change: Any, environ: Any, name: str, *value: str) -> None:
        change(environ, name, *value)
        is_of_program = environ is os.environ and not self._is_changing_variables
        if is_of_program and self._tapes and MAY_BE_URL.search(name):
            self._tapes[-1].export()

    def _set_default(self, set_default: Any, environ: Any, key: str, value: str) -> Any:
        if environ is os.environ and self._tapes and self._tapes[-1].shows(key):
            self._load(set_default, environ, key, value)
        return set_default(environ, key, value)

    def _load(self, load: Any, *args: Any) -> Any:
        """Runs a loader of settings, which would skip what a tape has set. Later tests need it."""
        with self._without_variables():
            return load(*args)

    @contextlib.contextmanager
    def _without_variables(self) -> Iterator[None]:
        """Gives the program its own environment for a while."""
        if self._is_changing_variables:
            yield
            return
        self._is_changing_variables = True
        try:
            for tape in self._tapes[-1:]:
                tape.hide()
            yield
        finally:
            try:
                for tape in self._tapes[-1:]:
                    tape.show()
            finally:
                self._is_changing_variables = False
