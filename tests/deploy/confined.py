"""Run a command under a systemd unit's system call filter: ``confined.py UNIT COMMAND...``. Requires libseccomp.

This reproduces MemoryDenyWriteExecute=, RestrictAddressFamilies= and SystemCallFilter=. The unit's other restrictions
use namespaces, which require root.
"""

import ctypes
import errno
import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

ALLOW: Final = 0x7FFF0000
REFUSE: Final = 0x00050000
"""The seccomp action that fails a call with the errno in its low bits."""

NOT_EQUAL, EQUAL, MASKED = 1, 4, 7
PR_SET_NO_NEW_PRIVS: Final = 38
FAMILIES: Final = 46
"""The number of address families in Linux."""

PROT_WRITE, PROT_EXEC = 2, 4
SHM_EXEC: Final = 0o100000


class ArgComparison(ctypes.Structure):
    """libseccomp's ``struct scmp_arg_cmp``, a condition on a system call argument."""

    _fields_ = [("arg", ctypes.c_uint), ("op", ctypes.c_int), ("a", ctypes.c_uint64), ("b", ctypes.c_uint64)]


library = ctypes.CDLL("libseccomp.so.2", use_errno=True)
library.seccomp_init.restype = ctypes.c_void_p
library.seccomp_init.argtypes = [ctypes.c_uint32]
library.seccomp_load.argtypes = [ctypes.c_void_p]
library.seccomp_rule_add_array.argtypes = [
    ctypes.c_void_p,
    ctypes.c_uint32,
    ctypes.c_int,
    ctypes.c_uint,
    ctypes.c_void_p,
]


def settings(unit: Path, name: str) -> list[str]:
    """Return all values of the setting ``name`` in a unit file."""
    return [line.partition("=")[2] for line in unit.read_text().splitlines() if line.startswith(f"{name}=")]


def system_calls(group: str) -> Iterator[str]:
    """Yield the system calls in a systemd ``@group``, including nested groups."""
    listed = subprocess.run(["systemd-analyze", "syscall-filter", group], capture_output=True, text=True, check=True)
    for line in listed.stdout.splitlines()[1:]:
        word = line.strip()
        if word.startswith("@"):
            yield from system_calls(word)
        elif word and not word.startswith("#"):
            yield word


class Filter:
    """A seccomp filter. If several are loaded, the strictest action applies."""

    def __init__(self, otherwise: int) -> None:
        self._filter = library.seccomp_init(otherwise)

    def add(self, action: int, call: str, *compared: ArgComparison) -> None:
        number = library.seccomp_syscall_resolve_name(call.encode())
        if number >= 0:  # negative if this architecture lacks the call
            array = (ArgComparison * len(compared))(*compared)
            done = library.seccomp_rule_add_array(self._filter, action, number, len(compared), array)
            assert done == 0, (call, done)

    def load(self) -> None:
        assert library.seccomp_load(self._filter) == 0


def confine(unit: Path) -> None:
    """Apply the unit's restrictions to this process and to any program that it executes."""
    assert ctypes.CDLL(None).prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) == 0
    calls = set(system_calls("@default"))
    for setting in settings(unit, "SystemCallFilter"):
        for group in setting.removeprefix("~").split():
            (calls.difference_update if setting.startswith("~") else calls.update)(system_calls(group))
    allowed = Filter(REFUSE | errno.EPERM)
    for call in sorted(calls | {"execve"}):
        allowed.add(ALLOW, call)
    rest = Filter(ALLOW)
    if settings(unit, "MemoryDenyWriteExecute") == ["yes"]:
        both = PROT_WRITE | PROT_EXEC
        rest.add(REFUSE | errno.EPERM, "mmap", ArgComparison(2, MASKED, both, both))
        for call in ("mprotect", "pkey_mprotect"):
            rest.add(REFUSE | errno.EPERM, call, ArgComparison(2, MASKED, PROT_EXEC, PROT_EXEC))
        rest.add(REFUSE | errno.EPERM, "shmat", ArgComparison(2, MASKED, SHM_EXEC, SHM_EXEC))
    families = {
        getattr(socket, name) for setting in settings(unit, "RestrictAddressFamilies") for name in setting.split()
    }
    for family in set(range(FAMILIES)) - families:
        rest.add(REFUSE | errno.EAFNOSUPPORT, "socket", ArgComparison(0, EQUAL, family, 0))
    rest.load()
    allowed.load()


if __name__ == "__main__":
    confine(Path(sys.argv[1]))
    os.execvp(sys.argv[2], sys.argv[2:])
