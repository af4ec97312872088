"""A `python` command for componentize-py, which contains CPython for WASI.

docs/guides/wasm.md has the command that builds it.

The build imports this module and saves the interpreter's memory. Each run starts from that
snapshot, in `Run.run`. The standard library's files exist only during the build, so they are kept
in the snapshot too.
"""

import atexit
import builtins
import contextlib
import gc
import importlib.abc
import importlib.util
import io
import linecache
import marshal
import os
import random
import runpy
import sys
import traceback
import types
import zlib
from importlib.machinery import ModuleSpec
from pathlib import Path

from wit_world.imports import environment, exit  # type: ignore[import-not-found]

USAGE = "usage: python.wasm [-c CODE | -m MODULE | FILE | -] [ARGUMENT]..."
# These need a screen, a network or other processes.
LEFT_OUT = {"ensurepip", "idlelib", "site-packages", "test", "tkinter", "turtledemo", "venv"}
# Importing these costs a run nothing.
PRELOADED = ("collections", "csv", "dataclasses", "datetime", "json", "re", "statistics", "typing")
# These are kept at the exit, since destructors may need them.
DEFINITIONS = (type, types.FunctionType, types.ModuleType)


class Library(importlib.abc.MetaPathFinder, importlib.abc.Loader):
    """Imports the standard library from compiled code in memory."""

    def __init__(self, root: Path) -> None:
        self.modules: dict[str, tuple[Path, bytes]] = {}
        for path in root.rglob("*.py"):
            parts = path.relative_to(root).with_suffix("").parts
            if parts[0] not in LEFT_OUT:
                code = marshal.dumps(compile(path.read_bytes(), path, "exec"))
                self.modules[".".join(parts).removesuffix(".__init__")] = path, zlib.compress(code)

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if name not in self.modules:
            return None
        file, _ = self.modules[name]
        package = [str(file.parent)] if file.stem == "__init__" else None
        return importlib.util.spec_from_file_location(
            name, file, loader=self, submodule_search_locations=package
        )

    def get_code(self, name: str) -> types.CodeType:
        _, code = self.modules[name]
        return marshal.loads(zlib.decompress(code))

    def exec_module(self, module: types.ModuleType) -> None:
        exec(self.get_code(module.__name__), vars(module))  # noqa: S102


class Run:
    """The export `wasi:cli/run`."""

    def run(self) -> None:
        # The snapshot has the variables, paths and random state of the build.
        os.environ.clear()
        os.environ.update(environment.get_environment())
        sys.path[:] = ["", *filter(None, os.environ.get("PYTHONPATH", "").split(":"))]
        random.seed()
        # The code may have a module of this name.
        del sys.modules[__name__]
        status = exit_status(environment.get_arguments()[1:])
        finalize()
        if status != 0:
            exit.exit_with_code(status % 256)


def exit_status(arguments: list[str]) -> int:
    try:
        execute(arguments)
    except SystemExit as end:
        if end.code is None or isinstance(end.code, int):
            return end.code or 0
        print(end.code, file=sys.stderr)
        return 1
    except BaseException as error:  # noqa: BLE001
        frames = error.__traceback__
        while frames and frames.tb_frame.f_globals is globals():
            frames = frames.tb_next
        sys.excepthook(type(error), error.with_traceback(frames), frames)
        return 1
    return 0


def execute(arguments: list[str]) -> None:
    main = sys.modules["__main__"] = types.ModuleType("__main__")
    vars(main)["__builtins__"] = builtins
    sys.argv = arguments or [""]
    match arguments:
        case ["-c", source, *rest]:
            name, sys.argv = "<string>", ["-c", *rest]
        case ["-m", module, *rest]:
            sys.argv = ["-m", *rest]
            runpy.run_module(module, run_name="__main__", alter_sys=True)
            return
        case [] | ["-", *_]:
            name, source = "<stdin>", importlib.util.decode_source(sys.stdin.buffer.read())
        case [file, *_] if os.path.isfile(file):
            name = main.__file__ = os.path.abspath(file)
            source = importlib.util.decode_source(Path(file).read_bytes())
            sys.path[0] = os.path.dirname(name)
        case _:
            print(f"cannot run {arguments[0]!r}\n{USAGE}", file=sys.stderr)
            sys.exit(2)
    # Lets tracebacks show the lines of code that is in no file.
    linecache.cache[name] = len(source), None, source.splitlines(keepends=True), name
    exec(compile(source, name, "exec"), vars(main))  # noqa: S102


def finalize() -> None:
    """Does what CPython does at its exit, so that files that are still open lose no data."""
    atexit._run_exitfuncs()
    # Zip and gzip files write their ends when their last reference goes.
    variables = vars(sys.modules["__main__"])
    for name in reversed(list(variables)):
        if not name.startswith("__") and not isinstance(variables[name], DEFINITIONS):
            variables[name] = None
    # The collector lists only the objects of this run, since those of the build are frozen.
    for file in [*gc.get_objects(), sys.__stdout__, sys.__stderr__]:
        if isinstance(file, (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom)):
            with contextlib.suppress(OSError, ValueError):
                file.flush()


sys.meta_path.append(Library(Path(traceback.__file__).parent))
for preloaded in PRELOADED:
    importlib.import_module(preloaded)
sys.path_importer_cache.clear()
# Compiled modules would be output files.
sys.dont_write_bytecode = True
# Keeps the collector from writing to the snapshot's pages, which each run would have to copy.
gc.collect()
gc.freeze()
