"""A comparison of a batch's tasks by the values of some columns."""

from __future__ import annotations

import msgspec


class Estimate(msgspec.Struct, frozen=True):
    """A share of tasks, or a difference between two shares, with its 95 % confidence interval."""

    value: float
    low: float
    high: float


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
    """Its share minus that of the best group; None for that group, and without tasks."""
    is_within_noise: bool | None
    """Whether chance can explain `difference`, given that any group could have been the best."""
    cost_microusd: int
    """That of its runs. Like the energy, it omits interrupted attempts and unconfirmed calls."""
    energy_uj: int
    cost_per_solved_microusd: int | None
    """Rounded down, like the energy; None if no run was solved."""
    energy_per_solved_uj: int | None


class Comparison(msgspec.Struct, frozen=True, kw_only=True):
    """The score and cost of each combination of the values of `columns`."""

    columns: tuple[str, ...]
    groups: tuple[ComparedGroup, ...]
    """The best comes first: it has the highest share, and among equals the least energy."""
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
