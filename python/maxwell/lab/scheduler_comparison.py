"""Compares schedulers on the same useful (scientist) and wasteful (leech) workloads.

Energy is the CPU time of the processes that run guests, including auctions and settlement, times a
constant power. Start-up, compilation and verification are reported as `control_uj`. The baselines
use another Wasmtime version, for which `--side equal-bids` controls.
"""

from __future__ import annotations

import importlib.util
from typing import TYPE_CHECKING, Final, get_args

import msgspec

from maxwell.errors import ConfigError, LabError, choices_hint
from maxwell.lab.experiment_workload import FUNDS_UJ, PAYS_OVER_COST
from maxwell.lab.scheduler_comparison_result import BASELINE, OURS, Experiment, Side, SideName
from maxwell.version import __version__

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path

    from maxwell.energy import EnergyModel
    from maxwell.lab.experiment_workload import Plan
    from maxwell.lab.result_verifier import Sponsor

SIDES: Final[tuple[SideName, ...]] = (
    "market",
    "metered",
    "unmetered",
    "quota",
    "stride",
    "allowance",
)
"""The schedulers that run by default."""
SIDES_ALL: Final[tuple[SideName, ...]] = get_args(SideName)
SOLO_JOULES: Final = 1.0
"""Energy budget of the calibration run that sets the reward; yields about 200 results."""


def scientist_vs_leech(
    plan: Plan,
    *,
    sides: Sequence[SideName] = SIDES,
    on_side: Callable[[str], None] | None = None,
    on_joules: Callable[[str, int, int], None] | None = None,
) -> Experiment:
    """Compares schedulers by running the same useful and wasteful workloads under each.

    Each run ends when the plan's energy target is reached.

    Args:
        sides: schedulers to run. The main ratio requires `market` and `metered`.
        on_side: called with each scheduler's name before it runs.
        on_joules: called with the scheduler's name, the energy so far and the target, in µJ.

    Returns:
        The results. After Ctrl-C, `interrupted` is set and only completed runs are included.

    Raises:
        ConfigError: the plan or a scheduler name is invalid.
        LabError: MX1950 if `wasmtime` is not installed, MX1951 if a process fails.
        MaxwellError: the market run failed.
    """
    plan.check()
    chosen = list(dict.fromkeys(sides))
    for side in chosen:
        if side not in SIDES_ALL:
            raise ConfigError(
                f"lab: unknown scheduler {side!r}",
                code="MX1001",
                hint=choices_hint(side, SIDES_ALL),
            )
    require_engine()
    from maxwell.config.schema import NodeConfig
    from maxwell.engine.drivers.wasm.calibration import energy_model

    model = energy_model(NodeConfig(cells=plan.cores), cells=plan.cores)
    others = msgspec.structs.replace(plan, joules_per_core=plan.others_joules)
    done: dict[str, Side] = {}
    solo_uj, interrupted = 0, False
    try:
        _notify_side(on_side, "solo")
        solo_uj = solo_cost(plan, model)
        for side in chosen:
            _notify_side(on_side, side)
            side_plan = plan if side in (OURS, BASELINE) else others
            done[side] = run_side(
                side,
                side_plan,
                model,
                pays_credits=PAYS_OVER_COST * solo_uj,
                on_joules=on_joules,
            )
    except KeyboardInterrupt:
        interrupted = True
    return Experiment(
        version=__version__,
        leeches=plan.leeches,
        seed=plan.seed,
        kind=plan.kind,
        cores=plan.cores,
        target_uj=plan.target_uj,
        others_target_uj=plan.others_target_uj,
        core_power_mw=model.core_power_mw,
        provenance="modelled",
        source=f"CPU time by the operating system times {model.core_power_mw} mW per busy core; "
        f"the core power: {model.source}",
        relative_interval_ppm=model.relative_interval_ppm,
        solo_uj_per_result=solo_uj,
        pays_credits=PAYS_OVER_COST * solo_uj,
        engines=_engines(),
        sides=done,
        interrupted=interrupted,
    )


def run_side(
    side: SideName,
    plan: Plan,
    model: EnergyModel,
    *,
    pays_credits: int,
    on_joules: Callable[[str, int, int], None] | None = None,
    keep: dict[str, list[int]] | None = None,
    results_min: int = 0,
) -> Side:
    """Runs the plan under one scheduler.

    Args:
        pays_credits: reward per result in the market.
        on_joules: progress callback; see `scientist_vs_leech`.
        keep: if given, receives the paid primes by guest name.
        results_min: the run continues past its energy target until it has this many results.
    """
    from maxwell.engine.core.temp_dirs import WorkDir
    from maxwell.lab.result_verifier import Sponsor

    def show(joules_uj: int) -> None:
        if on_joules is not None:
            on_joules(side, joules_uj, plan.target_uj)

    with WorkDir() as work_dir:
        directory = work_dir.directory / "published"
        directory.mkdir()
        with Sponsor(plan, directory, results_min=results_min) as sponsor:
            if side in ("market", "equal-bids"):
                from maxwell.lab.maxwell_runner import run_market

                result = run_market(
                    side,
                    plan,
                    model=model,
                    sponsor=sponsor,
                    directory=directory,
                    pays_credits=pays_credits,
                    on_joules=show,
                )
            else:
                result = _run_baseline(side, plan, model, sponsor, directory, show)
            if keep is not None:
                names = {n: g.name for n, g in enumerate(plan.guests(), start=1)}
                keep.update(
                    {
                        names[process] if isinstance(process, int) else process: primes
                        for process, primes in sponsor.paid.items()
                    }
                )
            return result


def _run_baseline(
    side: SideName,
    plan: Plan,
    model: EnergyModel,
    sponsor: Sponsor,
    directory: Path,
    show: Callable[[int], None],
) -> Side:
    from maxwell.lab.baseline import BaselineRunner
    from maxwell.lab.baseline_schedulers import Allowance, Scheduler, Stride, quota

    match side:
        case "quota":
            scheduler = quota()
        case "stride":
            scheduler = Stride()
        case "allowance":
            scheduler = Allowance(FUNDS_UJ * 1_000_000 // model.core_power_mw)
        case _:
            scheduler = Scheduler()
    baseline = BaselineRunner(
        side,
        plan,
        model=model,
        sponsor=sponsor,
        scheduler=scheduler,
        metered=side != "unmetered",
        directory=directory,
    )
    return baseline.run(show)


def solo_cost(plan: Plan, model: EnergyModel) -> int:
    """Measures the µJ per prime found by one prime-search workload running alone.

    Uses the `metered` baseline, in which Wasmtime counts fuel.

    Raises:
        LabError: MX1951 if the workload produces no results.
    """
    alone = msgspec.structs.replace(plan, leeches=0, cores=1, joules_per_core=SOLO_JOULES)
    side = run_side(BASELINE, alone, model, pays_credits=0)
    if not side.results:
        raise LabError(
            "lab: the calibration run found no primes",
            code="MX1951",
            hint="retry on a faster or less busy machine",
        )
    return -(-side.energy_uj // side.results)


def require_engine() -> None:
    """Raises `LabError` (MX1950) unless the `wasmtime` package is installed."""
    if importlib.util.find_spec("wasmtime") is None:
        from maxwell.util.install_hints import extra_command

        raise LabError(
            "lab: the baselines require the Python package wasmtime, which is not installed",
            code="MX1950",
            hint=f"run `{extra_command('lab')}`",
        )


def _engines() -> dict[str, str]:
    from importlib.metadata import version

    from maxwell._native import ENGINE_VERSION

    return {OURS: ENGINE_VERSION, "baselines": f"wasmtime {version('wasmtime')} (PyPI)"}


def _notify_side(on_side: Callable[[str], None] | None, side: str) -> None:
    if on_side is not None:
        on_side(side)
