"""The state and result of a race, stored as `race.json`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Literal

import msgspec

from maxwell.errors import ConfigError, choices_hint
from maxwell.race.footprint import Footprint

if TYPE_CHECKING:
    from pathlib import Path

SCHEMA: Final = "maxwell.race/1"
type TrialState = Literal["queued", "running", "judging", "paused", "finished", "failed", "stopped"]
type Ending = Literal["finished", "target", "budget", "duration", "no_values", "interrupted"]
RankBy = Literal["best", "last", "median"]


class Pause(msgspec.Struct, frozen=True):
    """One decision to pause a trial."""

    race_energy_uj: int
    """The energy that the whole race had used at that time."""
    reason: str


class TrialResult(msgspec.Struct, frozen=True, kw_only=True):
    """The state of one trial."""

    name: str
    command: str
    """The command as a user would type it in a shell."""
    parameters: dict[str, str]
    directory: str | None
    state: TrialState
    value: float | None
    """The best value that the trial printed, or the judge's latest score; None without one."""
    last_value: float | None = None
    """The latest value; None if there is none, or it is NaN or infinite."""
    median_value: float | None = None
    """The median of the last five values, or the judge's latest score."""
    reports: int
    """The number of values read, including NaN."""
    energy_uj: int
    """Everything that the trial and its judge paid for: CPU time, rent and model calls."""
    rent_uj: int | None = None
    """The part of `energy_uj` that paid for the trial's memory; None if it was not recorded."""
    cost_microusd: int
    exit_code: int | None
    cause: str | None = None
    """The exit cause of the trial's job; None until it exits."""
    reason: str
    """Why the trial is paused, failed or was stopped."""
    node: str | None
    """The cluster node that runs the trial."""
    pause_count: int
    pauses: tuple[Pause, ...]
    """The latest 100 pauses, oldest first."""
    pruned: bool = False
    """Whether the race stopped the trial as unpromising, silent or idle."""
    attempts: int = 0
    """How often the trial was started. Its energy, cost and reports cover all attempts."""
    judge: str | None = None
    """The shell command that scores the trial."""


class Improvement(msgspec.Struct, frozen=True):
    """A new best value of the race."""

    race_energy_uj: int
    value: float
    trial: str


class RaceResult(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a race."""

    schema: str = SCHEMA
    direction: Literal["minimize", "maximize"]
    pattern: str
    target: float | None
    rank_by: RankBy = "best"
    """Which value of each trial decides the ranking."""
    budget_uj: int
    energy_uj: int
    rent_uj: int = 0
    """The recorded rent of all trials, which `energy_uj` includes."""
    cost_microusd: int
    ending: Ending | None
    """Why the race ended; None while it is in progress."""
    winner: str | None
    """The name of the trial with the best value; see `rank_by`."""
    trials: tuple[TrialResult, ...]
    """All trials, best first."""
    improvements: tuple[Improvement, ...]
    warnings: tuple[str, ...]
    failure_summary: str | None = None
    """The warning that most trials failed, or some lacked a resource, with the likely cause."""
    footprint: Footprint | None = None
    """The account and job names of the latest run, for cleaning up after a crash."""

    @property
    def best(self) -> TrialResult | None:
        """The winning trial, or None if no trial has a value."""
        return None if self.winner is None else self.trials[0]

    def trial(self, name: str) -> TrialResult:
        """Returns the named trial, or raises `ConfigError` (MX1001)."""
        for trial in self.trials:
            if trial.name == name:
                return trial
        raise ConfigError(
            f"the race has no trial named {name!r}",
            code="MX1001",
            hint=choices_hint(name, [trial.name for trial in self.trials]),
        )

    def to_json(self) -> bytes:
        return msgspec.json.format(msgspec.json.encode(self), indent=2) + b"\n"

    @classmethod
    def load(cls, file: Path) -> RaceResult:
        """Reads `race.json`, or raises `ConfigError` (MX1002)."""
        try:
            result = msgspec.json.decode(file.read_bytes(), type=cls)
        except (OSError, msgspec.DecodeError) as error:
            raise ConfigError(f"failed to read {file}: {error}", code="MX1002") from error
        if result.schema != SCHEMA:
            raise ConfigError(f"{file}: unsupported schema {result.schema!r}", code="MX1002")
        return result
