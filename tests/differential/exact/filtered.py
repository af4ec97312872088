"""Runs a command under a seccomp filter that imitates a restricted host. Needs x86-64.

    filtered.py no-subreaper COMMAND...    PR_SET_CHILD_SUBREAPER fails, as under gVisor
    filtered.py listener COMMAND...        a seccomp listener exists, as under WSL 2
    filtered.py no-sockets COMMAND...      `socketpair` fails, as in some sandboxes
    filtered.py no-writes COMMAND...       Landlock forbids making files
"""

import ctypes
import errno
import struct
import subprocess
import sys

SYS_SOCKETPAIR = 53
SYS_PRCTL = 157
SYS_SECCOMP = 317
SYS_LANDLOCK_CREATE_RULESET = 444
SYS_LANDLOCK_RESTRICT_SELF = 446
LANDLOCK_ACCESS_FS_MAKE_REG = 1 << 8
PR_SET_CHILD_SUBREAPER = 36
PR_SET_NO_NEW_PRIVS = 38
SECCOMP_SET_MODE_FILTER = 1
SECCOMP_FILTER_FLAG_NEW_LISTENER = 8
SECCOMP_RET_ERRNO = 0x0005_0000
SECCOMP_RET_ALLOW = 0x7FFF_0000
# Offsets in `struct seccomp_data`.
NUMBER = 0
FIRST_ARGUMENT = 16


def load(offset):
    return struct.pack("HBBI", 0x20, 0, 0, offset)


def skip_unless(value, count):
    return struct.pack("HBBI", 0x15, 0, count, value)


def answer(action):
    return struct.pack("HBBI", 0x06, 0, 0, action)


def install(instructions, flags):
    libc = ctypes.CDLL(None, use_errno=True)
    code = ctypes.create_string_buffer(b"".join(instructions))
    program = struct.pack("HP", len(instructions), ctypes.addressof(code))
    if libc.prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) < 0:
        raise OSError(ctypes.get_errno(), "prctl")
    if libc.syscall(SYS_SECCOMP, SECCOMP_SET_MODE_FILTER, flags, program) < 0:
        raise OSError(ctypes.get_errno(), "seccomp")


def forbid_new_files():
    libc = ctypes.CDLL(None, use_errno=True)
    handled = struct.pack("Q", LANDLOCK_ACCESS_FS_MAKE_REG)
    ruleset = libc.syscall(SYS_LANDLOCK_CREATE_RULESET, handled, len(handled), 0)
    libc.prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
    if libc.syscall(SYS_LANDLOCK_RESTRICT_SELF, ruleset, 0) < 0:
        raise OSError(ctypes.get_errno(), "landlock")


if __name__ == "__main__":
    host, *command = sys.argv[1:]
    if host == "listener":
        install([answer(SECCOMP_RET_ALLOW)], SECCOMP_FILTER_FLAG_NEW_LISTENER)
    elif host == "no-writes":
        forbid_new_files()
    elif host == "no-sockets":
        refusal = answer(SECCOMP_RET_ERRNO | errno.EPERM)
        install([
            load(NUMBER), skip_unless(SYS_SOCKETPAIR, 1), refusal, answer(SECCOMP_RET_ALLOW),
        ], 0)
    else:
        install([
            load(NUMBER), skip_unless(SYS_PRCTL, 3),
            load(FIRST_ARGUMENT), skip_unless(PR_SET_CHILD_SUBREAPER, 1),
            answer(SECCOMP_RET_ERRNO | errno.EINVAL), answer(SECCOMP_RET_ALLOW),
        ], 0)
    # This process stays, because a listener lasts only while its descriptor is open.
    sys.exit(subprocess.call(command))
