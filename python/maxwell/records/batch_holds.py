"""The resources that a batch's next job can wait for, besides funds, and their status texts."""

from __future__ import annotations

from typing import Final, Literal

type Hold = Literal["provider", "memory", "cores", "weight"]

HOLD_REASONS: Final[dict[Hold, str]] = {
    "provider": "starting further jobs as the provider has room; --parallel sets a fixed number",
    "memory": "starting further jobs as the memory that its tasks need becomes available",
    "cores": "starting further jobs as cores become free",
    "weight": "starting fewer jobs to leave other judged batches their share",
}
"""They quote no amounts, because clients print each distinct reason."""
