"""Reads and writes the receipt file, an append-only CBOR sequence (RFC 8742).

Each item is `[statement, receipts]`: first the opening with no receipts, then one item per batch.
Writes are unbuffered, so a killed run leaves at most one partial item, at the end. As with the
event log, a disk error stops the writer but not the run. The summary counts the lost batches.
"""

from __future__ import annotations

import errno
import os
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.errors import BadReceipt, ConfigError
from maxwell.market.receipts.cbor import TruncatedError, decode_first, encode
from maxwell.util import user_file_io

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

    from maxwell.records.events import Sink

FILE_BYTES_MAX: Final = 1 << 30
"""Maximum receipt file size. Eight processes write 3 KB/s and reach it in four days."""
BATCH_RECEIPTS_MAX: Final = 65_536
"""Maximum receipts per batch: twice the number needed for 5,000 guests on 6 cells."""
ITEM_HEAD: Final = 0x82
"""The first byte of a receipt file: the CBOR header of a two-element array."""
SUMMARY_BYTES_MAX: Final = 16 << 20
"""Maximum summary size. A summary needs about 40 bytes per process."""


class ReceiptFile:
    """Appends to a receipt file and tolerates write failures.

    Args:
        path: the file, which is overwritten if it exists.
        bytes_max: the size at which writing stops.
        sink: replaces the file in tests.

    Raises:
        ConfigError: MX1000 if the file cannot be created. Later I/O errors are never raised.
    """

    def __init__(
        self, path: Path, *, bytes_max: int = FILE_BYTES_MAX, sink: Sink | None = None
    ) -> None:
        try:
            self._sink: Sink | None = path.open("wb", buffering=0) if sink is None else sink
        except OSError as error:
            raise ConfigError(
                f"failed to write receipts to {path}: {error.strerror}",
                hint="choose a writable directory with `--out`",
            ) from error
        self._name = path.name
        self._bytes = 0
        self._bytes_max = bytes_max
        self.lost = 0
        """Number of items that could not be written."""
        self._failure: str | None = None

    def append(self, statement: bytes, receipts: Sequence[bytes]) -> None:
        """Appends a signed statement and its receipts. A failed write increments `lost`."""
        sink = self._sink
        if sink is None:
            self.lost += 1
            return
        item = encode([statement, list(receipts)])
        if self._bytes + len(item) > self._bytes_max:
            self._fail(sink, f"the file reached {self._bytes_max:,} bytes")
            return
        done = 0
        try:
            while done < len(item):
                written = sink.write(item[done:] if done else item)
                if not written:
                    raise OSError(errno.EIO, "nothing was written")
                done += written
        except OSError as error:
            self._fail(sink, os.strerror(error.errno) if error.errno else str(error))
            return
        self._bytes += len(item)

    def _fail(self, sink: Sink, why: str) -> None:
        self._failure = why
        self.lost += 1
        # If truncation fails, the reader detects the partial last item.
        with suppress(OSError):
            sink.truncate(self._bytes)
        self.close()

    def close(self) -> None:
        """Closes the file. Idempotent."""
        sink, self._sink = self._sink, None
        if sink is not None:
            with suppress(OSError):
                sink.close()

    def warning(self) -> str | None:
        """Returns a warning about lost batches for the run's report, or None if none were lost."""
        if not self.lost:
            return None
        return f"{self._name} is incomplete: {self.lost:,} batches lost: {self._failure}"


class Item(msgspec.Struct, frozen=True):
    """A signed statement and its receipts, with their offset in the receipt file."""

    statement: bytes
    receipts: list[bytes]
    offset: int


def read_items(data: bytes | memoryview, *, what: str) -> Iterator[Item]:
    """Yields the items of a receipt file.

    Raises:
        BadReceipt: MX1602 if an item is malformed; MX1610 if the file is empty or truncated.
    """
    if not data:
        raise BadReceipt(f"{what}: file is empty", code="MX1610")
    if data[0] != ITEM_HEAD:
        raise BadReceipt(
            f"{what}: not a receipt file: unexpected header {bytes(data[:8])!r}",
            code="MX1602",
            hint="pass a run's receipts.cbor or an exported receipt",
        )
    at = 0
    while at < len(data):
        try:
            value, end = decode_first(data, at, what=what)
        except TruncatedError as error:
            raise BadReceipt(
                f"{what}: truncated after {at:,} valid bytes of {len(data):,}: {error}",
                code="MX1610",
            ) from error
        statement, receipts = value if isinstance(value, list) and len(value) == 2 else (None, None)
        if not isinstance(statement, bytes) or not isinstance(receipts, list):
            raise BadReceipt(f"{what}: invalid batch at byte {at}", code="MX1602")
        found = [entry for entry in receipts if isinstance(entry, bytes)]
        if len(found) != len(receipts) or len(found) > BATCH_RECEIPTS_MAX:
            raise BadReceipt(f"{what}: invalid receipt list at byte {at}", code="MX1602")
        yield Item(statement, found, at)
        at = end


def read_file(path: Path) -> bytes:
    """Reads a receipt file into memory.

    This avoids mmap, because concurrent truncation of a mapped file would crash the process.

    Raises:
        ConfigError: MX1002 if the file is unreadable or exceeds `FILE_BYTES_MAX`.
    """
    try:
        return user_file_io.read_file(path, FILE_BYTES_MAX)
    except OSError as error:
        raise ConfigError(
            f"failed to read {path}: {error.strerror}",
            code="MX1002",
            hint="pass a run directory that contains receipts",
        ) from error
