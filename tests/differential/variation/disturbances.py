"""Changes files while a build waits at its gates.

A gate is a lock, because a whole command that takes one is still cached. A build that waited for a
pipe or a file would not be, and so could not be cached wrongly.
"""

import concurrent.futures
import contextlib
import fcntl
import os
import pathlib
import re
import subprocess

IN_PLACE = "a source is rewritten and changed back"
REPLACED = "a source is moved away, replaced and moved back"
SAME_TIMES = "a source is rewritten and changed back, with its old times"
UNTIL_END = "a source is changed until the run has ended"
OUTPUT = "an output is overwritten"
KINDS = [IN_PLACE, REPLACED, SAME_TIMES, UNTIL_END, OUTPUT, OUTPUT]
GATES = ["early.gate", "late.gate"]


def disturb(kind, run, folder, path, other_text, overwrite):
    """Calls `run`, which builds in `folder`. Gives the source `path` another text between the
    gates, or runs the script `overwrite` at the second. Returns whether the build reached both."""
    text, times = path.read_text(), path.stat()
    aside = folder.with_name(folder.name + ".aside")
    with contextlib.ExitStack() as stack:
        pool = stack.enter_context(concurrent.futures.ThreadPoolExecutor(1))
        early, late = (stack.enter_context(closed(folder / it)) for it in GATES)
        running = pool.submit(run)

        is_reached = wait_at(early, running)
        if kind == REPLACED:
            path.rename(aside)
        if kind != OUTPUT:
            path.write_text(other_text)
        if kind == SAME_TIMES:
            os.utime(path, ns=(times.st_atime_ns, times.st_mtime_ns))
        fcntl.flock(early, fcntl.LOCK_UN)

        is_reached &= wait_at(late, running)
        if kind == OUTPUT:
            subprocess.run(overwrite, shell=True, cwd=folder, capture_output=True, check=False)
        elif kind == REPLACED:
            aside.rename(path)
        elif kind != UNTIL_END:
            path.write_text(text)
        if kind == SAME_TIMES:
            os.utime(path, ns=(times.st_atime_ns, times.st_mtime_ns))
        fcntl.flock(late, fcntl.LOCK_UN)
        running.result()
    return is_reached


@contextlib.contextmanager
def closed(gate):
    with gate.open() as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield file


def wait_at(gate, running):
    """Waits until a process is blocked by the gate's lock. False if the run ends first."""
    waiter = re.compile(rf"-> FLOCK .*:{os.fstat(gate.fileno()).st_ino} ")
    while not waiter.search(pathlib.Path("/proc/locks").read_text()):
        if concurrent.futures.wait([running], timeout=0.01).done:
            return False
    return True
