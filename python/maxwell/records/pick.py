"""The choice between a batch's variants that `--pick` makes.

Variants are numbered from 0, in the order of `config.variants.variants`.
"""

from __future__ import annotations

from typing import Final, Literal

import msgspec

type Goal = Literal["best", "cheapest"]
VARIANTS_MAX: Final = 1_000
"""Every result leads to a comparison of all variants."""
MARGIN_POINTS: Final = 5.0
WARM_UP_TASKS: Final = 12
"""Every variant gets this many tasks."""
FAILURES_MAX: Final = 3
"""The batch's cursor, which has the pick, is rewritten after every job."""
AWAITS_RESULTS: Final = "waiting for the results from which --pick chooses the next attempts"


class VariantFailure(msgspec.Struct, frozen=True, kw_only=True):
    """The runs of a variant that an error has left unscored."""

    variant: int
    runs: int
    reason: str
    """That of the first in the batch's order."""


class Pick(msgspec.Struct, frozen=True, kw_only=True):
    """The question that a batch answers, and its answer so far."""

    goal: Goal
    margin: float | None = None
    """How far below the best the cheapest may be, in points or in grades; None for the default."""
    has_ended: bool = False
    """Whether the rule starts nothing more, because no rival is open or their tasks ran out."""
    choice: int | None = None
    """The variant that the results favour. None until one has a score."""
    choice_tasks: int = 0
    """How far the choice has come in the batch's order of tasks."""
    rivals: tuple[int, ...] = ()
    """The variants that could still overturn the choice."""
    unscored: tuple[int, ...] = ()
    """The variants that are left out, because under a quarter of their tasks were scored."""
    is_priced: bool = False
    """Whether costs are compared in dollars, instead of joules."""
    unranked: tuple[int, ...] = ()
    """The variants that may be the cheapest, but whose joules rest on a default estimate."""
    failures: tuple[VariantFailure, ...] = ()
    """Those of the three variants that have the most."""

    @property
    def is_decided(self) -> bool:
        """Whether it has ended with every rival ruled out by scores. It can still be wrong."""
        has_doubts = bool(self.rivals or self.unscored or self.unranked or self.failures)
        return self.has_ended and self.choice is not None and not has_doubts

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
    """The means over its runs that have had their try."""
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
