"""A seccomp filter that blocks the system calls that remain unsafe inside namespaces.

Kernel keyrings, used for disk encryption and Kerberos, are shared by all of a user's processes,
even across namespaces. The other blocked calls expose a large, often exploited attack surface.
"""

from __future__ import annotations

import errno
import os
import struct
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterable

X86_64, _AARCH64, _RISCV64 = 0xC000003E, 0xC00000B7, 0xC00000F3
_GENERIC: Final = {
    "add_key": 217,
    "request_key": 218,
    "keyctl": 219,
    "perf_event_open": 241,
    "bpf": 280,
    "userfaultfd": 282,
    "io_uring_setup": 425,
}
_ARCHITECTURES: Final = {
    "x86_64": (
        X86_64,
        {
            "add_key": 248,
            "request_key": 249,
            "keyctl": 250,
            "perf_event_open": 298,
            "bpf": 321,
            "userfaultfd": 323,
            "io_uring_setup": 425,
        },
    ),
    "aarch64": (_AARCH64, _GENERIC),
    "riscv64": (_RISCV64, _GENERIC),
}
"""The audit architecture ID and system call numbers for each architecture."""
_X32: Final = 0x4000_0000
"""The first system call number of the x32 ABI, which duplicates the x86-64 calls."""
# BPF opcodes, field offsets and seccomp return values.
_LOAD, _IF_EQUAL, _IF_AT_LEAST, _RETURN = 0x20, 0x15, 0x35, 0x06
_NUMBER_OFFSET, _ARCH_OFFSET = 0, 4
_ALLOW: Final = 0x7FFF_0000
_SKIP: Final = 0x0005_0000


def seccomp_filter(machine: str | None = None) -> bytes:
    """Returns the filter for `bwrap --seccomp`; empty on an unsupported architecture.

    Args:
        machine: the architecture as printed by `uname -m`; defaults to the host's.
    """
    architecture = _ARCHITECTURES.get(machine or os.uname().machine)
    if architecture is None:
        return b""
    audit_arch, calls = architecture
    return assemble(audit_arch, calls.values(), errno.ENOSYS, skips_other_abis=True)


def assemble(audit_arch: int, calls: Iterable[int], code: int, *, skips_other_abis: bool) -> bytes:
    """Returns a filter that skips some system calls. They fail with `code`, or succeed for 0."""
    numbers = sorted(calls)
    # Jump offsets are relative, and target one of the two final instructions.
    other_abi = len(numbers) + skips_other_abis  # The jump to `_ALLOW`, or one more to `_SKIP`.
    instructions = [
        (_LOAD, 0, 0, _ARCH_OFFSET),
        (_IF_EQUAL, 0, other_abi + 2, audit_arch),
        (_LOAD, 0, 0, _NUMBER_OFFSET),
        (_IF_AT_LEAST, other_abi, 0, _X32),
        *((_IF_EQUAL, len(numbers) - i, 0, number) for i, number in enumerate(numbers)),
        (_RETURN, 0, 0, _ALLOW),
        (_RETURN, 0, 0, _SKIP | code),
    ]
    return b"".join(struct.pack("=HBBI", *instruction) for instruction in instructions)
