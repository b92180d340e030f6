"""Estimates whether a transformer proof fits in the cell limit, in memory and in a message."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import Final

import maxwell._native as native
from maxwell.errors import ProofError
from maxwell.proofs.transformers.native_backend import Header, native_errors

CELL_BYTES: Final = 3
"""Memory per committed witness cell, for the whole proof."""
THREAD_BYTES: Final = 150 << 20
"""Working memory for each thread that proves a full segment."""
SEGMENT_CELL_BYTES: Final = 128
"""Working memory per cell, which bounds the threads' total when a proof is small."""
PROOF_BASE_BYTES: Final = 6 << 20
CELLS_PER_PROOF_BYTE: Final = 28
"""With `PROOF_BASE_BYTES`, a generous fit to the sizes of public proofs at 100 bits."""
HIDING_SIZE_PERCENT: Final = 130


def proving_bytes(architecture_json: str, positions: int, reply_tokens: int) -> int:
    """Estimates a proof's memory, excluding the weights.

    Raises:
        ProofError: MX1748 if the proof would exceed the cell limit.
    """
    cells = _cells(architecture_json, positions, reply_tokens)
    return CELL_BYTES * cells + min(THREAD_BYTES * _thread_count(), SEGMENT_CELL_BYTES * cells)


def proof_bytes(header: Header, positions: int, reply_tokens: int) -> int:
    """Estimates a proof's size, excluding the tokenizer and the commitment history."""
    cells = _cells(header.architecture_json, positions, reply_tokens)
    size = (PROOF_BASE_BYTES + cells // CELLS_PER_PROOF_BYTE) * header.security // 100
    return size * HIDING_SIZE_PERCENT // 100 if header.openings else size


def _cells(architecture_json: str, positions: int, reply_tokens: int) -> int:
    try:
        with native_errors():
            return native.transformer_witness_cells(architecture_json, positions, reply_tokens)
    except ProofError as error:
        raise ProofError(
            f"cannot prove {positions:,} tokens with this model: {error.message}",
            code="MX1748",
            hint="shorten the prompt or lower --max-tokens",
        ) from error


def available_bytes() -> int:
    """Returns the memory that the machine can provide without swapping."""
    with suppress(OSError, IndexError, ValueError):
        fields = Path("/proc/meminfo").read_text("ascii").partition("MemAvailable:")[2].split()
        return int(fields[0]) << 10
    return os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")


def _thread_count() -> int:
    with suppress(ValueError):
        if (count := int(os.environ.get("RAYON_NUM_THREADS", ""))) > 0:
            return count
    return len(os.sched_getaffinity(0))
