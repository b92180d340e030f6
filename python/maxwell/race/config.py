"""Validates the options of a race before anything starts or is charged."""

from __future__ import annotations

import math
import os
from dataclasses import dataclass
from random import Random
from typing import TYPE_CHECKING, Final, TypedDict, get_args

from maxwell.config.job_rules import requests_vm
from maxwell.race.grid import expand, race_error
from maxwell.race.metric import compile_pattern
from maxwell.race.result import RankBy
from maxwell.units import parse_cost_microusd, parse_duration_ns, parse_energy_uj

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    import regex

    from maxwell.client.submission import Terms
    from maxwell.race.grid import TrialSpec

BUDGET_UJ_MIN: Final = 1_000_000
RESIDENT_DEFAULT: Final = 64
RESIDENT_MAX: Final = 256
"""The controller holds one connection for each resident trial."""
JUDGE_TIMEOUT_DEFAULT: Final = "5 min"
ORDERED_TRIALS_MAX: Final = 8
"""Larger grids start in a fixed shuffled order, so that a small budget samples every parameter."""
_MANAGED_TERMS: Final = frozenset({
    "args", "name", "account", "funds", "urgency", "bid", "spend_max", "top_up",
    "on_broke", "pause_reserve", "count", "parallel", "restart", "retries", "tty",
})  # fmt: skip


class RaceOptions(TypedDict, total=False):
    """The options of a race. Energies, costs and durations are strings with a unit."""

    minimize: str | None
    """A regular expression whose only group captures a value to minimize."""
    maximize: str | None
    """The same for a value to maximize. Set exactly one of the two."""
    vary: Mapping[str, Iterable[object]]
    """The values of each `{NAME}` placeholder. Every combination is a trial."""
    commands: Sequence[str | Sequence[str]]
    """Several argument lists or shell commands, instead of one command."""
    target: float | None
    """A value that ends the race as soon as a trial reaches it."""
    judge: str | None
    """A shell command that scores a trial. The pattern then applies to the judge's output."""
    judge_timeout: str | None
    """The time limit for one run of the judge; 5 minutes if omitted."""
    parallel: int | None
    """The maximum number of trials that run at once; enough to fill the cores if omitted."""
    resident: int | None
    """The maximum number of trials in memory, running or paused; 64 if omitted."""
    warm_up: str | None
    """The energy that a trial may use before its first value; by default 25 % of the budget."""
    duration: str | None
    """The time limit for the race."""
    spend_max: str | None
    """The limit on the cost of all model calls, which is divided equally among the trials."""
    name: str | None
    """The prefix of the trials' names."""
    account: str | None
    """An existing account that pays. By default, the race opens an account from `default`."""
    resume: bool
    """Whether to continue the race in `out`. The budget includes what that race has used."""
    rank_by: RankBy | None
    """Ranks trials by their `best` value (the default), their `last`, or a recent `median`."""
    job: Terms
    """Options for each trial, such as `cwd`, `env`, `confine`, `carry`, `cores` or `energy_max`."""


@dataclass(frozen=True, kw_only=True)
class RaceConfig:
    """The validated settings of a race; see `RaceOptions`."""

    trials: tuple[TrialSpec, ...]
    """The trials, in starting order."""
    budget_uj: int
    pattern: regex.Pattern[str]
    sign: int
    """1 to minimize the metric, or -1 to maximize it."""
    target: float | None
    judge_timeout: str
    parallel: int | None
    resident: int
    warm_up_uj: int
    duration_ns: int | None
    trial_energy_max_uj: int
    trial_spend_max_microusd: int | None
    name: str | None
    account: str | None
    resume: bool
    rank_by: RankBy
    job: Terms


def race_config(
    command: str | Sequence[str] | None, budget: str, options: RaceOptions
) -> RaceConfig:
    """Validates a race.

    Raises:
        ConfigError: MX1070, or MX1005 and MX1006 for an invalid quantity.
    """
    _check_combinations(command, options)
    minimize, maximize = options.get("minimize"), options.get("maximize")
    budget_uj = _energy_limit(budget, "--budget")
    job, vary = options.get("job", {}), options.get("vary", {})
    directory = job.get("cwd")
    trials = expand(
        options.get("commands", ()) if command is None else [command],
        vary,
        directory=None if directory is None else os.fspath(directory),
        env=job.get("env") or {},
        judge=options.get("judge"),
    )
    for program in {trial.argv[0] for trial in trials}:
        _require(
            not program.endswith((".toml", ".wasm")),
            f"cannot race {program}: trials must be Linux commands, not fleet files or modules",
        )
    if vary and len(trials) > ORDERED_TRIALS_MAX:
        Random(0).shuffle(trials)  # noqa: S311 - a reproducible order
    warm_up, duration = options.get("warm_up"), options.get("duration")
    judge_timeout = options.get("judge_timeout") or JUDGE_TIMEOUT_DEFAULT
    _require(
        parse_duration_ns(judge_timeout, what="--judge-timeout") > 0,
        "--judge-timeout must be positive",
    )
    config = RaceConfig(
        trials=tuple(trials),
        budget_uj=budget_uj,
        pattern=compile_pattern(
            minimize or maximize or "", what="--maximize" if minimize is None else "--minimize"
        ),
        sign=-1 if minimize is None else 1,
        target=options.get("target"),
        judge_timeout=judge_timeout,
        parallel=options.get("parallel"),
        resident=options.get("resident") or RESIDENT_DEFAULT,
        warm_up_uj=parse_energy_uj(warm_up, what="--warm-up") if warm_up else budget_uj // 4,
        duration_ns=parse_duration_ns(duration, what="--timeout") if duration else None,
        trial_energy_max_uj=min(
            budget_uj, _energy_limit(job.get("energy_max") or budget, "--energy-max")
        ),
        trial_spend_max_microusd=_spend_share(options.get("spend_max"), len(trials)),
        name=options.get("name"),
        account=options.get("account"),
        resume=bool(options.get("resume")),
        rank_by=options.get("rank_by") or "best",
        job=job,
    )
    _require(config.rank_by in get_args(RankBy), "--rank-by: expected best, last or median")
    _require(config.warm_up_uj > 0, "--warm-up must be positive")
    _require(config.duration_ns != 0, "--timeout must be positive")
    return config


def _check_combinations(command: str | Sequence[str] | None, options: RaceOptions) -> None:
    unknown = sorted(options.keys() - RaceOptions.__optional_keys__)
    _require(not unknown, f"unknown race options: {', '.join(unknown)}")
    _require(
        (options.get("minimize") is None) != (options.get("maximize") is None),
        "expected exactly one of --minimize and --maximize",
        r"name the value to compare, such as --minimize 'val_loss=(\S+)'",
    )
    _require(
        command is None or not options.get("commands"),
        "a command and --commands are mutually exclusive",
    )
    target = options.get("target")
    _require(target is None or math.isfinite(target), f"--target: {target} is not a finite number")
    for key in ("parallel", "resident"):
        count = options.get(key)
        _require(
            count is None or 1 <= count <= RESIDENT_MAX,
            f"--{key}: expected 1 to {RESIDENT_MAX}, got {count}",
        )
    job, judge = options.get("job", {}), options.get("judge")
    managed = sorted(job.keys() & _MANAGED_TERMS)
    _require(not managed, f"the race sets these job options itself: {', '.join(managed)}")
    _require(not requests_vm(job), "vm, image and emulate are not supported in a race")
    _require(judge is None or bool(judge.strip()), "--judge is empty")
    _require(bool(judge) or not options.get("judge_timeout"), "--judge-timeout requires --judge")
    _require(
        not (judge and job.get("carry")),
        "--judge cannot be used with --carry: the judge cannot see a directory on another node",
        "omit --carry to run all trials on one node, or make each trial print its own score",
    )


def _energy_limit(text: str, flag: str) -> int:
    limit_uj = parse_energy_uj(text, what=flag)
    _require(limit_uj >= BUDGET_UJ_MIN, f"{flag}: {text} is less than the minimum of 1 J")
    return limit_uj


def _spend_share(spend_max: str | None, trials: int) -> int | None:
    """Returns one trial's share of the dollar limit, rounded down."""
    if spend_max is None:
        return None
    return parse_cost_microusd(spend_max, what="--spend-max") // trials


def _require(is_valid: bool, message: str, hint: str | None = None) -> None:
    if not is_valid:
        raise race_error(message, hint)
