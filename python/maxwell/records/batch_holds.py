"""What can keep a batch from starting a job that it could pay for, and how its status says so."""

from __future__ import annotations

from typing import Final, Literal, TypeAlias

Hold: TypeAlias = Literal["provider", "memory", "cores"]

HOLD_REASONS: Final[dict[Hold, str]] = {
    "provider": "starting further jobs as the provider has room; --parallel sets a fixed number",
    "memory": "starting further jobs as the memory that its tasks need becomes available",
    "cores": "starting further jobs as cores become free",
}
"""They quote no amounts, because clients print each distinct reason."""
