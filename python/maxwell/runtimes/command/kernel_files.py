"""Low-overhead reads and writes of `/proc` and cgroup files."""

from __future__ import annotations

import os
from typing import Final

_CHUNK_BYTES: Final = 4_096


def read_kernel_file(path: str) -> bytes:
    """Reads a kernel file with raw system calls, avoiding the cost of a file object."""
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        text = chunk = os.read(descriptor, _CHUNK_BYTES)
        while chunk:
            chunk = os.read(descriptor, _CHUNK_BYTES)
            text += chunk
        return text
    finally:
        os.close(descriptor)


def write_kernel_file(path: str, text: str) -> None:
    """Writes to an existing kernel file in one system call."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CLOEXEC)
    try:
        os.write(descriptor, text.encode())
    finally:
        os.close(descriptor)
