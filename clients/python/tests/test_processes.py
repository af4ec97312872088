"""Threads, forks, workers, and nodes that are absent or die."""

import asyncio
import json
import multiprocessing
import os
import signal
import subprocess
import threading
import time
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from pathlib import Path

import pytest
from support import PROGRAM, evalmesh_command, python, ran

import evalmesh
from evalmesh import Call, tool


@tool(observed=True)
def pid_for(key: object) -> list[object]:
    ran.append(key)
    time.sleep(0.01)
    return [key, os.getpid()]


def test_threads_share_one_run(node):
    keys = [f"thread {n % 4}" for n in range(200)]
    with ThreadPoolExecutor(16) as pool:
        assert [key for key, _ in pool.map(pid_for, keys)] == keys
    assert len(ran) == 4


@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_children_have_connections_of_their_own(node, method):
    keys = [f"{method} {n % 20}" for n in range(200)]
    assert pid_for(keys[0]) == [keys[0], os.getpid()]
    with multiprocessing.get_context(method).Pool(2) as pool:
        results = pool.map(pid_for, keys, chunksize=1)
    assert results == [pid_for(key) for key in keys]
    assert len(ran) == 1


def test_a_child_does_not_keep_the_claim_of_a_parent_that_died(node):
    source = """
import os, sys, time
@evalmesh.tool(observed=True)
def orphaned():
    if not os.path.exists("child"):
        if child := os.fork():
            open("child", "w").write(str(child))
            os._exit(0)
        os.close(1)
        time.sleep(1000)
    return "second"
print(orphaned())
"""
    assert python(source) == ""
    try:
        assert python(source) == "second\n"
    finally:
        os.kill(int(Path("child").read_text()), signal.SIGKILL)


def test_dask_workers_share_through_their_nodes(fleet):
    source = f"""
import os
from distributed import Client, LocalCluster

@evalmesh.tool(observed=True)
def ask(n):
    with open("runs", "a") as runs:
        runs.write(".")
    return os.urandom(4).hex()

if __name__ == "__main__":
    cluster = LocalCluster(n_workers=2, threads_per_worker=2, dashboard_address=None)
    with cluster, Client(cluster) as client:
        answers = []
        for worker, data in zip(client.nthreads(), {fleet!r}):
            client.run(lambda: os.environ.update(EVALMESH_DATA=data), workers=[worker])
            futures = client.map(ask.sample(1), range(8), workers=[worker], pure=False)
            answers.append(client.gather(futures))
    print(answers[0] == answers[1], len(open("runs").read()))
"""
    assert python(source) == "True 8\n"


def test_the_node_is_started_and_started_again(data):
    assert pid_for.answer("restart").origin == "computed"
    evalmesh_command("stop")
    assert pid_for.answer("restart").origin == "disk"


@pytest.mark.parametrize("setting", ["EVALMESH", "EVALMESH_DATA", "EVALMESH_API_URL"])
def test_without_a_node_calls_are_plain(monkeypatch, setting):
    monkeypatch.setenv(setting, "http://127.0.0.1:1" if "URL" in setting else "/dev/null/absent")
    letters = tool(observed=True)(lambda: (yield from "ab"))
    with pytest.warns(evalmesh.CacheWarning, match="no node") as caught:
        assert [pid_for("a")[0], pid_for("a")[0], *letters()] == ["a", "a", "a", "b"]
    assert (sum("no node" in str(it.message) for it in caught), len(ran)) == (1, 2)
    with pytest.raises(evalmesh.Unavailable, match="cannot replay"):
        pid_for.options(policy="replay")("a")


def test_reads_are_the_same_without_a_node(node, monkeypatch):
    @tool(volatile=True)
    def read(call: Call, how: str, path: str) -> object:
        try:
            return getattr(call, how)(path)
        except OSError as error:
            return type(error).__name__

    for path in ["a.py", ".b.py", "c.txt", "d/e.py", "d/f/g.py"]:
        Path(path).parent.mkdir(exist_ok=True)
        Path(path).write_bytes(b"1\r\n")
    patterns = ["*", "*.py", "**/*.py", "d/**", "d/*/?.py", "*.{py,txt}", "[!a].*", "x/*", "c.txt"]
    cases = [("glob", it) for it in patterns]
    paths = [".", "d", "a.py", "absent", "../outside"]
    cases += [(how, it) for how in ("list", "exists", "read_text") for it in paths]
    expected = [read(*it) for it in cases]
    monkeypatch.setenv("EVALMESH_API_URL", "http://127.0.0.1:1")
    with pytest.warns(evalmesh.CacheWarning):
        assert [read(*it) for it in cases] == expected


@pytest.mark.parametrize("is_edited", [False, True])
def test_a_result_is_recorded_although_the_node_died(mortal, is_edited):
    @tool(observed=True, key=None)
    def paid(call: Call) -> str:
        ran.append(before := call.read_text("before"))
        if len(ran) == 1:
            mortal()
            Path("before").write_text("c" if is_edited else "a")
        return before + call.read_text("after")

    Path("before").write_text("a")
    Path("after").write_text("b")
    assert paid() == "ab"
    assert (paid(), len(ran)) == (("cb", 2) if is_edited else ("ab", 1))


def test_a_stream_is_recorded_although_the_node_died(mortal):
    @tool(observed=True, key=None)
    def paid():
        ran.append(1)
        yield "a"
        mortal()
        yield "b"

    assert [list(paid()), list(paid()), len(ran)] == [["a", "b"], ["a", "b"], 1]


def test_a_result_is_returned_if_no_node_comes_back(mortal, monkeypatch):
    @tool(observed=True, key=None)
    def paid() -> str:
        monkeypatch.setenv("EVALMESH", "/dev/null/absent")
        mortal()
        return "dear"

    with pytest.warns(evalmesh.CacheWarning, match="not cached"):
        assert paid() == "dear"


@pytest.mark.parametrize("deaths", [1, 2])
def test_a_run_is_still_shared_after_the_node_died(mortal, deaths):
    has_died, may_end = threading.Event(), threading.Event()

    @tool(observed=True, key=None)
    def paid() -> str:
        ran.append(1)
        if len(ran) == 1:
            mortal()
            has_died.set()
            may_end.wait()
        return "dear"

    with ThreadPoolExecutor() as pool:
        first = pool.submit(paid)
        has_died.wait()
        for death in range(deaths):
            if death:
                subprocess.run([PROGRAM, "stop"], check=True)
            # Nobody else has a reason to start the next node.
            while subprocess.run([PROGRAM, "api", "--no-daemon"], check=False).returncode != 0:
                time.sleep(0.05)
            time.sleep(1)
        second = pool.submit(paid)
        time.sleep(0.5)
        may_end.set()
        assert (first.result(), second.result(), len(ran)) == ("dear", "dear", 1)


def test_a_caller_that_waits_outlives_the_node(mortal):
    has_begun = threading.Event()

    @tool(observed=True, key=None)
    def paid() -> str:
        if not has_begun.is_set():
            has_begun.set()
            time.sleep(0.2)
            mortal()
        return os.urandom(4).hex()

    with ThreadPoolExecutor() as pool:
        first = pool.submit(paid)
        has_begun.wait()
        assert paid() == first.result()


@pytest.mark.parametrize("is_async", [False, True])
def test_a_suspended_node_holds_a_caller_up_once(is_async, monkeypatch):
    monkeypatch.setattr(evalmesh._http, "_SILENCE_SECONDS", 1)
    monkeypatch.setattr(evalmesh._http, "_PROBE_SECONDS", 0.5)

    async def coroutine(n: int) -> int:
        return 2 * n

    cached = tool(pure=True)(coroutine if is_async else lambda n: 2 * n)
    double = (lambda n: asyncio.run(cached(n))) if is_async else cached
    command = [PROGRAM, "api", "--memory", "--format", "json"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        try:
            door = json.loads(process.stdout.readline())
            monkeypatch.setenv("EVALMESH_API_URL", door["url"])
            monkeypatch.setenv("EVALMESH_API_TOKEN", door["token"])
            process.send_signal(signal.SIGSTOP)
            with pytest.warns(evalmesh.CacheWarning, match="is it suspended"):
                assert [double(n) for n in range(200)] == list(range(0, 400, 2))
        finally:
            process.kill()


@tool
def read_note(call: Call) -> str:
    return call.read_text("note")


def test_a_worker_that_a_tool_has_forked_does_not_keep_its_directory(node):
    Path("other").mkdir()
    Path("other/note").write_text("other")
    Path("note").write_text("here")
    with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as pool:

        @tool(observed=True, version=1, key=None, dir="other")
        def forks() -> str:
            return pool.submit(read_note).result()

        assert forks() == "other"
        assert [pool.submit(read_note).result() for _ in range(2)] == ["here"] * 2


def test_a_tool_that_gives_up_on_a_queued_task_is_not_cached(node):
    is_free = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        pool.submit(is_free.wait)

        @tool(observed=True, version=1, key=None)
        def impatient() -> bool:
            return pool.submit(pid_for, "queued").done()

        try:
            with pytest.warns(Warning, match="pool has not ended"):
                assert impatient.answer().id is None
        finally:
            is_free.set()


@pytest.mark.parametrize("is_edited", [False, True])
def test_nested_calls_are_recorded_although_the_node_died(mortal, is_edited):
    @tool(version=1)
    def text_on_disk(call: Call, name):
        yield call.read_text(name) + (call.env("SUFFIX") or "")

    @tool(observed=True, version=1, key=None)
    def paid():
        ran.append(before := "".join(text_on_disk("before")))
        if len(ran) == 1:
            mortal()
            Path("before").write_text("c" if is_edited else "a")
        return before + "".join(text_on_disk("after"))

    Path("before").write_text("a")
    Path("after").write_text("b")
    assert paid() == "ab"
    assert (paid(), len(ran)) == (("cb", 2) if is_edited else ("ab", 1))
    Path("after").write_text("d")
    assert paid().endswith("d")


def test_get_refuses_a_result_whose_nested_answer_is_not_accepted(fleet, monkeypatch):
    @tool(observed=True, version=1)
    def origin():
        return os.environ["EVALMESH_DATA"]

    @tool(observed=True, version=1, key=None)
    def relay():
        return origin()

    monkeypatch.setenv("EVALMESH_DATA", fleet[0])
    origin()
    monkeypatch.setenv("EVALMESH_DATA", fleet[1])
    answer = relay.answer()
    assert answer.value == fleet[0] and fleet[0] in evalmesh_command("get", answer.id)
    refused = subprocess.run([PROGRAM, "get", "--accept", "own", answer.id], check=False)
    assert refused.returncode == 13


def test_a_caller_without_a_claim_passes_its_accept_on(fleet, monkeypatch):
    @tool(observed=True, version=1)
    def producer():
        return os.environ["EVALMESH_DATA"]

    @tool(observed=True, version=1, key=None, accept="own")
    def wary():
        yield object()
        yield producer()

    monkeypatch.setenv("EVALMESH_DATA", fleet[0])
    producer()
    monkeypatch.setenv("EVALMESH_DATA", fleet[1])
    with pytest.warns(evalmesh.CacheWarning, match="not cached"):
        assert list(wary())[1] == fleet[1]
