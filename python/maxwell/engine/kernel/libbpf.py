"""A minimal binding to the system's libbpf.

The library is loaded on first use, so only nodes that use the kernel scheduler need it.
"""

from __future__ import annotations

import ctypes
import functools
import os
from ctypes import c_char_p, c_int, c_size_t, c_uint32, c_uint64, c_void_p
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from pathlib import Path

LIBRARY: Final = "libbpf.so.1"
_MESSAGE_BYTES_MAX: Final = 1 << 20
_WARNING: Final = 0
_PRINT_FUNCTION: Final = ctypes.CFUNCTYPE(c_int, c_int, c_char_p, c_void_p)
_SIGNATURES: Final[dict[str, tuple[type | None, list[type]]]] = {
    "libbpf_set_print": (c_void_p, [_PRINT_FUNCTION]),
    "libbpf_num_possible_cpus": (c_int, []),
    "bpf_object__open_file": (c_void_p, [c_char_p, c_void_p]),
    "bpf_object__load": (c_int, [c_void_p]),
    "bpf_object__close": (None, [c_void_p]),
    "bpf_object__find_map_by_name": (c_void_p, [c_void_p, c_char_p]),
    "bpf_map__fd": (c_int, [c_void_p]),
    "bpf_map__value_size": (c_uint32, [c_void_p]),
    "bpf_map__set_max_entries": (c_int, [c_void_p, c_uint32]),
    "bpf_map__attach_struct_ops": (c_void_p, [c_void_p]),
    "bpf_link__destroy": (c_int, [c_void_p]),
    "bpf_map_lookup_elem": (c_int, [c_int, c_void_p, c_void_p]),
    "bpf_map_update_elem": (c_int, [c_int, c_void_p, c_void_p, c_uint64]),
    "bpf_map_delete_elem": (c_int, [c_int, c_void_p]),
}

_warnings: list[str] = []
"""Warnings that libbpf printed during the current call, including the verifier's log."""


class BpfError(Exception):
    """A BPF operation failed. `log` holds libbpf's warnings."""

    def __init__(self, message: str, log: str = "") -> None:
        super().__init__(message)
        self.log = log


def library_version() -> tuple[int, int] | None:
    """Returns libbpf's major and minor version, or None if it is not installed."""
    try:
        found = ctypes.CDLL(LIBRARY)
        return found.libbpf_major_version(), found.libbpf_minor_version()
    except OSError, AttributeError:
        return None


@_PRINT_FUNCTION
def _record_warning(level: int, template: bytes, arguments: int) -> int:
    if level == _WARNING:
        text = ctypes.create_string_buffer(_MESSAGE_BYTES_MAX)
        ctypes.CDLL(None).vsnprintf(text, c_size_t(len(text)), template, c_void_p(arguments))
        _warnings.append(text.value.decode(errors="replace"))
    return 0


@functools.cache
def library() -> ctypes.CDLL:
    """Loads libbpf and declares the functions in use."""
    try:
        loaded = ctypes.CDLL(LIBRARY, use_errno=True)
    except OSError as error:
        raise BpfError(f"failed to load {LIBRARY}: {error}") from error
    for name, (result, arguments) in _SIGNATURES.items():
        function = getattr(loaded, name)
        function.restype, function.argtypes = result, arguments
    loaded.libbpf_set_print(_record_warning)
    return loaded


def _call(action: str, name: str, *arguments: object) -> int:
    """Calls a function that fails by returning a null pointer or a negative number."""
    _warnings.clear()
    result: int | None = getattr(library(), name)(*arguments)
    if result is None or result < 0:
        reason = os.strerror(ctypes.get_errno() if result is None else -result)
        raise BpfError(f"failed to {action}: {reason}", "".join(_warnings))
    return result


def possible_cpu_count() -> int:
    """Returns the number of CPUs that can ever be online."""
    return _call("count the CPUs", "libbpf_num_possible_cpus")


class BpfObject:
    """A BPF object file and its maps. All descriptors are close-on-exec."""

    def __init__(self, path: Path) -> None:
        self.handle = _call(f"open {path}", "bpf_object__open_file", bytes(path), None)
        self._link = 0

    def _map(self, name: str) -> int:
        action = f"find the BPF map {name}"
        return _call(action, "bpf_object__find_map_by_name", self.handle, name.encode())

    def resize(self, name: str, entries: int) -> None:
        """Sets the length of an array. Call this before `load`."""
        _call(f"resize the BPF map {name}", "bpf_map__set_max_entries", self._map(name), entries)

    def load(self) -> None:
        """Creates the maps and has Linux verify the programs."""
        _call("load the BPF program", "bpf_object__load", self.handle)

    def descriptor(self, name: str) -> int:
        """Returns a map's file descriptor, which this object owns."""
        return _call(f"access the BPF map {name}", "bpf_map__fd", self._map(name))

    def value_bytes(self, name: str) -> int:
        return _call(f"inspect the BPF map {name}", "bpf_map__value_size", self._map(name))

    def lookup(self, name: str, key: bytes) -> bytes:
        value = ctypes.create_string_buffer(self.value_bytes(name))
        _call(f"read the BPF map {name}", "bpf_map_lookup_elem", self.descriptor(name), key, value)
        return value.raw

    def update(self, name: str, key: bytes, value: bytes) -> None:
        """Inserts or replaces an element of a map. A short value is padded with zeros."""
        value = value.ljust(self.value_bytes(name), b"\0")
        action = f"update the BPF map {name}"
        _call(action, "bpf_map_update_elem", self.descriptor(name), key, value, 0)

    def delete(self, name: str, key: bytes) -> None:
        _call(f"update the BPF map {name}", "bpf_map_delete_elem", self.descriptor(name), key)

    def attach(self, name: str) -> None:
        """Attaches a `struct_ops` map until this object is closed or the process exits."""
        self._link = _call("attach the BPF program", "bpf_map__attach_struct_ops", self._map(name))

    def detach(self) -> None:
        """Reverses `attach`. The maps keep their contents. Idempotent."""
        library().bpf_link__destroy(self._link)  # Ignores a null pointer.
        self._link = 0

    def close(self) -> None:
        """Detaches and unloads the programs. Idempotent."""
        self.detach()
        library().bpf_object__close(self.handle)
        self.handle = 0
