"""Finds the end of an existing audit log, so that a daemon can continue its hash chain."""

from __future__ import annotations

from hashlib import sha256
from typing import TYPE_CHECKING

from maxwell.errors import MaxwellError
from maxwell.market.receipts.node_writer import NO_HASH
from maxwell.market.receipts.store import read_file, read_items
from maxwell.records.run_directory import RECEIPTS_FILE
from maxwell.records.segments import SEAL_FILE, segment_name

if TYPE_CHECKING:
    from pathlib import Path


def last_statement_hash(directory: Path, segment: int) -> bytes:
    """Returns the SHA-256 of a log segment's last complete signed record, or zeros if none."""
    segment_dir = directory / segment_name(segment)
    try:
        return sha256((segment_dir / SEAL_FILE).read_bytes()).digest()
    except OSError:
        pass
    last = NO_HASH
    try:
        for item in read_items(read_file(segment_dir / RECEIPTS_FILE), what=RECEIPTS_FILE):
            last = sha256(item.statement).digest()
    except MaxwellError:
        pass  # the file is truncated, missing or invalid
    return last
