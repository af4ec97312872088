#!/usr/bin/env python3
"""Compares a hit of the Python client with one of `joblib.Memory`.

    tests/clients/run.sh install
    target/clients/venv/bin/python benches/python_hit.py target/release/evalmesh [CALLS]

Both caches are in a temporary directory. They take turns, so that they see the same machine.
"""

import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from typing import Any

import evalmesh
import joblib
import numpy

ROUNDS = 10
KEYS = 20
runs = 0


def number(key: int) -> int:
    global runs
    runs += 1
    return key * key


def chat(key: int, messages: list[dict[str, str]]) -> dict[str, str]:
    global runs
    runs += 1
    return {"role": "assistant", "content": f"{key} " + "word " * 400}


def document(key: int) -> str:
    global runs
    runs += 1
    return f"{key} " + "word " * 20_000


def array(key: int) -> Any:
    global runs
    runs += 1
    return numpy.full(50_000_000 // 8, float(key))


MESSAGES = [{"role": "user", "content": f"{turn} " + "word " * 100} for turn in range(10)]
CASES: list[tuple[str, Callable[..., object], tuple[object, ...]]] = [
    ("a number for a number", number, ()),
    ("2 kB for ten messages of 500 bytes", chat, (MESSAGES,)),
    ("100 kB of text for a number", document, ()),
    ("an array of 50 MB for a number", array, ()),
]


def micros(
    function: Callable[..., object], rest: tuple[object, ...], keys: int, calls: int
) -> list[float]:
    times = []
    for call in range(calls):
        began = time.perf_counter()
        function(call % keys, *rest)
        times.append((time.perf_counter() - began) * 1e6)
    return times


def compare(memory: Any, calls: int) -> None:
    print("| a hit, median | evalmesh | `joblib.Memory` |\n|---|---|---|")
    for title, function, rest in CASES:
        caches = [evalmesh.tool(pure=True, key=None)(function), memory.cache(function)]
        keys, each = (2, calls // 1000) if function is array else (KEYS, calls // ROUNDS)
        for cached in caches:
            micros(cached, rest, keys, keys)
        misses = runs
        times: list[list[float]] = [[], []]
        for _ in range(ROUNDS):
            for cached, own in zip(caches, times, strict=True):
                own += micros(cached, rest, keys, max(each, 1))
        if runs != misses:
            sys.exit("a call was not a hit")
        print(f"| {title} |", *(f"{statistics.median(it):.0f} us |" for it in times))


def main() -> None:
    if len(sys.argv) not in (2, 3):
        sys.exit(__doc__)
    program = os.path.abspath(sys.argv[1])
    for name in [name for name in os.environ if name.startswith("EVALMESH")]:
        del os.environ[name]
    with tempfile.TemporaryDirectory() as work:
        os.environ |= {"EVALMESH": program, "EVALMESH_DATA": f"{work}/node"}
        try:
            calls = int(sys.argv[2]) if sys.argv[2:] else 5000
            compare(joblib.Memory(f"{work}/joblib", verbose=0), calls)
        finally:
            subprocess.run([program, "stop"], capture_output=True, check=False)


if __name__ == "__main__":
    main()
