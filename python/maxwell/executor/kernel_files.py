"""Low-overhead reads and writes of `/proc` and cgroup files."""

from __future__ import annotations

import os
from typing import Final

_PART_BYTES: Final = 4_096


def read_whole(path: str) -> bytes:
    """Reads a kernel file with raw system calls, avoiding the cost of a file object."""
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        text = part = os.read(descriptor, _PART_BYTES)
        while part:
            part = os.read(descriptor, _PART_BYTES)
            text += part
        return text
    finally:
        os.close(descriptor)


def write_whole(path: str, text: str) -> None:
    """Writes to an existing kernel file in one system call."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CLOEXEC)
    try:
        os.write(descriptor, text.encode())
    finally:
        os.close(descriptor)
