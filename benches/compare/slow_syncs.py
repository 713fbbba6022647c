"""Runs a command as if its disk took longer for each sync.

    python3 slow_syncs.py SECONDS COMMAND...

A seccomp filter holds those calls until a child process lets them continue (`seccomp_unotify(2)`).
strace can delay calls too, but it also stops at every other call of a thread that has not synced
yet. That takes processor time from everything else on the host.
"""

import contextlib
import ctypes
import fcntl
import os
import signal
import struct
import sys
import threading
import time

# The numbers of seccomp, fsync, fdatasync, and pwritev2, in which a node's log syncs.
SECCOMP, *SYNCS = {"x86_64": [317, 74, 75, 328], "aarch64": [277, 82, 83, 287]}[os.uname().machine]
LOAD, JUMP_IF_EQUAL, RETURN = 0x20, 0x15, 0x06
ALLOW, NOTIFY = 0x7FFF0000, 0x7FC00000
SET_MODE_FILTER, NEW_LISTENER = 1, 8
RECEIVE, SEND, CONTINUE = 0xC0502100, 0xC0182101, 1
SET_PDEATHSIG, SET_NO_NEW_PRIVS = 1, 38

libc = ctypes.CDLL(None, use_errno=True)


def hold_syncs():
    steps = [(LOAD, 0, 0, 0)]
    for call in SYNCS:
        steps += [(JUMP_IF_EQUAL, 0, 1, call), (RETURN, 0, 0, NOTIFY)]
    steps.append((RETURN, 0, 0, ALLOW))
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *it) for it in steps))
    program = struct.pack("HP", len(steps), ctypes.addressof(code))

    libc.prctl(SET_NO_NEW_PRIVS, *map(ctypes.c_ulong, [1, 0, 0, 0]))
    listener = libc.syscall(SECCOMP, SET_MODE_FILTER, NEW_LISTENER, program)
    assert listener >= 0, f"cannot install the filter: {os.strerror(ctypes.get_errno())}"
    return listener


def release(listener, seconds):
    while True:
        # A signal can take the call back.
        with contextlib.suppress(FileNotFoundError):
            call = fcntl.ioctl(listener, RECEIVE, bytes(80))
            time.sleep(seconds)
            fcntl.ioctl(listener, SEND, call[:8] + struct.pack("qiI", 0, 0, CONTINUE))


listener = hold_syncs()
if os.fork():
    # Writes through io_uring would pass the filter.
    os.execvpe(sys.argv[2], sys.argv[2:], os.environ | {"OUTRIGGER_WAL_BACKEND": "plain"})

libc.prctl(SET_PDEATHSIG, signal.SIGKILL)
for _ in range(8):
    threading.Thread(target=release, args=[listener, float(sys.argv[1])]).start()
