"""The part of a job's bill that its GPUs account for."""

from __future__ import annotations

import msgspec


class GpuBill(msgspec.Struct, frozen=True, kw_only=True):
    """The energy that a job's cards used above idle, and how far that figure can be trusted."""

    cards: str
    """The cards' UUIDs, separated by commas."""
    energy_uj: int = 0
    """Included in the job's own `energy_uj`."""
    estimated_uj: int = 0
    """The portion of `energy_uj` that no reading confirms."""
    interval_uj: int = 0
    """Half-width of the uncertainty interval around `energy_uj`."""
    reserve_uj: int = 0
    """The most that the cards can use between reaching a limit and the final reading."""
    gaps: int = 0
    """Number of counter resets and other interruptions of the readings."""
    shared_cards: int = 0
    """Number of cards that other processes also used. Their energy is included."""
