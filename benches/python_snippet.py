#!/usr/bin/env python3
"""Times a Python snippet in wasm: a miss and a hit of the Python client, and a run in wasmtime.

    tests/interpreter/run.sh install
    target/interpreter/venv/bin/pip install wasmtime==51.0.0 ./clients/python
    target/interpreter/venv/bin/python benches/python_snippet.py target/release/evalmesh [WASM LIB]

WASM and LIB are a CPython for WASI preview 1 and its directory `lib`. The default is the
interpreter of docs/guides/wasm.md. Wasmtime runs in this process, so it pays for no process start.
It either loads the compiled module for each run, as its command line does, or keeps it loaded. All
take turns, so that they see the same machine.
"""

import importlib
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import evalmesh

# Imported by name, since the type checker's environment does not have it.
wasmtime = importlib.import_module("wasmtime")
component = importlib.import_module("wasmtime.component")

INTERPRETER = Path(__file__).resolve().parent.parent / "target/interpreter/python.wasm"
WARM_UP, ROUNDS = 3, 41
SNIPPETS = {
    "one `print`": "print({number})",
    "statistics of 10,000 numbers, as JSON": "import json, statistics\n"
    "print(json.dumps(statistics.quantiles(i * i % 1009 + {number} for i in range(10_000))))",
}
ENV = {"PYTHONHOME": "/"}


class Wasmtime:
    def __init__(self, program: Path, dirs: dict[str, str], work: Path) -> None:
        self.engine, self.dirs, self.work = wasmtime.Engine(), dirs, work
        self.is_component = program.read_bytes()[4:8] != b"\1\0\0\0"
        if self.is_component:
            self.kind, self.linker = component.Component, component.Linker(self.engine)
            self.linker.add_wasip2()
        else:
            self.kind, self.linker = wasmtime.Module, wasmtime.Linker(self.engine)
            self.linker.define_wasi()
        (work / "compiled").write_bytes(self.kind.from_file(self.engine, program).serialize())
        self.loaded = self.load()

    def load(self) -> Any:
        return self.kind.deserialize_file(self.engine, str(self.work / "compiled"))

    def run(self, module: Any, code: str) -> bytes:
        wasi, printed = wasmtime.WasiConfig(), self.work / "stdout"
        wasi.argv = ["program", "-c", code]
        wasi.env = list(ENV.items())
        wasi.stdout_file = str(printed)
        for name, path in self.dirs.items():
            wasi.preopen_dir(path, f"/{name}", fs_mutable=False)
        with wasmtime.Store(self.engine) as store:
            store.set_wasi(wasi)
            instance = self.linker.instantiate(store, module)
            if self.is_component:
                interface = instance.get_export_index(store, "wasi:cli/run@0.2.0")
                start = instance.get_func(store, instance.get_export_index(store, "run", interface))
            else:
                start = instance.exports(store)["_start"]
            try:
                start(store)
            except wasmtime.ExitTrap as ended:
                if ended.code != 0:
                    raise
        output = printed.read_bytes()
        printed.unlink()
        return output


def compare(program: Path, dirs: dict[str, str], work: Path) -> None:
    def ask(code: str, misses: bool) -> bytes:
        result = evalmesh.run(program, ["-c", code], env=ENV, dirs=dirs)
        if result.status != 0 or (result.origin == "computed") != misses:
            sys.exit(f"unexpected: {result}")
        return result.stdout

    bare = Wasmtime(program, dirs, work)
    ways: dict[str, Any] = {
        "miss": lambda code: ask(code, misses=True),
        "hit": lambda code: ask(code, misses=False),
        "wasmtime, loading the module": lambda code: bare.run(bare.load(), code),
        "wasmtime, keeping it": lambda code: bare.run(bare.loaded, code),
    }
    print("| median |", *(f"{way} |" for way in ways))
    print("|---" * (len(ways) + 1) + "|")
    for title, snippet in SNIPPETS.items():
        millis: dict[str, list[float]] = {way: [] for way in ways}
        for number in range(WARM_UP + ROUNDS):
            outputs = set()
            for way, run in ways.items():
                began = time.perf_counter()
                outputs.add(run(snippet.format(number=number)))
                millis[way].append((time.perf_counter() - began) * 1000)
            if len(outputs) != 1:
                sys.exit(f"the outputs differ: {outputs}")
        medians = [statistics.median(it[WARM_UP:]) for it in millis.values()]
        print(f"| {title} |", *(f"{it:.1f} ms |" for it in medians))


def main() -> None:
    if len(sys.argv) not in (2, 4):
        sys.exit(__doc__)
    binary, *given = map(os.path.abspath, sys.argv[1:])
    program, dirs = (Path(given[0]), {"lib": given[1]}) if given else (INTERPRETER, {})
    for name in [name for name in os.environ if name.startswith("EVALMESH")]:
        del os.environ[name]
    with tempfile.TemporaryDirectory() as work:
        os.environ |= {"EVALMESH": binary, "EVALMESH_DATA": f"{work}/node"}
        try:
            compare(program, dirs, Path(work))
        finally:
            subprocess.run([binary, "stop"], capture_output=True, check=False)


if __name__ == "__main__":
    main()
