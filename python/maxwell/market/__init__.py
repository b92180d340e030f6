"""Credit accounting: the ledger, credit creation, fees and rewards for verified results."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.util.lazy import lazy_names

if TYPE_CHECKING:
    from maxwell.market.recompute_scores import recompute_bits

__getattr__, __dir__ = lazy_names(
    __name__, {"maxwell.market.recompute_scores": ("recompute_bits",)}
)

__all__ = ["recompute_bits"]
