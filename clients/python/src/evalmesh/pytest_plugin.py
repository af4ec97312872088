"""Gives each test that is marked with `tape` a file of recorded tool calls and model calls."""

import contextlib
import functools
import hashlib
import inspect
import itertools
import os
import re
from collections import Counter
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import Any

import pytest

from . import _source
from ._door import Door
from ._project import is_installed
from ._tapes import PLACEHOLDER_KEY, Tape, variables

# The modes of VCR, and their policies.
_POLICIES = {
    "none": "replay",
    "once": "once",
    "new_episodes": "normal",
    "all": "write-only",
    "rewrite": "normal",
}
_OPTION, _OWN_OPTION = "--record-mode", "--evalmesh-record-mode"
_KEYS = ("OPENAI_API_KEY", "ANTHROPIC_API_KEY", "AZURE_OPENAI_API_KEY", "GEMINI_API_KEY")
_MAX_NAME = 120
_TAPE = pytest.StashKey[Path]()
_FIXTURES = pytest.StashKey[list[str]]()
_DOOR = pytest.StashKey[Door]()
# Whether pytest runs under `evalmesh tape --policy replay`.
_IS_IN_REPLAY = pytest.StashKey[bool]()
# How many calls that could not be stored have failed a test.
_FAILURES = pytest.StashKey[int]()
# What the nodes have counted. With xdist, each worker has one.
_SUMMARIES = pytest.StashKey[list[dict[str, Any]]]()


def pytest_addoption(parser: pytest.Parser, pluginmanager: pytest.PytestPluginManager) -> None:
    parser.getgroup("evalmesh").addoption(
        _OWN_OPTION,
        choices=list(_POLICIES),
        help=f"the same as {_OPTION}, for a project that has its own option of that name",
    )
    # If a `conftest.py` loads this plugin, the hook below is not called any more.
    if any(name.endswith("conftest.py") for name, _ in pluginmanager.list_name_plugin()):
        _add_option(parser)


@pytest.hookimpl(wrapper=True, trylast=True)
def pytest_load_initial_conftests(
    early_config: pytest.Config, parser: pytest.Parser, args: list[str]
) -> Generator[None]:
    # The value of an option that is not defined yet was taken for a path.
    paths = early_config.known_args_namespace.file_or_dir
    for option, value in itertools.pairwise(args):
        if option == _OPTION and value in paths and not os.path.exists(value.partition("::")[0]):
            paths.remove(value)
    try:
        yield
    except Exception as error:
        if not (keys := _keys_for(str(error))) or not _has_tapes(early_config):
            raise
        with variables(keys):
            early_config.pytest_load_initial_conftests(early_config)
    # pytest allows only one definition, and a later `conftest.py` may have another.
    if any(it.partition("=")[0] in (_OPTION, "--help", "-h") for it in args):
        _add_option(parser)


def _add_option(parser: pytest.Parser) -> None:
    """Defines the option, unless the project or a plugin such as pytest-recording has."""
    groups = [*parser._groups, parser._anonymous]
    if not any(_OPTION in option.names() for group in groups for option in group.options):
        parser.getgroup("evalmesh").addoption(
            _OPTION,
            choices=list(_POLICIES),
            help="whether tests with the mark `tape` may record calls (default: none, only replay)",
        )


def _mode(config: pytest.Config) -> str:
    shared = None if config.stash.get(_IS_IN_REPLAY, False) else config.getoption(_OPTION, None)
    mode = str(config.getoption(_OWN_OPTION, None) or getattr(shared, "value", shared))
    # A project's own option may have other values.
    return mode if mode in _POLICIES else "none"


def pytest_configure(config: pytest.Config) -> None:
    config.stash[_IS_IN_REPLAY] = os.environ.get("EVALMESH_TAPE_POLICY") == "replay"
    config.addinivalue_line(
        "markers",
        "tape(path=None, upstreams=None): replays the test's tool and model calls from a file",
    )


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    """Imports a module again with placeholders if it makes a client, and there is no API key.

    To set them beforehand would run the tests that are skipped without a key.
    """
    report = yield
    if not report.failed or not (keys := _keys_for(report.longreprtext)):
        return report
    source = collector.path.read_bytes() if collector.path.is_file() else b""
    if not re.search(rb"mark\.tape|evalmesh_tape", source) and not _has_tapes(collector.config):
        return report
    with variables(keys):
        again: pytest.CollectReport = collector.ihook.pytest_make_collect_report(
            collector=collector
        )
    return again


def _keys_for(error: str) -> dict[str, str]:
    """The placeholders that may mend an error."""
    if not re.search("api[ _]key", error, re.IGNORECASE):
        return {}
    named = [name for name in _KEYS if re.search(rf"\b{name}", error)]
    return {name: PLACEHOLDER_KEY for name in named or _KEYS if not os.environ.get(name)}


def _has_tapes(config: pytest.Config) -> bool:
    return any(any(config.rootpath.glob("*/" * depth + "tapes/*/*.jsonl")) for depth in range(4))


@pytest.hookimpl(wrapper=True)
def pytest_fixture_setup(
    fixturedef: "pytest.FixtureDef[Any]", request: pytest.FixtureRequest
) -> Generator[None, object, object]:
    """Gives a fixture of wider scope a tape of its own, if a test with a tape uses it.

    On the tape of the first such test, its calls would be missing when another test runs alone.
    """
    test = fixturedef.scope != "function" and _taped_user(fixturedef.argname, request)
    if not test:
        return (yield)
    home = request.node.path
    if not home.is_file():
        home = Path(inspect.getfile(inspect.unwrap(fixturedef.func)))
        if "site-packages" in home.parts or not home.is_relative_to(request.config.rootpath):
            home = request.config.rootpath / "conftest.py"
    path = home.parent / "tapes" / home.stem / _safe(_instance_name(fixturedef, request))
    tape = _open(test, path, fixturedef.argname)
    door = request.config.stash[_DOOR]
    door.fixtures.append(tape)
    request.addfinalizer(lambda: door.fixtures.remove(tape))
    # A factory adds finalizers at any time.
    add = request.addfinalizer
    vars(request)["addfinalizer"] = lambda finalizer: add(door.using(tape)(finalizer))
    with door.using(tape):
        return (yield)


def _instance_name(fixture: "pytest.FixtureDef[Any]", request: pytest.FixtureRequest) -> str:
    """A fixture is set up anew for each class, and for each parameter that it depends on."""
    test, needed = request._pyfuncitem, [fixture.argname]
    for name in needed:
        for definition in test._fixtureinfo.name2fixturedefs.get(name, ()):
            needed += [it for it in definition.argnames if it not in needed]
    name = ".".join([*_classes_around(request.node), fixture.argname])
    # It may override others of its name.
    namesakes = [
        it
        for it in test._fixtureinfo.name2fixturedefs.get(fixture.argname, ())
        if it.scope == fixture.scope and not is_installed(inspect.getfile(inspect.unwrap(it.func)))
    ]
    if fixture in namesakes:
        name += "+" * namesakes.index(fixture)
    elif namesakes:
        name += "-"
    given = test.callspec.params if hasattr(test, "callspec") else {}
    for it in sorted(given.keys() & needed):
        is_plain = isinstance(given[it], str | int | float) and not os.path.isabs(str(given[it]))
        name += f"[{given[it] if is_plain else test.callspec.indices[it]}]"
    return f"fixture-{name}"


def _taped_user(name: str, request: pytest.FixtureRequest) -> pytest.Item | None:
    """A test with a tape that uses the fixture which is being set up."""
    # The present test may have asked for it with `getfixturevalue`.
    present = request._pyfuncitem
    for test in itertools.chain([present], request.session.items):
        if _has_tape(test) and (
            test is present or request.node in test.listchain() and name in _fixtures_of(test)
        ):
            return test
    return None


def _fixtures_of(test: Any) -> list[str]:
    """With those that its parameters or the texts in its code name, as for `getfixturevalue`."""
    if (names := test.stash.get(_FIXTURES, None)) is not None:
        return list(names)
    place = test if pytest.version_tuple >= (8, 1) else test.nodeid
    found = list(getattr(test, "fixturenames", ()))
    given = list(test.callspec.params.values()) if hasattr(test, "callspec") else []

    def add_named_by(function: Any) -> None:
        code = getattr(inspect.unwrap(function), "__code__", None)
        if code and "getfixturevalue" in (uses := _source.uses(code)).names:
            texts = {it for it in (*given, *uses.texts) if type(it) is str}
            found.extend(texts - {*found})

    add_named_by(getattr(test, "function", None))
    static = {*getattr(test, "fixturenames", ())}
    for name in found:
        for fixture in test.session._fixturemanager.getfixturedefs(name, place) or ():
            add_named_by(fixture.func)
            found += [] if name in static else {*fixture.argnames} - {*found}
    test.stash[_FIXTURES] = found
    return found


def _has_tape(test: pytest.Item) -> bool:
    names = getattr(test, "fixturenames", ())
    return bool(test.get_closest_marker("tape")) or "evalmesh_tape" in names


@pytest.fixture(autouse=True)
def _evalmesh_mark(request: pytest.FixtureRequest) -> Iterator[None]:
    """Starts the tape before the test's other fixtures, whatever their order."""
    with contextlib.ExitStack() as stack:
        if _has_tape(request.node):
            request.getfixturevalue("evalmesh_tape")
        elif door := request.config.stash.get(_DOOR, None):
            stack.enter_context(door.untaped(_fixtures_of(request.node)))
        yield


@pytest.fixture
def evalmesh_tape(request: pytest.FixtureRequest) -> Iterator[Path]:
    """The path of the test's tape. Tools and the SDKs of model providers use it meanwhile."""
    default = Path("tapes", request.path.stem, _file_name(request.node))
    path = request.path.parent / (_mark_of(request.node)[0] or default)
    request.node.stash[_TAPE] = path
    tape = _open(request.node, path)
    with request.config.stash[_DOOR].using(tape):
        yield path


@functools.cache
def _policy_for(_: Door, path: Path, mode: str) -> str:
    """Prepares a tape at its first use by a node. All its calls record, or all replay."""
    if mode == "rewrite":
        path.unlink(missing_ok=True)
    if mode == "once":
        has_calls = path.is_file() and b"\n" in path.read_bytes().strip()
        return "replay" if has_calls else "normal"
    return _POLICIES[mode]


def _open(test: pytest.Item, path: Path, fixture: str | None = None) -> Tape:
    config = test.config
    if _DOOR not in config.stash:
        config.stash[_DOOR] = Door()
        config.add_cleanup(config.stash[_DOOR].close)
    dirs = [test.path.parent, config.invocation_params.dir]
    policy = _policy_for(config.stash[_DOOR], path, _mode(config))
    return Tape(config.stash[_DOOR].sessions, path, policy, _mark_of(test)[1], dirs, fixture)


def _mark_of(test: pytest.Item) -> tuple[str | os.PathLike[str] | None, dict[str, str]]:
    def read(
        path: str | os.PathLike[str] | None = None, upstreams: dict[str, str] | None = None
    ) -> tuple[str | os.PathLike[str] | None, dict[str, str]]:
        return path, upstreams or {}

    mark = test.get_closest_marker("tape")
    return read(*mark.args, **mark.kwargs) if mark else read()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if _TAPE not in item.stash or _DOOR not in item.config.stash:
        return report
    stash, mode = item.config.stash, _mode(item.config)
    if report.failed and mode in ("none", "once"):
        hint = f"{item.stash[_TAPE]}\nTo record missing calls, use --record-mode=new_episodes."
        report.sections.append(("evalmesh tape", hint))
    if report.when != "setup" and mode != "none":
        counts = stash[_DOOR].counts()
        if report.passed and counts["failures"] > stash.get(_FAILURES, 0):
            report.outcome = "failed"
            report.longrepr = f"evalmesh: a call is not on the tape: {counts['last_failure']}"
        stash[_FAILURES] = counts["failures"]
    return report


@pytest.hookimpl(trylast=True)
def pytest_sessionfinish(session: pytest.Session) -> None:
    if door := session.config.stash.get(_DOOR, None):
        summary = door.final_counts() | {"notes": sorted(door.sessions.notes)}
        session.config.stash.setdefault(_SUMMARIES, []).append(summary)
        getattr(session.config, "workeroutput", {})["evalmesh"] = summary


@pytest.hookimpl(optionalhook=True)
def pytest_testnodedown(node: Any) -> None:
    """Takes the counts of a worker of xdist."""
    if summary := getattr(node, "workeroutput", {}).get("evalmesh"):
        node.config.stash.setdefault(_SUMMARIES, []).append(summary)


def pytest_terminal_summary(terminalreporter: Any, config: pytest.Config) -> None:
    if summaries := config.stash.get(_SUMMARIES, None):
        for note in sorted({note for it in summaries for note in it["notes"]}):
            terminalreporter.write_line(f"evalmesh: {note}")
        terminalreporter.write_line(f"evalmesh: {_summary(summaries)}")


def _summary(summaries: list[dict[str, Any]]) -> str:
    """The line with which `evalmesh tape` ends too."""
    names = ("requests", "hits", "misses", "tokens_saved")
    requests, hits, misses, tokens = (sum(it[name] for it in summaries) for name in names)
    if not requests + hits + misses:
        return "no request came; a program that sets its own base URL is not recorded"
    line = f"{hits} hit{'s' * (hits != 1)}, {misses} miss{'es' * (misses != 1)}"
    line += f", {tokens} tokens saved"
    unrecorded = sum((Counter(it["unrecorded"]) for it in summaries), Counter[str]())
    unrecorded += Counter({"the answer had not ended": sum(it["unfinished"] for it in summaries)})
    line += "".join(f"; {calls} not recorded: {why}" for why, calls in sorted(unrecorded.items()))
    return line if requests else f"{line}; no request for a model came"


def _classes_around(node: Any) -> list[str]:
    return [it.name for it in node.listchain() if isinstance(it, pytest.Class)]


def _file_name(test: Any) -> str:
    return _safe(".".join([*_classes_around(test), test.name]))


def _safe(name: str) -> str:
    safe = re.sub(r"[^A-Za-z0-9_.\[\]=+,-]", "_", name)[:_MAX_NAME]
    if safe != name:
        safe += "-" + hashlib.sha256(name.encode()).hexdigest()[:8]
    return safe + ".jsonl"
