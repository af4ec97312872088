#!/usr/bin/env python3
"""Checks discovery on a LAN of network namespaces, beside avahi and a node of a release.

    tests/compat/discovery.py OLD_BINARY NEW_BINARY

Needs root, `ip`, and `avahi-daemon` on the PATH. It runs in network and mount namespaces of its
own, so nothing reaches a real network. Takes about two minutes.
"""

import contextlib
import json
import os
import socket
import struct
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

GROUP, PORT, OBSERVER = "224.0.0.251", 5353, "10.77.0.100"
ENV = {name: value for name, value in os.environ.items() if not name.startswith("EVALMESH_")}


def ip(line: str) -> None:
    subprocess.run(["ip", *line.split()], check=True)


def check(is_ok: bool, what: str) -> None:
    print("ok  " if is_ok else "FAIL", what, flush=True)
    if not is_ok:
        sys.exit(1)


def eventually(holds: Callable[[], bool], seconds: int = 45) -> bool:
    deadline = time.monotonic() + seconds
    while not holds():
        if time.monotonic() > deadline:
            return False
        time.sleep(0.2)
    return True


class Machine:
    """A namespace on the bridge, with a node."""

    def __init__(self, number: int, binary: str, work: Path) -> None:
        self.name, self.address, self.binary = f"m{number}", f"10.77.0.{number}", binary
        self.data = work / self.name
        self.node: subprocess.Popen[bytes] | None = None
        ip(f"netns add {self.name}")
        ip(f"link add {self.name} type veth peer name eth0 netns {self.name}")
        ip(f"link set {self.name} master br0 up")
        for line in ("link set lo up", f"addr add {self.address}/24 dev eth0", "link set eth0 up"):
            ip(f"-n {self.name} {line}")

    def spawn(self, *words: str | Path) -> subprocess.Popen[bytes]:
        command = ["ip", "netns", "exec", self.name, *words]
        return subprocess.Popen(command, env=ENV, stderr=subprocess.DEVNULL)

    def cli(self, *words: str, stdin: str = "") -> str:
        command = [self.binary, *words, "--data", self.data]
        return subprocess.run(command, env={**ENV, "EVALMESH_NO_DAEMON": "1"}, input=stdin,
                              text=True, capture_output=True, check=False).stdout

    def start(self) -> None:
        """Starts the node, which knows no address of another."""
        (self.data / "known-peers").unlink(missing_ok=True)
        self.node = self.spawn(self.binary, "up", "--no-gpu", "--data", self.data)
        check(eventually(lambda: self.cli("status") != ""), f"{self.name} starts")

    def stop(self) -> None:
        if self.node:
            self.node.terminate()
            self.node.wait()

    def peers(self) -> int:
        return len(json.loads(self.cli("status", "--format", "json"))["peers"])


def ask(address: str, name: str, kind: int) -> bytes:
    """The response to a query from a simple resolver; empty if there is none."""
    labels = b"".join(bytes([len(label)]) + label.encode() for label in name.split("."))
    query = struct.pack(">6H", 77, 0, 1, 0, 0, 0) + labels + struct.pack(">B2H", 0, kind, 1)
    with socket.socket(type=socket.SOCK_DGRAM) as resolver:
        resolver.settimeout(2)
        resolver.sendto(query, (address, PORT))
        with contextlib.suppress(TimeoutError):
            return resolver.recv(9000)
    return b""


def listen(seconds: int) -> list[tuple[str, bool]]:
    """The sender of each message about evalmesh, and whether it is a response."""
    heard, deadline = [], time.monotonic() + seconds
    with socket.socket(type=socket.SOCK_DGRAM) as listener:
        listener.bind((GROUP, PORT))
        membership = socket.inet_aton(GROUP) + socket.inet_aton(OBSERVER)
        listener.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, membership)
        listener.settimeout(0.5)
        while time.monotonic() < deadline:
            with contextlib.suppress(TimeoutError):
                message, (sender, _) = listener.recvfrom(9000)
                if b"_evalmesh" in message:
                    heard.append((sender, message[2] >= 0x80))
    return heard


def main(old_binary: str, new_binary: str, work: Path, stack: contextlib.ExitStack) -> None:
    subprocess.run(["mount", "-t", "tmpfs", "tmpfs", "/run"], check=True)
    for line in ("link add br0 type bridge mcast_snooping 0", f"addr add {OBSERVER}/24 dev br0",
                 "link set br0 up", "route add 224.0.0.0/4 dev br0"):
        ip(line)
    desk, laptop = Machine(1, new_binary, work), Machine(2, new_binary, work)
    old = Machine(3, old_binary, work)
    settings = work / "avahi.conf"
    settings.write_text("[server]\nhost-name=desk\nuse-ipv6=no\nenable-dbus=no\n")
    avahi = desk.spawn("avahi-daemon", "--no-drop-root", "--no-chroot", "--file", settings)
    stack.callback(avahi.terminate)

    def avahi_answers() -> bool:
        return ask(desk.address, "desk.local", 1).endswith(socket.inet_aton(desk.address))

    check(eventually(avahi_answers), "avahi answers")
    for machine in (desk, laptop, old):
        stack.callback(machine.stop)
        machine.start()
        if machine is not desk:
            machine.cli("join", stdin=desk.cli("invite"))
    check(eventually(lambda: desk.peers() == 2), "the fleet is formed")
    check(all(avahi_answers() for _ in range(40)), "avahi gets all unicast queries")
    check(ask(GROUP, "_evalmesh._udp.local", 16)[:2] == b"\0M", "a simple resolver is answered")

    for first, second in ((old, desk), (desk, old), (desk, laptop)):
        for machine in (desk, laptop, old):
            machine.stop()
        first.start()
        time.sleep(9)
        second.start()
        is_found = eventually(lambda it=second: it.peers() == 1, 15)
        check(is_found, f"{second.name} finds {first.name}")

    laptop.stop()
    desk.stop()
    desk.start()
    time.sleep(9)
    heard = listen(62)
    check(set(heard) == {(desk.address, False)} and len(heard) <= 3, f"then it only asks: {heard}")


if __name__ == "__main__":
    if sys.argv[1:2] == ["--inside"]:
        with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as cleanup:
            main(sys.argv[2], sys.argv[3], Path(folder), cleanup)
    elif len(sys.argv) == 3:
        binaries = [str(Path(path).resolve()) for path in sys.argv[1:]]
        os.execvp("unshare", ["unshare", "-nm", sys.executable, __file__, "--inside", *binaries])
    else:
        sys.exit(__doc__)
