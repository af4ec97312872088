"""Runs a program with pipes or at a pseudo-terminal, and measures it."""

import fcntl
import os
import pty
import resource
import select
import signal
import struct
import subprocess
import termios
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

# Seconds after which a command is taken to hang.
TIME_LIMIT = 600

Command = Sequence[str | Path]
Variables = Mapping[str, str]


class Broken(Exception):
    """The benchmark cannot go on, for another reason than a miss or a wrong answer."""


@dataclass(frozen=True)
class Finished:
    status: int
    # At a terminal, `stdout` has both streams.
    stdout: str
    stderr: str
    cpu: float
    wall: float
    width: int


def call(command: Command, folder: Path, variables: Variables | None = None) -> str:
    """Runs a command that must succeed, and returns its output."""
    finished = measure(command, folder, os.environ if variables is None else variables)
    if finished.status:
        words = " ".join(map(str, command))
        raise Broken(f"`{words}` failed in {folder}:\n{finished.stdout}{finished.stderr}")
    return finished.stdout


def measure(command: Command, folder: Path, variables: Variables, width: int = 0) -> Finished:
    """Runs a command, at a terminal if it is given a width."""
    cpu, start = children_cpu(), time.monotonic()
    if width:
        ours, theirs = pty.openpty()
        fcntl.ioctl(theirs, termios.TIOCSWINSZ, struct.pack("4H", 50, width, 0, 0))
        pipes, stdin = [(ours, theirs)], theirs
        command = ["setsid", "--ctty", *command]
    else:
        pipes, stdin = [os.pipe(), os.pipe()], subprocess.DEVNULL
    child = subprocess.Popen(
        command, cwd=folder, env=variables, stdin=stdin, stdout=pipes[0][1], stderr=pipes[-1][1],
        start_new_session=not width,
    )
    for _, theirs in pipes:
        os.close(theirs)
    try:
        stdout, *stderr = drain([ours for ours, _ in pipes], start + TIME_LIMIT)
    except BaseException:
        os.killpg(child.pid, signal.SIGKILL)
        raise
    finally:
        status = child.wait()
    wall = time.monotonic() - start
    return Finished(status, stdout, "".join(stderr), children_cpu() - cpu, wall, width)


def drain(descriptors: list[int], deadline: float) -> list[str]:
    """Reads each descriptor to its end, and closes it."""
    read = {descriptor: b"" for descriptor in descriptors}
    while descriptors:
        ready, _, _ = select.select(descriptors, [], [], max(0, deadline - time.monotonic()))
        if not ready:
            raise Broken(f"a command did not end within {TIME_LIMIT} s")
        for descriptor in ready:
            try:
                chunk = os.read(descriptor, 1 << 16)
            except OSError:  # A terminal ends with EIO.
                chunk = b""
            read[descriptor] += chunk
            if not chunk:
                descriptors.remove(descriptor)
                os.close(descriptor)
    return [output.decode(errors="replace") for output in read.values()]


def children_cpu() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime
