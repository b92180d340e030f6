"""Proposes the parameters of each new trial from the values of the trials before it."""

from __future__ import annotations

import math
from contextlib import suppress
from importlib import import_module
from importlib.util import find_spec
from random import Random
from typing import TYPE_CHECKING, Final, Literal, NamedTuple

from maxwell.race.grid import race_error
from maxwell.race.search_space import RandomSearch
from maxwell.util.install_hints import extra_command, install_command

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from optuna.distributions import BaseDistribution

    from maxwell.race.search_space import Axis

SamplerName = Literal["random", "tpe", "gp"]
SEED_LIMIT: Final = 1 << 32
OBSERVATIONS_MAX: Final = 256
"""Optuna sees the best trials and an even sample of the rest, which bounds a proposal's cost."""


class Search(NamedTuple):
    """How a race with `--trials` chooses parameters."""

    axes: Mapping[str, Axis]
    sampler: SamplerName
    seed: int


class Observation(NamedTuple):
    """A trial's score so far. Lower is better, and infinity means that it gave no value."""

    parameters: Mapping[str, str]
    score: float


def check_installed(sampler: SamplerName) -> None:
    """Raises `ConfigError` (MX1070) if a sampler needs a package that is missing or broken."""
    if sampler != "random" and not find_spec("optuna"):
        raise race_error(f"--sampler {sampler} requires Optuna", f"run `{extra_command('optuna')}`")
    if sampler == "gp":
        try:  # Optuna would import them only after ten trials, and stall the race meanwhile.
            import_module("scipy")
            import_module("torch")
        except (ImportError, OSError) as error:
            hint = f"run `{install_command('scipy', 'torch')}`"
            raise race_error(f"--sampler gp requires SciPy and PyTorch: {error}", hint) from error


class Sampler:
    """Proposes parameters that differ from `used` and from earlier proposals."""

    def __init__(self, search: Search, used: Iterable[Mapping[str, str]]) -> None:
        self._search = search
        earlier = list(used)
        # A resumed race must not draw the same sequence again.
        self._random = Random(search.seed + SEED_LIMIT * len(earlier))  # noqa: S311 - reproducible
        self._fallback = RandomSearch(search.axes, self._random)
        for parameters in earlier:
            self._fallback.take(parameters)

    def propose(self, observations: Iterable[Observation]) -> dict[str, str]:
        if self._search.sampler != "random":
            parameters = self._ask_optuna(_thin(observations))
            if self._fallback.take(parameters):
                return parameters
        return self._fallback.draw()

    def _ask_optuna(self, observations: list[Observation]) -> dict[str, str]:
        """Builds a new study, because Optuna cannot revise the score of a trial that improves."""
        import optuna

        axes = self._search.axes
        distributions = {name: _distribution(axis) for name, axis in axes.items()}
        samplers = {"tpe": optuna.samplers.TPESampler, "gp": optuna.samplers.GPSampler}
        sampler = samplers[self._search.sampler](seed=self._random.randrange(SEED_LIMIT))
        verbosity = optuna.logging.get_verbosity()
        optuna.logging.set_verbosity(optuna.logging.ERROR)
        try:
            study = optuna.create_study(sampler=sampler)
            worst = max((score for _, score in observations if math.isfinite(score)), default=0)
            for parameters, score in observations:
                with suppress(KeyError, ValueError):  # An earlier run searched another space.
                    params = {name: _value(axis, parameters[name]) for name, axis in axes.items()}
                    study.add_trial(
                        optuna.trial.create_trial(
                            params=params, distributions=distributions, value=min(score, worst)
                        )
                    )
            proposed = study.ask(distributions).params
        finally:
            optuna.logging.set_verbosity(verbosity)
        return {
            name: proposed[name] if isinstance(axis, list) else axis.text(proposed[name])
            for name, axis in axes.items()
        }


def _thin(observations: Iterable[Observation]) -> list[Observation]:
    """Limits the observations, and keeps their order because TPE favours recent ones."""
    listed, half = list(observations), OBSERVATIONS_MAX // 2
    ranking = sorted(range(len(listed)), key=lambda index: listed[index].score)
    step = max(1, math.ceil(len(listed) / half) - 1)
    return [listed[index] for index in sorted(ranking[:half] + ranking[half::step])]


def _distribution(axis: Axis) -> BaseDistribution:
    from optuna import distributions

    if isinstance(axis, list):
        return distributions.CategoricalDistribution(axis)
    if axis.is_integer:
        return distributions.IntDistribution(int(axis.low), int(axis.high), log=axis.is_log)
    return distributions.FloatDistribution(axis.low, axis.high, log=axis.is_log)


def _value(axis: Axis, text: str) -> str | float:
    if isinstance(axis, list):
        return text
    return int(text) if axis.is_integer else float(text)
