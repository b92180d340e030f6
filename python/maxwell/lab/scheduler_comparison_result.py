"""Results of comparing schedulers on useful and wasteful workloads. Energy is in integer µJ."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final, Literal, cast

import msgspec

from maxwell.lab.confidence import half_width
from maxwell.lab.experiment_workload import Kind
from maxwell.records.json_integers import JsonValue, to_json

if TYPE_CHECKING:
    from collections.abc import Sequence

SCHEMA: Final = "maxwell.lab.scientist-vs-leech/1"

OURS: Final = "market"
BASELINE: Final = "metered"
"""The baseline for `results_per_joule_ratio`."""

SideName = Literal["market", "metered", "unmetered", "quota", "stride", "allowance", "equal-bids"]


class GuestResult(msgspec.Struct, frozen=True, kw_only=True):
    """One guest's results under one scheduler."""

    name: str
    kind: str
    outcome: str
    """`survived` if still running, `stopped` if out of quota, or an outcome from the run report."""
    energy_uj: int
    """Energy consumed by the guest."""
    results: int
    """Number of verified results that this guest reported first."""
    wrong: int
    """Number of answers that the sponsor checked and rejected."""


class Side(msgspec.Struct, frozen=True, kw_only=True):
    """The results of running the experiment under one scheduler."""

    side: SideName
    scheduler: str
    """Human-readable description of the scheduler."""
    results: int
    """Distinct verified results of all guests."""
    energy_uj: int
    """CPU time of the processes that run guests, multiplied by core power.

    Includes the market's auctions and settlement. Excludes startup and compilation for all
    schedulers.
    """
    control_uj: int
    """Energy of the remaining overhead, including setup and verification."""
    parasites_uj: int
    """The part of `energy_uj` consumed by leeches."""
    wall_ns: int
    guests: tuple[GuestResult, ...]

    @property
    def results_per_joule(self) -> float:
        """Verified results divided by the joules that all processes used; 0 if nothing ran."""
        return self.results * 1e6 / self.energy_uj if self.energy_uj else 0.0

    @property
    def parasite_share(self) -> float:
        """Fraction of the energy consumed by workloads that do no useful work (leeches)."""
        return self.parasites_uj / self.energy_uj if self.energy_uj else 0.0

    @property
    def outcomes(self) -> dict[str, dict[str, int]]:
        """Guest counts by kind and outcome."""
        counts: dict[str, dict[str, int]] = {}
        for guest in self.guests:
            of_kind = counts.setdefault(guest.kind, {})
            of_kind[guest.outcome] = of_kind.get(guest.outcome, 0) + 1
        return counts


class Experiment(msgspec.Struct, frozen=True, kw_only=True):
    """An experiment's parameters and its results under each scheduler."""

    version: str
    leeches: int
    seed: int
    kind: Kind
    cores: int
    target_uj: int
    others_target_uj: int
    core_power_mw: int
    provenance: str
    """How energy was determined; `modelled` means core power times CPU time."""
    source: str
    relative_interval_ppm: int
    """Relative uncertainty of the energy values. It is common to all runs and cancels in ratios."""
    solo_uj_per_result: int
    """Energy per result for a single scientist on the metered baseline."""
    pays_credits: int
    engines: dict[str, str]
    sides: dict[str, Side]
    interrupted: bool = False

    @property
    def ceiling(self) -> float:
        """The theoretical maximum of the market's results per joule relative to a baseline.

        With N wasteful workloads (leeches) per useful workload, the maximum is N + 1.
        """
        return self.leeches + 1.0

    def ratio(self, baseline: str) -> float | None:
        """Returns the market's results per joule relative to a baseline, if defined."""
        ours, theirs = self.sides.get(OURS), self.sides.get(baseline)
        if ours is None or theirs is None or not theirs.results_per_joule:
            return None
        return ours.results_per_joule / theirs.results_per_joule

    @property
    def results_per_joule_ratio(self) -> float | None:
        """The market's results per joule relative to the metered baseline."""
        return self.ratio(BASELINE)

    @property
    def ratios(self) -> dict[str, float | None]:
        """The market's results per joule relative to each baseline that ran."""
        return {name: self.ratio(name) for name in self.sides if name != OURS}

    def to_json(self) -> dict[str, JsonValue]:
        """Returns the `--json` output; see docs/reference/scientist-vs-leech.schema.json."""
        plain = cast("dict[str, object]", msgspec.to_builtins(self))
        sides = {name: side_to_builtins(side) for name, side in self.sides.items()}
        del plain["sides"]
        first = {
            "schema": SCHEMA,
            "results_per_joule_ratio": self.results_per_joule_ratio,
            "ceiling": self.ceiling,
            "ratios": self.ratios,
        }
        last = {"ours": sides.pop(OURS, None), "baselines": sides}
        encoded = to_json({**first, **plain, **last})
        assert isinstance(encoded, dict)
        return encoded


def side_to_builtins(side: Side) -> dict[str, object]:
    """Converts one scheduler's results to a dictionary that includes the derived metrics."""
    plain = cast("dict[str, object]", msgspec.to_builtins(side))
    plain["results_per_joule"] = side.results_per_joule
    plain["parasite_share"] = side.parasite_share
    plain["outcomes"] = side.outcomes
    return plain


class Interval(msgspec.Struct, frozen=True):
    """A mean over seeds with its 95 % confidence interval."""

    mean: float
    half_width: float | None
    """Student's t times the standard error; None for a single value."""
    least: float
    count: int


def interval(values: Sequence[float]) -> Interval:
    """Returns the mean and 95 % confidence interval of one or more independent samples.

    >>> interval([2.0, 2.0, 2.0])
    Interval(mean=2.0, half_width=0.0, least=2.0, count=3)
    """
    assert values
    count = len(values)
    mean = math.fsum(values) / count
    if count == 1:
        return Interval(mean, None, values[0], 1)
    return Interval(mean, half_width(values), min(values), count)
