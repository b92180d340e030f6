"""Estimates whether a proof fits in memory, and in the limit on its cells (committed values)."""

from __future__ import annotations

import os
from bisect import bisect_left
from contextlib import suppress
from pathlib import Path
from typing import Final

import maxwell._native as native
from maxwell.errors import ProofError
from maxwell.proofs.transformers.manifest import Architecture, Manifest

CELL_BYTES: Final = 3
"""Memory per committed witness cell, for the whole proof."""
THREAD_BYTES: Final = 150 << 20
"""Working memory for each thread that proves a full segment."""
SEGMENT_CELL_BYTES: Final = 128
"""Working memory per cell, which bounds the threads' total when a proof is small."""


def proving_bytes(architecture_json: str, positions: int, reply_tokens: int) -> int:
    """Estimates a proof's memory, excluding the weights; raises MX1748 if it is too long."""
    cells = check_length(architecture_json, positions, reply_tokens)
    return CELL_BYTES * cells + min(THREAD_BYTES * _thread_count(), SEGMENT_CELL_BYTES * cells)


def provable_lengths(architecture: Architecture) -> tuple[int, int | None]:
    """Returns the most tokens that a proof covers in total and, for a decoder, in the reply.

    A reply token needs more cells than a prompt token. The total assumes a reply of one token, and
    the reply a prompt of one token.
    """
    if architecture.is_encoder:
        return _longest_text(architecture, 0), None
    return _longest_text(architecture, 1), _longest_reply(architecture, 1)


def check_length(architecture_json: str, positions: int, reply_tokens: int) -> int:
    """Returns a proof's estimated cells; raises MX1748, with the length that fits, if too many."""
    if (cells := _cells(architecture_json, positions, reply_tokens)) is not None:
        return cells
    architecture, prompt = Architecture.parse(architecture_json), positions - reply_tokens
    limit, hint = f"{provable_lengths(architecture)[0]:,} tokens", "shorten the prompt"
    if reply_tokens and (room := _longest_reply(architecture, prompt)):
        limit += f", and a reply of at most {room:,} after this prompt of {prompt:,}"
        hint += f" or set --max-tokens {room}"
    elif reply_tokens and (total := _longest_text(architecture, reply_tokens)) > reply_tokens:
        limit += (
            f", and a prompt of at most {total - reply_tokens:,} before a reply of {reply_tokens:,}"
        )
    raise ProofError(
        f"cannot prove {positions:,} tokens with this model: a proof covers at most {limit}",
        code="MX1748",
        hint=hint,
    )


def _longest_text(architecture: Architecture, reply_tokens: int) -> int:
    text, limit = architecture.encode(), Manifest.parse(architecture.manifest).max_input_tokens
    lengths = range(1, limit + 1)
    return bisect_left(lengths, True, key=lambda n: _cells(text, n, reply_tokens) is None)


def _longest_reply(architecture: Architecture, prompt_tokens: int) -> int:
    text, limit = architecture.encode(), Manifest.parse(architecture.manifest).max_input_tokens
    lengths = range(1, limit - prompt_tokens + 1)
    return bisect_left(lengths, True, key=lambda n: _cells(text, prompt_tokens + n, n) is None)


def _cells(architecture_json: str, positions: int, reply_tokens: int) -> int | None:
    """Returns None if the proof would exceed a limit."""
    try:
        return native.transformer_witness_cells(architecture_json, positions, reply_tokens)
    except native.ProofFailure:
        return None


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
