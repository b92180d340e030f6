"""A comparison of a batch's tasks by the values of some columns."""

from __future__ import annotations

from typing import Literal

import msgspec

type PickState = Literal["pick", "open", "closed", "unscored"]
"""A variant is the pick, a rival that could still overturn it or not, or has too few scores."""


class Estimate(msgspec.Struct, frozen=True):
    """A share, a mean grade or a difference between two, with its 95 % confidence interval."""

    value: float
    low: float
    high: float


class PossibleRange(msgspec.Struct, frozen=True):
    """A score over all attempted tasks, if their unscored runs were all the worst, or the best."""

    low: float
    high: float


class ScoreWithExtraTries(msgspec.Struct, frozen=True, kw_only=True):
    """A group's score if extra tries count, over the tasks that are then scored throughout."""

    runs: int
    solved: int
    share: Estimate
    grade: Estimate | None = None


class Changes(msgspec.Struct, frozen=True, kw_only=True):
    """How a later run differs from the first, on the compared tasks of a group."""

    fixed: tuple[str, ...]
    """The tasks that it solved more often, by ID, or else by number in the first run's list."""
    broken: tuple[str, ...]
    """The tasks that it solved less often."""
    cost_microusd: int
    """Its cost minus that of the first run."""
    energy_uj: int | None
    """None if the energy of either rests on a default."""


class ComparedGroup(msgspec.Struct, frozen=True, kw_only=True):
    """The compared tasks that have one combination of values. Extra tries are left out."""

    values: tuple[str, ...]
    """One for each of the comparison's `columns`."""
    tasks: int
    runs: int
    """Counts each repetition of a task."""
    solved: int
    """The number of solved runs."""
    share: Estimate | None
    """The mean over its tasks of their share of solved runs; None without tasks."""
    difference: Estimate | None
    """Its share minus that of the first group; None for that group, and without tasks. With a
    pick, the first is the pick's group with the same values in the columns that are not varied."""
    is_within_noise: bool | None
    """Whether chance can explain `grade_difference`, or without grades `difference`, given that
    any group could have been the first."""
    cost_microusd: int
    """That of its runs. Like the energy, it omits interrupted attempts and unconfirmed calls."""
    energy_uj: int
    cost_per_solved_microusd: int | None
    """Rounded down, like the energy; None if no run was solved."""
    energy_per_solved_uj: int | None
    """Also None with `has_default_energy`."""
    grade: Estimate | None = None
    """The mean grade of its runs; None without tasks, and if the batch has no grades."""
    grade_difference: Estimate | None = None
    """Its mean grade minus that of the first group."""
    possible_share: PossibleRange | None = None
    """None unless the comparison leaves out tasks or values that were attempted."""
    possible_grade: PossibleRange | None = None
    """Assumes that no missing grade is outside the range of 0 and the batch's grades."""
    with_extra_tries: ScoreWithExtraTries | None = None
    """None if the batch had no extra tries."""
    pass_at_k: dict[int, float] = {}
    """For some k, the unbiased estimate of the share of tasks that one of k runs solves. Empty
    unless each task's runs in this group are repetitions of one variant."""
    share_always_solved: float | None = None
    """With `pass_at_k`: the share of its tasks that were solved in every repetition."""
    possible_pass_at_k: dict[int, PossibleRange] = {}
    """Like `possible_share`, for a group whose runs are repetitions of one variant."""
    pick_state: PickState | None = None
    """That of its variant, if the batch picks one."""
    has_default_energy: bool = False
    """Whether its energy rests on the default for an unlisted model, and so is not ranked."""
    changes: Changes | None = None
    """Set only if runs are compared. Its differences are then from the first run's group with the
    same values in the other columns."""


class PickSummary(msgspec.Struct, frozen=True, kw_only=True):
    """The variant that `--pick` has chosen so far. It can be wrong."""

    goal: Literal["best", "cheapest"]
    margin: float | None
    """For `cheapest`: points of the share solved, or a difference of mean grades."""
    cost_unit: Literal["usd", "joule"]
    """Dollars are compared only if every variant has a price."""
    values: dict[str, str] | None
    """The pick's varied values; None until there are scores."""
    open_rivals: tuple[dict[str, str], ...]
    """The variants that could still overturn it."""
    is_decided: bool
    """Whether the batch has come to its end with no rival open, and no error has left a run
    unscored."""
    skipped: int
    """The runs that the pick did not need."""
    saved_microusd: int
    """An estimate: each skipped run at its variant's mean cost. Likewise for the energy."""
    saved_uj: int
    statements: tuple[str, ...]
    """The same in words, with the qualifications and the command that completes the table."""


class Comparison(msgspec.Struct, frozen=True, kw_only=True):
    """The score and cost of each combination of the values of `columns`."""

    columns: tuple[str, ...]
    """Empty for a batch that has grades or repetitions, but varies nothing. It has one group."""
    groups: tuple[ComparedGroup, ...]
    """Ranked by the highest mean grade, then the highest share, and then the least energy, or
    the least cost if any has a default energy. A pick comes first, for each combination of values
    in the columns that are not varied. Compared runs keep their order."""
    is_paired: bool
    """Whether all groups that have tasks ran the same ones."""
    compared_tasks: int
    excluded_tasks: int
    """The tasks that lack a score, without extra tries, under a compared value or repetition."""
    is_energy_estimated: bool
    """Whether any of the energy is an estimate, rather than a meter's reading."""
    has_uncounted_calls: bool
    """Whether the costs may leave out model calls or fees."""
    notes: tuple[str, ...]
    """The qualifications to show with the figures."""
    is_best_unknown: bool = False
    """Whether unscored runs could overturn the first group's lead. Otherwise, it is the best.
    It is always set with a `pick`, and if runs are compared."""
    pick: PickSummary | None = None
    """If it is set, each variant counts its own tasks, and a difference uses the shared ones."""
    is_partial: bool = False
    """Whether a batch with a pick has not run all of its rows."""
