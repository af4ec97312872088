"""The namespaces in which a day is played, and its fleet of two nodes."""

import contextlib
import fcntl
import os
import socket
import struct
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

from checkouts import Checkout, User
from process import Broken, call
from shells import LOGIN

SIOCGIFFLAGS, SIOCSIFFLAGS, IFF_UP = 0x8913, 0x8914, 1
IFREQ = struct.Struct("16sH22x")
# Seconds that a node may take to start.
START_LIMIT = 60


def unshare() -> list[str]:
    """The start of a command line that runs the rest in new network and mount namespaces."""
    return ["unshare", "--net", "--mount", *(["--map-root-user"] if os.geteuid() else [])]


def enter(folder: Path, needed: list[Path]) -> Path:
    """Brings up loopback, mounts an empty `/tmp`, and returns where `folder` is mounted.

    There the homes share no parent with the installed tools, as `/home` shares none with `/usr`.
    No mount hides a needed path.
    """
    with socket.socket() as control:
        _, flags = IFREQ.unpack(fcntl.ioctl(control, SIOCGIFFLAGS, IFREQ.pack(b"lo", 0)))
        if flags & IFF_UP:
            raise Broken("a day is played only in new namespaces")
        fcntl.ioctl(control, SIOCSIFFLAGS, IFREQ.pack(b"lo", flags | IFF_UP))
    free = [
        place for place in map(Path, ("/mnt", "/srv", "/media", "/tmp"))
        if place.is_dir() and not any(path.is_relative_to(place) for path in [folder, *needed])
    ]
    if Path("/tmp") in free:
        call(["mount", "-t", "tmpfs", "day", free.pop()], folder)
    if not free:
        raise Broken("one of /mnt, /srv and /media is needed as a mount point")
    call(["mount", "--bind", folder, free[0]], folder)
    return free[0]


@contextlib.contextmanager
def fleet(evalmesh: Path, first: User, second: User) -> Iterator[None]:
    """Runs a node for each user, and joins the second to the first."""
    inviter, guest = Checkout(first, first.home), Checkout(second, second.home)
    with node(evalmesh, inviter), node(evalmesh, guest):
        joined = subprocess.run(
            [evalmesh, "join"], input=inviter.call([evalmesh, "invite"]),
            env=guest.variables(LOGIN), capture_output=True, text=True, check=False,
        )
        if joined.returncode:
            raise Broken(f"`evalmesh join` failed: {joined.stderr}")
        yield


@contextlib.contextmanager
def node(evalmesh: Path, home: Checkout) -> Iterator[int]:
    """Runs a user's node, and gives its process id."""
    log = home.folder / "node.log"
    with open(log, "w") as output:
        process = subprocess.Popen(
            [evalmesh, "up", "--listen", "127.0.0.1:0", "--no-mdns"], cwd=home.folder,
            env=home.variables(LOGIN), stdin=subprocess.DEVNULL, stdout=output, stderr=output,
        )
    try:
        deadline = time.monotonic() + START_LIMIT
        while home.run("status", prefix=[evalmesh]).status:
            if process.poll() is not None or time.monotonic() > deadline:
                raise Broken(f"the node did not start: {log.read_text()}")
            time.sleep(0.05)
        yield process.pid
    finally:
        process.terminate()
        process.wait()
