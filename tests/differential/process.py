"""Runs one command with a chosen standard input, output and signal, and collects what it did."""

import contextlib
import dataclasses
import os
import select
import signal
import subprocess
import tempfile
import time
import tty

# Only a command that hangs reaches this.
PATIENCE_SECONDS = 180
# The last line of what a reader such as `head` takes. Scripts print it in their long output.
LAST_WANTED = b"\n1000\n"
# Outputs that cannot take all that a command prints.
BROKEN_OUTPUTS = ("full", "no reader", "closed", "head")


class Wrong(Exception):
    """A trial has failed. The arguments are the kind of failure and its details."""


@dataclasses.dataclass(frozen=True)
class Conditions:
    """How a command is started, and what happens to it from outside."""

    stdin: str = "null"
    data: str = ""
    stdout: str = "pipe"
    # The name of a signal, and whether it goes to the whole process group, as Ctrl-C does.
    signal: tuple[str, bool] | None = None
    variables: tuple[tuple[str, str], ...] = ()
    umask: int = 0o022

    def __str__(self):
        fields = dataclasses.fields(self)
        unusual = [field.name for field in fields if getattr(self, field.name) != field.default]
        return ", ".join(f"{name}={getattr(self, name)!r}" for name in unusual)


USUAL = Conditions()


@dataclasses.dataclass
class Outcome:
    """What can be seen of a run, apart from its files."""

    # As a shell reports it: 128 and the number of a signal that ended the command.
    status: int
    stdout: bytes
    stderr: bytes
    # How far the command has read a file on its standard input.
    offset: int | None


def run(argv, folder, environment, conditions):
    """Runs a command in a session of its own, until it has ended and its outputs are closed."""
    with contextlib.ExitStack() as stack:
        stdin = open_input(conditions, stack)
        stdout, reader = open_output(conditions.stdout, stack)
        closing = " <&-" * (conditions.stdin == "closed") + " >&-" * (conditions.stdout == "closed")
        if closing:
            argv = ["sh", "-c", f'exec "$@"{closing}', "sh", *argv]
        child = subprocess.Popen(
            argv,
            cwd=folder,
            env={**environment, "PWD": str(folder), **dict(conditions.variables)},
            stdin=stdin,
            stdout=stdout,
            stderr=stdout if conditions.stdout in ("merged", "terminal") else subprocess.PIPE,
            umask=conditions.umask,
            start_new_session=True,
        )
        stack.enter_context(child)
        is_file = conditions.stdout in ("file", "append")
        if not is_file:
            stdout.close()
        try:
            printed, errors = collect(child, reader, conditions)
        except BaseException:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(child.pid, signal.SIGKILL)
            raise
        if is_file:
            # The next writer must go on where the command has stopped.
            stdout.write(b"after\n")
            stdout.seek(0)
            printed = stdout.read()
        status = child.returncode if child.returncode >= 0 else 128 - child.returncode
        offset = stdin.tell() if conditions.stdin.startswith("file") else None
        return Outcome(status, printed, errors, offset)


def temporary_file():
    return tempfile.NamedTemporaryFile(buffering=0)


def ends(descriptors, stack):
    """The reading and the writing end of a pipe or a terminal, as files."""
    return [stack.enter_context(open(n, mode, 0)) for n, mode in zip(descriptors, ("rb", "wb"))]


def open_input(conditions, stack):
    kind, data = conditions.stdin, conditions.data.encode()
    if kind in ("null", "closed"):
        return subprocess.DEVNULL
    if kind in ("file", "file, partly read"):
        file = stack.enter_context(temporary_file())
        file.write(data)
        file.seek(0 if kind == "file" else min(2, len(data)))
        return file
    reader, writer = ends(os.pipe(), stack)
    if kind != "open pipe":
        writer.write(data)
        writer.close()
    return reader


def open_output(kind, stack):
    """What the command writes to, and the end to read from while it runs, if there is one."""
    if kind in ("file", "append"):
        file = stack.enter_context(temporary_file())
        file.write(b"before\n")
        mode = "a+b" if kind == "append" else "w+b"
        return stack.enter_context(open(file.name, mode, 0)), None
    if kind in ("null", "closed", "full"):
        return stack.enter_context(open("/dev/full" if kind == "full" else os.devnull, "wb")), None
    reader, writer = ends(os.openpty() if kind == "terminal" else os.pipe(), stack)
    if kind == "terminal":
        tty.setraw(writer)
    if kind == "slow, non-blocking":
        os.set_blocking(writer.fileno(), False)
    if kind == "no reader":
        reader.close()
        return writer, None
    return writer, reader


def collect(child, reader, conditions):
    """Reads standard output and standard error to their ends, and waits for the command."""
    deadline = time.monotonic() + PATIENCE_SECONDS
    received = {reader: bytearray(), child.stderr: bytearray()}
    unfinished = [file for file in received if file]
    is_due = conditions.signal or conditions.stdout == "head" or "slow" in conditions.stdout
    while unfinished:
        ready, _, _ = select.select(unfinished, [], [], max(0, deadline - time.monotonic()))
        if not ready:
            raise Wrong("hang", f"{child.args} does not close its output")
        for file in ready:
            try:
                data = os.read(file.fileno(), 65536)
            except OSError:  # A terminal ends with EIO.
                data = b""
            received[file] += data
            if not data:
                unfinished.remove(file)
        # The long output does not fit into pipes, so the command is in the middle of it now.
        if is_due and LAST_WANTED in received[reader]:
            is_due = False
            if conditions.stdout == "head":
                del received[reader][received[reader].index(LAST_WANTED) :]
                unfinished.remove(reader)
                reader.close()
                continue
            if conditions.signal:
                name, is_for_group = conditions.signal
                (os.killpg if is_for_group else os.kill)(child.pid, signal.Signals["SIG" + name])
            time.sleep(0.2)
    # `Popen.wait` with a time-out sleeps between its attempts, which would slow every trial.
    with open(os.pidfd_open(child.pid)) as ended:
        if not select.select([ended], [], [], max(0, deadline - time.monotonic()))[0]:
            raise Wrong("hang", f"{child.args} does not end")
    child.wait()
    return bytes(received[reader] if reader else b""), bytes(received.get(child.stderr, b""))
