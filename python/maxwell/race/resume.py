"""Decides how a saved race continues: which trials it keeps, repeats and adds.

A saved trial is *kept* if its result stands, and otherwise runs again. A *pruned* trial is one that
the race stopped as unpromising. A trial's name ends in its number, so the new list of commands is
matched to the saved trials by command, directory and parameters.
"""

from __future__ import annotations

import dataclasses
from collections import defaultdict
from itertools import count
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.batch.core.versions import describe_files
from maxwell.race.grid import race_error
from maxwell.race.program import edited_files, variable_digests

if TYPE_CHECKING:
    from collections.abc import Mapping

    from maxwell.errors import ConfigError
    from maxwell.race.config import RaceConfig
    from maxwell.race.grid import TrialSpec
    from maxwell.race.result import Improvement, TrialResult
    from maxwell.race.store import SavedRace, SavedTrial

_LOST: Final = ("node_lost", "node_shutdown", "supervisor_lost", "results_missing")
_LIMIT_SHARE: Final = 0.9
"""A trial that ran out of energy runs again if it has used less than this share of its limit."""


@dataclasses.dataclass(frozen=True)
class History:
    """The trials and improvements of a race's earlier runs."""

    trials: Mapping[str, SavedTrial]
    kept: frozenset[str] = frozenset()
    """The trials that do not run again."""
    improvements: tuple[Improvement, ...] = ()

    @property
    def used_uj(self) -> int:
        return sum(trial.result.energy_uj for trial in self.trials.values())


def plan_resume(config: RaceConfig, race: SavedRace) -> tuple[RaceConfig, History]:
    """Returns the settings that continue `race`. Earlier trials keep their names.

    `specs` has the trials by number, in starting order. A saved trial is kept if it is no longer
    listed. If it has finished unscored, only its judge runs. `_runs_again` decides for the rest.

    Raises:
        ConfigError: MX1070 if `config` describes a different race.
    """
    prefix = race.result.trials[0].name.rpartition("-")[0]
    direction = "minimize" if config.sign > 0 else "maximize"
    if (direction, config.pattern.pattern) != (race.result.direction, race.result.pattern):
        raise _mismatch(race, f"it used --{race.result.direction} '{race.result.pattern}'")
    if config.name not in (None, prefix):
        raise _mismatch(race, f"it used --name {prefix}")
    earlier = {trial.name: trial for trial in race.result.trials}
    earlier |= {name: saved.result for name, saved in race.trials.items()}
    if config.search is None:
        specs = _number_trials(config, sorted(earlier.values(), key=_number))
    else:
        specs = _sampled_trials(config, [saved.result for saved in race.trials.values()])
    commands = list({id(spec.template): spec for spec in config.trials}.values())
    kept: set[str] = set()
    trials: dict[str, SavedTrial] = {}
    for name, saved in race.trials.items():
        trial = saved.values.fill(saved.result, config.sign)
        if trial.state not in ("finished", "failed", "stopped"):
            trial = replace(trial, state="stopped", reason="the race was killed")
        trials[name] = dataclasses.replace(saved, result=trial)
        if (spec := specs.get(_number(trial))) is None:
            spec = specs[_number(trial)] = _unlisted_spec(commands, race, trial)
            kept.add(name)
        elif (
            trial.state == "finished" and spec.judge and (saved.needs_score or trial.value is None)
        ):
            specs[spec.number] = spec._replace(argv=("true",))  # Only its judge has to run.
        elif not _runs_again(trial, config):
            kept.add(name)
        # Earlier releases did not record the judge's command, which is then empty.
        is_same_judge = bool(spec.judge) if trial.judge == "" else spec.judge == trial.judge
        if not is_same_judge and trial.value is not None:
            used = "no --judge" if trial.judge is None else f"--judge {trial.judge}".strip()
            raise _mismatch(race, f"it used {used}")
        _check_program(race, spec, trials[name])
    for saved in sorted(trials.values(), key=lambda saved: saved.values.best):
        if saved.result.pruned and saved.result.name not in kept:  # These start last, best first.
            specs[_number(saved.result)] = specs.pop(_number(saved.result))
    share_microusd = config.trial_spend_max_microusd
    if share_microusd is not None:
        spent_microusd = sum(saved.result.cost_microusd for saved in trials.values())
        left_microusd = max(0, share_microusd * len(config.trials) - spent_microusd)
        share_microusd = left_microusd // max(1, len(specs) - len(kept))
    config = dataclasses.replace(
        config, trials=tuple(specs.values()), name=prefix, trial_spend_max_microusd=share_microusd
    )
    return config, History(trials, frozenset(kept), race.result.improvements)


def _check_program(race: SavedRace, spec: TrialSpec, saved: SavedTrial) -> None:
    """Refuses a change of what produced a trial's value, or the work that its judge will score."""
    trial = saved.result
    if trial.value is None and not (trial.state == "finished" and spec.judge):
        return
    files = [code.command for code in saved.code]
    if trial.value is not None:
        files += [code.judge for code in saved.code]
    changed = [name for digests in files for name in edited_files(spec, digests)]
    if (old := saved.variables) is not None:
        new = variable_digests(spec)
        changed += sorted(name for name in {*old, *new} if old.get(name) != new.get(name))
    if changed:
        why = f"{describe_files(dict.fromkeys(changed))} changed after {trial.name} started"
        raise _mismatch(race, why, "restore its code and variables")


def _runs_again(trial: TrialResult, config: RaceConfig) -> bool:
    if trial.state == "finished":
        return False
    if not trial.reports:
        return True
    if trial.pruned:  # With a target, the policy prunes early and relies on one restart.
        return config.target is not None and trial.judge is None and trial.attempts == 1
    if trial.cause in ("energy_max", "budget_exhausted"):
        return trial.energy_uj < _LIMIT_SHARE * config.trial_energy_max_uj
    if trial.state == "stopped":
        return trial.cause != "loop"
    return trial.cause in _LOST or (trial.cause is None and trial.exit_code is None)


def _number_trials(config: RaceConfig, earlier: list[TrialResult]) -> dict[int, TrialSpec]:
    """Returns the trials in starting order, by their earlier number or else by a new one."""
    # A command with `{index}` must be filled in again to be compared; any other compares as it is.
    indexed = defaultdict[frozenset[tuple[str, str]], dict[int, "TrialSpec"]](dict)
    twins = defaultdict[tuple[object, ...], list["TrialSpec"]](list)
    for spec in sorted(config.trials, key=lambda spec: spec.number):
        if spec.template.uses_index:
            indexed[frozenset(spec.parameters.items())][spec.number] = spec
        else:
            twins[_identity(spec)].append(spec)
    numbers: dict[int, int] = {}
    for trial in earlier:
        candidates = indexed[frozenset(trial.parameters.items())]
        if same := twins[_identity(trial)]:
            numbers[same.pop(0).number] = _number(trial)
        elif spec := next((spec for spec in candidates.values() if _as_trial(spec, trial)), None):
            numbers[candidates.pop(spec.number).number] = _number(trial)
    added = sorted(spec.number for spec in config.trials if spec.number not in numbers)
    numbers.update(zip(added, count(_number(earlier[-1]) + 1)))
    specs = (spec.template.fill(numbers[spec.number], spec.parameters) for spec in config.trials)
    return {spec.number: spec for spec in specs}


def _sampled_trials(config: RaceConfig, started: list[TrialResult]) -> dict[int, TrialSpec]:
    """Returns the trials by number. Those that reported a value keep their parameters."""
    specs = {spec.number: spec for spec in config.trials}
    for trial in started:
        number = _number(trial)
        if number in specs and (trial.reports or trial.state == "finished"):
            if same := _as_trial(specs[number], trial):
                specs[number] = same
            else:
                del specs[number]
    return specs


def _unlisted_spec(commands: list[TrialSpec], race: SavedRace, trial: TrialResult) -> TrialSpec:
    """Describes a trial that is no longer listed. Its value must come from a listed command."""
    if trial.value is None:
        return commands[0]._replace(number=_number(trial), parameters=trial.parameters)
    for spec in commands:
        if same := _as_trial(spec, trial):
            return same
    where = "" if trial.directory is None else f" in {trial.directory}"
    raise _mismatch(race, f"{trial.name} ran `{trial.command}`{where}, which no command matches")


def _as_trial(spec: TrialSpec, trial: TrialResult) -> TrialSpec | None:
    """Fills the template of `spec` for `trial`; returns None if that gives another command."""
    same = spec.template.fill(_number(trial), trial.parameters)
    return same if _identity(same) == _identity(trial) else None


def _identity(trial: TrialSpec | TrialResult) -> tuple[object, ...]:
    return trial.command, trial.directory, frozenset(trial.parameters.items())


def _number(trial: TrialResult) -> int:
    return int(trial.name.rpartition("-")[2])


def _mismatch(
    race: SavedRace, why: str, remedy: str = "repeat its command and options"
) -> ConfigError:
    return race_error(
        f"cannot resume the race in {race.directory.path}: {why}",
        f"{remedy}, or start a new race with another --out",
    )
