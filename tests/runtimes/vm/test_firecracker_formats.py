"""Tests the parser of Firecracker's responses and the storage of its memory files."""

import random
import tempfile
from contextlib import suppress

import pytest

from maxwell.errors import VmError
from maxwell.runtimes.vm.monitors import firecracker_memory
from maxwell.runtimes.vm.monitors.firecracker_api import parse_response
from maxwell.runtimes.vm.monitors.firecracker_memory import BLOCK_BYTES

# Recorded from Firecracker 1.16.1.
REJECTION = (
    b"HTTP/1.1 400 \r\nServer: Firecracker API\r\nConnection: keep-alive\r\n"
    b"Content-Type: application/json\r\nContent-Length: 65\r\n\r\n"
    b'{"fault_message":"Invalid request method and/or path: PUT nope."}'
)


def test_response_is_parsed_only_when_complete():
    assert {parse_response(REJECTION[:length]) for length in range(len(REJECTION))} == {None}
    assert parse_response(REJECTION) == (400, "Invalid request method and/or path: PUT nope.")


def test_endless_response_is_rejected():
    with pytest.raises(ValueError, match="too long"):
        parse_response(b"x" * (1 << 17))


def test_mutated_responses_raise_only_value_errors():
    generator = random.Random(31)
    pieces = [b"", b"[", b"\\ud800", b"9" * 5_000, b"\r\n\r\n", b"\x1b", b'"', b"\xff"]
    for _ in range(3_000):
        data = bytearray(REJECTION)
        for _ in range(generator.randint(1, 3)):
            start = generator.randrange(len(data))
            data[start : start + generator.randint(0, 4)] = generator.choice(pieces)
        with suppress(ValueError):
            response = parse_response(bytes(data))
            assert response is None or response[1].isprintable()


def store(directory, memory, *, pack, size_bytes=None):
    with tempfile.TemporaryFile(buffering=0, dir=directory) as source:
        source.write(memory)
        firecracker_memory.store(source, size_bytes or len(memory), directory, pack=pack)


def unpack(directory, size_bytes):
    with tempfile.TemporaryFile(buffering=0, dir=directory) as target:
        firecracker_memory.unpack(directory, target, size_bytes)
        target.seek(0)
        return target.read()


def memory_with(layout):
    """Returns one block for each digit, all zeros except for that digit in its last byte."""
    return b"".join(bytes(BLOCK_BYTES - 1) + bytes([int(digit)]) for digit in layout)


@pytest.mark.parametrize("layout", ["000", "123", "0120030", "10023"])
@pytest.mark.parametrize("pack", [False, True])
def test_memory_is_stored_without_loss(layout, pack, tmp_path):
    memory = memory_with(layout)
    store(tmp_path, memory, pack=pack)
    stored = (tmp_path / "memory").read_bytes()
    assert firecracker_memory.is_packed(tmp_path) == pack
    if pack:
        assert stored == memory_with(layout.replace("0", ""))
        assert unpack(tmp_path, len(memory)) == memory
    else:
        assert stored == memory


@pytest.mark.parametrize("block_map", [b"", b"\1\0", b"\1\1\0", b"\1\0\0\0", b"\2\0\0"])
def test_inconsistent_block_map_is_rejected(block_map, tmp_path):
    store(tmp_path, memory_with("100"), pack=True)
    (tmp_path / "blocks").write_bytes(block_map)
    with pytest.raises(VmError, match="is corrupt"):
        unpack(tmp_path, 3 * BLOCK_BYTES)


def test_incomplete_memory_file_is_rejected(tmp_path):
    with pytest.raises(OSError, match="incomplete"):
        store(tmp_path, memory_with("1"), pack=True, size_bytes=2 * BLOCK_BYTES)
