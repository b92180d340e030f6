"""A judged batch's place among those with which it competes."""

from __future__ import annotations

from typing import Final, Literal

import msgspec

type Resource = Literal["rate_limit", "model_power", "cpu", "dollars"]

STANDING_S: Final = 5
"""How long a batch's status shows the result of its latest weighing."""


class Standing(msgspec.Struct, frozen=True, kw_only=True):
    """How a batch's verdicts weight its claim to a scarce resource."""

    resource: Resource
    """The resource for which it has the lowest weight."""
    weight_ppm: int
    """Its share, relative to that of the best batch."""
    share_ppm: int
    """Its part of what it and its rivals get together, while all of them want more."""
    rivals: int
    """The number of other judged batches that compete for the resource."""
    solved: int
    used: int
    """The usage that was weighed, including that of running tasks.

    It is in microdollars for `dollars`, and otherwise in microjoules. For `cpu`, it excludes model
    calls.
    """
    leader: str = ""
    """The best rival, if this batch is behind and has the same account."""
