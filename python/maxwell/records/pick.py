"""The choice between a batch's variants that `--pick` makes.

Variants are numbered from 0, in the order of `config.variants.variants`.
"""

from __future__ import annotations

from typing import Final, Literal, TypeAlias

import msgspec

Goal: TypeAlias = Literal["best", "cheapest"]
VARIANTS_MAX: Final = 1_000
"""Every result leads to a comparison of all variants."""
MARGIN_POINTS: Final = 5.0
WARM_UP_TASKS: Final = 12
"""Every variant gets this many tasks."""
AWAITS_RESULTS: Final = "waiting for the results from which --pick chooses the next attempts"


class Pick(msgspec.Struct, frozen=True, kw_only=True):
    """The question that a batch answers, and its answer so far."""

    goal: Goal
    margin: float | None = None
    """How far below the best the cheapest may be, in points or in grades; None for the default."""
    has_ended: bool = False
    """Whether the rule starts nothing more, because no rival is open or their tasks ran out."""
    choice: int | None = None
    """The variant that the results favour. None until one has a score."""
    rivals: tuple[int, ...] = ()
    """The variants that could still overturn the choice."""
    unscored: tuple[int, ...] = ()
    """The variants that are left out, because under a quarter of their tasks were scored."""
    is_priced: bool = False
    """Whether costs are compared in dollars, instead of joules."""

    @property
    def is_decided(self) -> bool:
        """Whether no rival is open. The choice can still be wrong."""
        return self.choice is not None and not self.rivals

    @property
    def takes_grades(self) -> bool:
        """Whether it compares grades, if there are any. The default margin is not one of grades."""
        return self.goal == "best" or self.margin is not None


class PickVariant(msgspec.Struct, frozen=True, kw_only=True):
    """A variant's results, up to its first task in the batch's order that has not ended."""

    values: dict[str, str]
    tasks: int
    """The tasks that count. The repetitions of a task count as one, with their mean."""
    errors: int
    """Its runs that an error has left unscored, which count as unsolved."""
    mean: float | None
    """Its share solved, or its mean grade. None without a task."""
    cost_microusd: int
    energy_uj: int
    """The means over its scored runs."""
    skipped: int
    """Its rows that the rule left out."""


class PickReport(msgspec.Struct, frozen=True, kw_only=True):
    """A pick, as it follows from a batch's rows."""

    pick: Pick
    uses_grades: bool
    variants: tuple[PickVariant, ...]
    saved_microusd: int
    saved_uj: int
    """Estimates of what the skipped rows would have used, at the means of their variants."""
