#!/usr/bin/env python3
"""Runs a command as Codex's default sandbox does. Needs bubblewrap and x86-64.

    sandbox.py [OPTION OF BWRAP...] -- COMMAND...

All is read-only but the current directory, /tmp, and what the options bind. The command has its own
process ids and network, no capabilities, and a filter against sockets and tracing.
"""

import errno
import os
import socket
import struct
import sys

DENIED = {
    "connect": 42, "accept": 43, "sendto": 44, "shutdown": 48, "bind": 49, "listen": 50,
    "getsockname": 51, "getpeername": 52, "setsockopt": 54, "getsockopt": 55, "ptrace": 101,
    "accept4": 288, "recvmmsg": 299, "sendmmsg": 307, "process_vm_readv": 310,
    "process_vm_writev": 311, "io_uring_setup": 425, "io_uring_enter": 426,
    "io_uring_register": 427,
}
SYS_SOCKET = 41
LOAD, JUMP_IF_EQUAL, RETURN = 0x20, 0x15, 0x06
# Offsets in `struct seccomp_data`.
NUMBER, FIRST_ARGUMENT = 0, 16
ALLOW, DENY = (RETURN, 0, 0, 0x7FFF_0000), (RETURN, 0, 0, 0x0005_0000 | errno.EPERM)

program = [(LOAD, 0, 0, NUMBER)]
for number in DENIED.values():
    program += [(JUMP_IF_EQUAL, 0, 1, number), DENY]
program += [(JUMP_IF_EQUAL, 0, 3, SYS_SOCKET), (LOAD, 0, 0, FIRST_ARGUMENT)]
program += [(JUMP_IF_EQUAL, 1, 0, socket.AF_UNIX), DENY, ALLOW]

code = os.memfd_create("filter", 0)
os.pwrite(code, b"".join(struct.pack("HBBI", *instruction) for instruction in program), 0)
os.execvp("bwrap", [
    "bwrap", "--unshare-pid", "--unshare-net", "--die-with-parent", "--cap-drop", "ALL",
    "--ro-bind", "/", "/", "--dev", "/dev", "--proc", "/proc", "--bind", "/tmp", "/tmp",
    "--bind", os.getcwd(), os.getcwd(), "--seccomp", str(code), *sys.argv[1:],
])
