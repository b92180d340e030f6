"""Tests the seccomp filter for each architecture with a small BPF interpreter."""

from __future__ import annotations

import struct

import pytest

from maxwell.runtimes.command.confine.seccomp import seccomp_filter

X86_64, I386, AARCH64, RISCV64 = 0xC000003E, 0x40000003, 0xC00000B7, 0xC00000F3
ALLOW, NO_SUCH_CALL = 0x7FFF0000, 0x00050026


def verdict(rules: bytes, machine: int, number: int) -> int:
    """Evaluates a BPF filter for one system call."""
    instructions = list(struct.iter_unpack("=HBBI", rules))
    accumulator = position = 0
    while True:
        code, equal, other, value = instructions[position]
        position += 1
        if code == 0x20:
            accumulator = {0: number, 4: machine}[value]
        elif code == 0x15:
            position += equal if accumulator == value else other
        elif code == 0x35:
            position += equal if accumulator >= value else other
        else:
            assert code == 0x06
            return value


@pytest.mark.parametrize(
    ("name", "machine", "refused", "allowed"),
    [
        ("x86_64", X86_64, (248, 249, 250, 298, 321, 323, 425, 0x40000000), (0, 59, 247, 424, 462)),
        ("aarch64", AARCH64, (217, 218, 219, 241, 280, 282, 425), (0, 56, 216, 221, 426)),
        ("riscv64", RISCV64, (217, 218, 219, 241, 280, 282, 425), (0, 56, 216, 221, 426)),
    ],
)
def test_dangerous_syscalls_are_denied(
    name: str, machine: int, refused: tuple[int, ...], allowed: tuple[int, ...]
) -> None:
    rules = seccomp_filter(name)
    assert {verdict(rules, machine, number) for number in refused} == {NO_SUCH_CALL}
    assert {verdict(rules, machine, number) for number in allowed} == {ALLOW}
    # Other architectures number their calls differently, so they are denied.
    assert verdict(rules, I386, 1) == NO_SUCH_CALL


def test_unknown_architecture_has_no_filter() -> None:
    assert seccomp_filter("vax") == b""
