"""The system calls that the standard library lacks."""

from __future__ import annotations

import ctypes
import os
import signal
import sys
from _socket import CMSG_SPACE, SCM_RIGHTS, SOL_SOCKET, socket
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from .messages import PACKET_BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import Generator

LIBC: Final = ctypes.PyDLL(None)
"""Its functions keep the interpreter's lock, so that a child starts with it."""
_SYS_CLONE: Final = {"x86_64": 56, "aarch64": 220}[os.uname().machine]
_CLONE_PARENT: Final = 0x8000
_PR_SET_PDEATHSIG: Final = 1
_PR_SET_THP_DISABLE: Final = 41
_ARGUMENT_ADDRESSES: Final = slice(45, 47)
"""`arg_start` and `arg_end`, among the fields of `/proc/self/stat` that follow the name."""
_DESCRIPTORS_MAX: Final = 12


def clone_sibling() -> int:
    """Forks another child of this process's parent. Returns 0 in it, or -1 on failure.

    The C library and Python do not learn of it, so it may only fork properly or execute a program.
    """
    arguments = (_SYS_CLONE, _CLONE_PARENT | signal.SIGCHLD, 0, 0, 0, 0)
    return LIBC.syscall(*map(ctypes.c_long, arguments))


def prctl(option: int, value: int) -> int:
    return LIBC.prctl(*map(ctypes.c_long, (option, value, 0, 0, 0)))


def die_with_parent() -> None:
    prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)


def disable_huge_pages() -> None:
    prctl(_PR_SET_THP_DISABLE, 1)


@contextmanager
def on_cores(count: int) -> Generator[None]:
    """Limits this process to some CPUs, starting with the current one. 0 stands for all."""
    allowed = os.sched_getaffinity(0)
    current = LIBC.sched_getcpu()
    os.sched_setaffinity(0, sorted(allowed, key=lambda cpu: cpu != current)[: count or None])
    yield
    os.sched_setaffinity(0, allowed)


def set_command_line(argv: list[bytes]) -> None:
    """Changes what `ps` shows, as far as it fits in place of this process's own command line."""
    with open("/proc/self/stat", "rb", buffering=0) as file:
        fields = file.readall().rpartition(b")")[2].split()
    start, end = map(int, fields[_ARGUMENT_ADDRESSES])
    if (size := end - start) > 0:
        ctypes.memmove(start, b"\0".join(argv)[: size - 1].ljust(size, b"\0"), size)


def has_shared_memory() -> bool:
    with open("/proc/self/maps", "rb") as maps:
        return any(line.split()[1] in (b"rw-s", b"rwxs") for line in maps)


def move_descriptor(source: int, target: int) -> None:
    os.dup2(source, target)
    os.close(source)


def open_descriptors() -> set[int]:
    names = os.listdir("/proc/self/fd")  # One of them was the directory's own.
    return {int(name) for name in names if os.path.lexists(f"/proc/self/fd/{name}")}


def send_descriptor(link: socket, packet: bytes, descriptor: int) -> None:
    link.sendmsg([packet], [(SOL_SOCKET, SCM_RIGHTS, descriptor.to_bytes(4, sys.byteorder))])


def receive_packet(link: socket) -> tuple[bytes, tuple[int, ...]]:
    """Returns a packet and its descriptors, or exits if the peer has."""
    data, control, _, _ = link.recvmsg(PACKET_BYTES_MAX, CMSG_SPACE(4 * _DESCRIPTORS_MAX))
    if not (data or control):
        os._exit(0)
    return data, tuple(memoryview(control[0][2]).cast("i")) if control else ()


def receive_request(link: socket) -> tuple[list[bytes], tuple[int, ...]]:
    """Returns the strings and descriptors that the supervisor's program has sent, or exits."""
    data, descriptors = receive_packet(link)
    if not descriptors:
        os._exit(0)
    return data.split(b"\0"), descriptors
