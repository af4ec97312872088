"""Wasm programs with files, limits and a choice of machine."""

import asyncio
import contextlib
import json
import os
import pickle
import threading
from multiprocessing.pool import ThreadPool
from pathlib import Path

import pytest
from support import ROOT, evalmesh_command, ran

import evalmesh
from evalmesh import Input

ENDINGS = ROOT / "tests/fixtures/endings.wasm"
COMPRESS = ROOT / "examples/guests/compress.wasm"
CRC = ROOT / "examples/guests/crc32c.wasm"
BEFORE = b"before\n"


def test_files_go_in_and_out(node):
    content = os.urandom(200_000)
    packed = evalmesh.run(COMPRESS, ["pack", "$bytes"], stdin=content).files["$bytes"]
    Path("packed").write_bytes(packed)
    first = evalmesh.run(COMPRESS, ["unpack", "a", "b"], files={"a": packed})
    hit = asyncio.run(evalmesh.arun(COMPRESS, ["unpack", "a", "b"], files={"/a": Path("packed")}))
    assert first.files == hit.files == {"b": content}
    assert (first.origin, hit.origin) == ("computed", "memory")


def test_a_directory_is_read_only_and_current(node):
    Path("d").mkdir()
    Path("d/out").symlink_to(CRC)
    Path("d/a").write_text("987654321")
    with pytest.warns(evalmesh.CacheWarning, match="leads out of the directory"):
        assert evalmesh.run(CRC, ["d/out"], dirs={"d": "d"}).status != 0
    assert evalmesh.run(ENDINGS, entry="exit", dirs={"d": "d"}).files == {}
    assert evalmesh.run(ENDINGS, entry="exit", files={"d/a": ""}).files == {"d/a": BEFORE}
    Path("d/a").write_text("123456789")
    assert evalmesh.run(CRC, ["d/a"], dirs={"d": "d"}).stdout == b"e3069283  9  d/a\n"


@pytest.mark.parametrize(
    ("entry", "limit", "bound"),
    [("spin", "cpu", 0.1), ("grow", "memory", 1 << 20), ("flood", "output", 70_000)],
)
def test_a_limit_has_its_name_and_the_output_so_far(node, entry, limit, bound):
    seen = []
    with pytest.raises(evalmesh.LimitExceeded) as raised:
        evalmesh.run(ENDINGS, entry=entry, on_output=lambda *it: seen.append(it), **{limit: bound})
    assert b"".join(data for channel, data in seen if channel == "stdout") == raised.value.stdout
    [mapped] = evalmesh.map(ENDINGS, [Input()], entry=entry, **{limit: bound})
    for error in (raised.value, mapped, pickle.loads(pickle.dumps(mapped))):
        assert (error.kind, error.limit, error.stderr) == ("node", limit, BEFORE)
        assert error.stdout == BEFORE * (9_999 if entry == "flood" else 1)


def test_calls_of_one_request_each_get_the_output_of_their_limit(node):
    for lines in (9_000, 10):
        errors = evalmesh.map(ENDINGS, [Input()] * 10, entry="flood", output=7 * (lines + 1))
        assert {error.stdout for error in errors} == {BEFORE * lines}


@pytest.mark.parametrize("on", [None, "here"])
def test_a_limit_holds_once_the_caller_without_one_has_left(node, on):
    async def watched(**limits):
        printed = asyncio.Event()
        run = evalmesh.arun(ENDINGS, entry="spin", on_output=lambda *_: printed.set(), **limits)
        task = asyncio.create_task(run)
        await printed.wait()
        return task

    async def both():
        first, second = await watched(), await watched(cpu=0.1, timeout=60, on=on)
        first.cancel()
        await second

    with pytest.raises(evalmesh.LimitExceeded, match="processor time"):
        asyncio.run(both())


def test_a_path_that_means_another_file_to_the_node_is_refused(node):
    with pytest.raises(evalmesh.Error, match="another file system"):
        evalmesh.run(CRC, ["a"], files={"a": Path("/proc/self/cmdline")})


def test_paths_that_would_give_other_files_are_refused(node):
    with pytest.raises(evalmesh.Error, match="two spellings"):
        evalmesh.run(CRC, files={"a": "1", "/a": "2"})
    with pytest.raises(evalmesh.Error, match="is empty"):
        evalmesh.run(CRC, dirs={"d": ""})
    with pytest.raises(evalmesh.Error, match="one path twice"):
        next(evalmesh.map(CRC, (Input(files={"a": CRC}) for _ in "ab")))


@pytest.mark.parametrize("in_thread", [False, True])
def test_a_tool_that_gives_a_path_to_a_program_is_not_stale(node, in_thread):
    def run():
        return evalmesh.run(CRC, ["a"], files={"a": Path("a")}).stdout

    @evalmesh.tool(pure=True, version=1, key=in_thread)
    def checksum():
        with ThreadPool(1) as pool:
            return pool.apply(run) if in_thread else run()

    Path("a").write_text("1")
    with pytest.warns(evalmesh.CacheWarning, match="gives paths to a program"):
        first = checksum()
    Path("a").write_text("2")
    assert checksum() != first


def test_a_tool_runs_again_when_its_module_changes(node):
    @evalmesh.tool(pure=True, version=1)
    def output():
        ran.append(1)
        return evalmesh.run("m.wasm", stdin="123456789").stdout

    for module in (CRC, CRC.with_name("compress.wasm"), CRC):
        Path("m.wasm").write_bytes(module.read_bytes())
        assert output() == evalmesh.run(module, stdin="123456789").stdout
    assert len(ran) == 2


def test_a_program_is_no_input_that_makes_a_plain_tool_cached(node):
    @evalmesh.tool(version=1)
    def plain(module):
        ran.append(1)
        return evalmesh.run(module, entry="exit").status

    with pytest.warns(evalmesh.CacheWarning, match="reads nothing"):
        plain(str(ENDINGS))
    plain(str(ENDINGS))
    assert len(ran) == 2


@pytest.mark.filterwarnings("ignore:.*it changes its directory")
@pytest.mark.parametrize("is_nested", [False, True])
def test_a_tool_that_changes_its_directory_follows_the_module_there(node, is_nested):
    @evalmesh.tool(pure=True, version=1)
    def inner():
        return evalmesh.run("m.wasm", stdin="text").stdout

    @evalmesh.tool(pure=True, version=1, key=None)
    def outer(is_nested):
        os.chdir("tree")
        try:
            return inner() if is_nested else evalmesh.run("m.wasm", stdin="text").stdout
        finally:
            os.chdir("..")

    os.mkdir("tree")
    Path("m.wasm").write_bytes(CRC.read_bytes())
    for module in (CRC, COMPRESS):
        Path("tree/m.wasm").write_bytes(module.read_bytes())
        assert outer(is_nested) == evalmesh.run(module, stdin="text").stdout


def test_a_function_of_numbers_is_called(node):
    assert evalmesh.run(CRC.with_name("queens.wasm"), ["6"], entry="queens").stdout == b"4\n"


def test_a_tool_that_catches_a_limit_is_not_cached(node):
    @evalmesh.tool(pure=True, version=1)
    def attempt(module):
        ran.append(1)
        [error] = evalmesh.map(module, [Input()], entry="grow", memory=1 << 20)
        return error.limit

    assert [attempt(ENDINGS.read_bytes()) for _ in "ab"] == ["memory", "memory"]
    assert len(ran) == 2


@pytest.mark.filterwarnings("ignore:the result of `attempt` is not cached")
@pytest.mark.parametrize("way", ["run", "map", "thread"])
def test_a_tool_that_gives_up_on_a_program_is_not_cached(node, way):
    @evalmesh.tool(pure=True, version=1)
    async def attempt(module, way):
        ran.append(1)
        if way == "run":
            work = evalmesh.arun(module, entry="spin")
        elif way == "map":
            work = anext(evalmesh.amap(module, [Input()], entry="spin"))
        else:
            spin = evalmesh.map(module, [Input()], entry="spin", timeout=0.5)
            work = asyncio.to_thread(list, spin)
        with contextlib.suppress(asyncio.TimeoutError):
            await asyncio.wait_for(work, 0.2)
        return "timed out"

    for _ in "ab":
        asyncio.run(attempt(ENDINGS.read_bytes(), way))
    assert len(ran) == 2


def test_a_tool_whose_program_runs_in_a_daemon_thread_is_not_cached(node):
    @evalmesh.tool(pure=True, version=1)
    def attempt(module):
        ran.append(1)
        thread = threading.Thread(target=evalmesh.run, args=[module], daemon=True)
        thread.start()
        thread.join()

    with pytest.warns(evalmesh.CacheWarning, match="a daemon thread"):
        attempt(CRC.read_bytes())
    attempt(CRC.read_bytes())
    assert len(ran) == 2


def test_a_tool_whose_timeout_does_not_expire_is_cached(node):
    @evalmesh.tool(pure=True, version=1)
    async def attempt(module):
        ran.append(1)
        return (await asyncio.wait_for(evalmesh.arun(module, entry="exit"), 600)).stdout

    assert [asyncio.run(attempt(ENDINGS.read_bytes())) for _ in "ab"] == [BEFORE] * 2
    assert len(ran) == 1


def test_a_map_takes_its_arguments_when_it_is_called(node):
    files = {"a": "123456789"}
    outputs = evalmesh.map(CRC, [Input(["a"])], files=files)
    files["a"] = "other"
    assert next(outputs).stdout.startswith(b"e3069283")


def test_a_trap_raises_only_with_check(node):
    assert evalmesh.run(ENDINGS, entry="trap").trap == "unreachable executed"
    with pytest.raises(evalmesh.Trap, match="unreachable") as raised:
        evalmesh.run(ENDINGS, entry="trap", check=True)
    assert raised.value.stdout == BEFORE


def test_a_bad_input_of_a_map_leaves_the_others(node):
    async def outcomes():
        inputs = [Input(files={"a": it}) for it in (Path("missing"), "123456789")]
        return [it async for it in evalmesh.amap(CRC, inputs, ["a"])]

    error, output = asyncio.run(outcomes())
    assert error.kind == "invalid" and "missing" in str(error)
    assert output.stdout == b"e3069283  9  a\n"


def test_the_own_node_is_lost(mortal):
    with pytest.raises(evalmesh.NodeLost) as raised:
        evalmesh.run(ENDINGS, entry="spin", on_output=lambda *_: mortal())
    assert isinstance(raised.value, evalmesh.Unavailable) and raised.value.stdout == BEFORE


def test_a_tool_is_not_cached_if_only_its_lost_node_knew_who_ran_its_program(mortal):
    @evalmesh.tool(observed=True, version=1, key=None)
    def checksum():
        output = evalmesh.run(ENDINGS, entry="exit")
        mortal()
        return output.stdout

    with pytest.warns(evalmesh.CacheWarning, match="whose answers"):
        assert checksum() == BEFORE
    assert checksum.answer().origin == "computed"
    assert checksum.answer().origin != "computed"


def test_a_peer_computes_reaches_a_limit_and_is_lost(data, mortal, new_data, monkeypatch):
    peer = json.loads(evalmesh_command("status", "--format", "json"))["node"]
    monkeypatch.setenv("EVALMESH_DATA", new_data())
    evalmesh_command("join", stdin=evalmesh_command("invite", "--data", data))
    assert evalmesh.run(ENDINGS, entry="exit", on=peer).origin == "peer"
    shown = evalmesh_command("run", "--json", "--on", peer, "--entry", "rename", ENDINGS)
    assert json.loads(shown)["peer"] == peer
    [error] = evalmesh.map(ENDINGS, [Input()], entry="grow", memory=1 << 20, on=peer)
    assert (error.limit, error.stdout) == ("memory", BEFORE)
    with pytest.raises(evalmesh.NodeLost) as raised:
        evalmesh.run(ENDINGS, entry="spin", on=peer, on_output=lambda *_: mortal())
    assert raised.value.stdout == BEFORE
    assert evalmesh.run(ENDINGS, entry="exit", on=peer).stdout == BEFORE
    with pytest.raises(evalmesh.Error, match="no connected node is called `typo`"):
        evalmesh.run(ENDINGS, entry="exit", on="typo")
