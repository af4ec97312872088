#!/usr/bin/env python3
"""Makes random sequences of WASI calls, and compares what they return here and in wasmtime.

    tests/differential/wasi_calls.py [SEQUENCES] [FIRST SEED]      $EVALMESH names the program

Where the two differ, POSIX decides who is right; the differences that are meant are in `MEANT`.
Needs what `tests/differential/programs.py` installs; run that first.
"""

import os
import pathlib
import random
import subprocess
import sys
import tempfile

ROOT = pathlib.Path(__file__).resolve().parents[2]
PYTHON = ROOT / "target/programs/venv/bin/python"

if pathlib.Path(sys.prefix) != PYTHON.parent.parent:
    if not PYTHON.exists():
        sys.exit("run tests/differential/programs.py first")
    os.execv(PYTHON, [PYTHON, __file__, *sys.argv[1:]])

import wasmtime  # noqa: E402

from programs import EVALMESH, with_own_node  # noqa: E402

PATHS = ["a", "b", "d", "d/a", "d/e", "e/x", ".", "d/..", "d/../a", "a/", "d/", "a/x", "", "./b"]
EVERY_RIGHT = (1 << 30) - 1
RESULT, SLOT = 0x8000, 80
BUFFER = 0x100
ERRNO = {
    0: "ok",
    8: "badf",
    20: "exist",
    28: "inval",
    31: "isdir",
    44: "noent",
    54: "notdir",
    55: "notempty",
    63: "perm",
    70: "spipe",
    76: "notcapable",
}
CALLS = {
    "fd_write": "i32 i32 i32 i32",
    "fd_read": "i32 i32 i32 i32",
    "fd_pread": "i32 i32 i32 i64 i32",
    "fd_pwrite": "i32 i32 i32 i64 i32",
    "fd_close": "i32",
    "fd_renumber": "i32 i32",
    "path_open": "i32 i32 i32 i32 i32 i64 i64 i32 i32",
    "fd_seek": "i32 i64 i32 i32",
    "fd_tell": "i32 i32",
    "fd_filestat_get": "i32 i32",
    "path_filestat_get": "i32 i32 i32 i32 i32",
    "fd_fdstat_get": "i32 i32",
    "path_create_directory": "i32 i32 i32",
    "path_remove_directory": "i32 i32 i32",
    "path_unlink_file": "i32 i32 i32",
    "path_rename": "i32 i32 i32 i32 i32 i32",
    "fd_filestat_set_size": "i32 i64",
    "fd_prestat_get": "i32 i32",
    "fd_filestat_set_times": "i32 i64 i64 i32",
    "path_filestat_set_times": "i32 i32 i32 i32 i64 i64 i32",
    "sock_shutdown": "i32 i32",
}


class Sequence:
    """Calls with numbers as arguments, and the module that makes them."""

    def __init__(self, seed):
        self.random = random.Random(seed)
        self.names, self.at = {}, 0x1000
        # Linux ignores the offset of `pwrite` to a file that is appended to. POSIX does not.
        self.appends = self.random.random() < 0.3
        self.calls = [self.call() for _ in range(self.random.randint(5, 40))]

    def name(self):
        path = self.random.choice(PATHS)
        if path not in self.names:
            self.names[path] = self.at
            self.at += len(path) + 1
        return self.names[path], len(path)

    def call(self):
        pick, fd = self.random, self.random.choice([0, 1, 3, 4, 4, 4, 5, 5, 6, 7, 9])
        size = pick.choice([0, 1, 3, 10, 40])
        name = pick.choice([*CALLS, "path_open", "path_open", "path_open", "fd_write", "fd_read"])
        if name == "fd_pwrite" and self.appends:
            name = "fd_write"
        # The result is written through descriptor 3, and nobody gives the program an input.
        free = fd if fd != 3 else 4
        arguments = {
            "fd_write": lambda: (free, 8, 1, BUFFER),
            "fd_read": lambda: (fd or 4, 0, 1, BUFFER),
            "fd_pread": lambda: (fd, 0, 1, size, BUFFER),
            "fd_pwrite": lambda: (free, 8, 1, size, BUFFER),
            "fd_close": lambda: (free,),
            "fd_renumber": lambda: (free, pick.choice([0, 1, 4, 5, 6, 12])),
            "path_open": lambda: (
                3,
                1,
                *self.name(),
                pick.choice([0, 1, 1, 1, 2, 5, 8, 9]),
                EVERY_RIGHT if pick.random() < 0.8 else 2,
                0,
                int(self.appends),
                BUFFER,
            ),
            "fd_seek": lambda: (fd, pick.choice([0, 2, 50, -1]), pick.randint(0, 2), BUFFER),
            "fd_tell": lambda: (fd, BUFFER),
            "fd_filestat_get": lambda: (fd, BUFFER),
            "path_filestat_get": lambda: (3, 1, *self.name(), BUFFER),
            "fd_fdstat_get": lambda: (fd, BUFFER),
            "path_create_directory": lambda: (3, *self.name()),
            "path_remove_directory": lambda: (3, *self.name()),
            "path_unlink_file": lambda: (3, *self.name()),
            "path_rename": lambda: (3, *self.name(), 3, *self.name()),
            "fd_filestat_set_size": lambda: (free, size),
            "fd_prestat_get": lambda: (fd, BUFFER),
            "fd_filestat_set_times": lambda: (fd, 1, 2, pick.randrange(16)),
            "path_filestat_set_times": lambda: (3, 1, *self.name(), 1, 2, pick.randrange(1, 16)),
            "sock_shutdown": lambda: (fd, 1),
        }[name]()
        return name, arguments

    def module(self):
        imports = "".join(
            f'(import "wasi_snapshot_preview1" "{name}" '
            f'(func ${name} (param {types}) (result i32)))'
            for name, types in CALLS.items()
        )
        data = "".join(f'(data (i32.const {at}) "{path}")' for path, at in self.names.items())

        def called(name, arguments):
            types = CALLS[name].split()
            constants = " ".join(f"({ty}.const {value})" for ty, value in zip(types, arguments))
            return f"(call ${name} {constants})"

        body = ""
        for index, (name, arguments) in enumerate(self.calls):
            to = RESULT + index * SLOT
            body += f"""(memory.fill (i32.const {BUFFER}) (i32.const 0) (i32.const 72))
              (i32.store (i32.const {to}) {called(name, arguments)})
              (memory.copy (i32.const {to + 4}) (i32.const {BUFFER}) (i32.const 72))"""
        length = len(self.calls) * SLOT
        # What is read goes behind the count, what is written comes from 0x800.
        return wasmtime.wat2wasm(f"""(module {imports} (memory (export "memory") 2) {data}
          (data (i32.const 0x800) "0123456789") (data (i32.const 0x900) "result")
          (func (export "_start")
            (i32.store (i32.const 0) (i32.const {BUFFER + 8}))
            (i32.store (i32.const 4) (i32.const 60))
            (i32.store (i32.const 8) (i32.const 0x800)) (i32.store (i32.const 12) (i32.const 10))
            {body}
            (if {called("path_open", (3, 0, 0x900, 6, 9, EVERY_RIGHT, 0, 0, 0x910))}
              (then unreachable))
            (i32.store (i32.const 16) (i32.const {RESULT}))
            (i32.store (i32.const 20) (i32.const {length}))
            (drop (call $fd_write (i32.load (i32.const 0x910))
              (i32.const 16) (i32.const 1) (i32.const 24)))))""")

    def results(self, result):
        """For each call its errno, and of the rest what must be equal."""
        found = []
        for index, (name, _) in enumerate(self.calls):
            slot = result[index * SLOT : (index + 1) * SLOT]
            errno, rest = int.from_bytes(slot[:4], "little"), slot[4:]
            if errno or name == "fd_prestat_get":
                rest = b""
            elif name in ("fd_filestat_get", "path_filestat_get"):
                # Type and size; a folder has no size that means anything.
                rest = (rest[16], rest[32:40] if rest[16] == 4 else b"")
            elif name == "fd_fdstat_get":
                rest = rest[0] if rest[0] in (3, 4) else None
            found.append((ERRNO.get(errno, errno), rest))
        return found


def in_wasmtime(module, work):
    engine = wasmtime.Engine()
    wasi = wasmtime.WasiConfig()
    wasi.stdout_file = wasi.stderr_file = os.devnull
    wasi.preopen_dir(str(work), "/")
    linker = wasmtime.Linker(engine)
    linker.define_wasi()
    store = wasmtime.Store(engine)
    store.set_wasi(wasi)
    linker.instantiate(store, wasmtime.Module(engine, module)).exports(store)["_start"](store)


def here(module, work):
    program = work.with_suffix(".wasm")
    program.write_bytes(module)
    run = subprocess.run([EVALMESH, "run", "--dir", f"/={work}", program], capture_output=True)
    if run.returncode:
        raise RuntimeError(run.stderr.decode())


# Differences that are meant: (call, here, wasmtime). A closed standard stream can be the target of
# `fd_renumber`, a folder can be told from a closed number by reading it, and rights are those that
# a program asked for.
MEANT = {
    ("fd_renumber", "ok", "badf"),
    ("fd_read", "isdir", "badf"),
    ("fd_pread", "isdir", "badf"),
    ("fd_write", "badf", "ok"),
    ("fd_pwrite", "badf", "ok"),
    ("fd_filestat_set_size", "badf", "ok"),
    ("fd_filestat_set_size", "spipe", "badf"),
    ("fd_filestat_set_size", "badf", "inval"),
    ("path_rename", "isdir", "notempty"),
    # No file gets the number of a standard stream.
    ("path_open", "ok", "ok"),
}


def main():
    with_own_node()
    count = int(sys.argv[1]) if len(sys.argv) > 1 else 300
    first = int(sys.argv[2]) if len(sys.argv) > 2 else 0
    seen = {}
    for seed in range(first, first + count):
        sequence = Sequence(seed)
        module, results = sequence.module(), []
        with tempfile.TemporaryDirectory() as folder:
            for run in (here, in_wasmtime):
                work = pathlib.Path(folder) / run.__name__
                (work / "d").mkdir(parents=True)
                (work / "a").write_text("first")
                try:
                    run(module, work)
                except RuntimeError as error:
                    # A file in the place of a folder, or the other way round, is not written back.
                    if "cannot write" in str(error):
                        break
                    raise
                results.append(sequence.results((work / "result").read_bytes()))
        for index, (mine, other) in enumerate(zip(*results)):
            name, arguments = sequence.calls[index]
            if mine != other and (name, mine[0], other[0]) not in MEANT:
                seen.setdefault((name, mine[0], other[0]), []).append(
                    (seed, index, arguments, mine[1], other[1])
                )
                # What follows may differ because of this.
                break
            if mine != other:
                break
    for (name, mine, other), cases in sorted(seen.items(), key=lambda item: -len(item[1])):
        seed, index, arguments, one, two = cases[0]
        print(
            f"{len(cases):4} {name}: {mine} here, {other} in wasmtime; "
            f"seed {seed}, call {index}: {arguments}"
        )
        if mine == other:
            print(f"     {one} and {two}")
    print(f"{count} sequences, {sum(map(len, seen.values()))} differ")
    sys.exit(bool(seen))


main()
