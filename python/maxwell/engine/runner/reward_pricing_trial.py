"""Prices rewards by measuring the energy per result in a short trial run.

A reward with `pays = "2x"` pays twice the measured energy. In the trial, one process that
subscribes to the reward (called `worker` here) runs alone, on copies of its writable directories,
with effectively unlimited funds. Its raw usage (Wasm instructions or "fuel", CPU time, bytes,
calls) is cached per machine and converted by each run's energy model, so changing `core_power`
needs no new trial. In deterministic mode only fuel counts.
"""

from __future__ import annotations

import logging
import os
import shutil
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.config.prediction_reward_options import is_question
from maxwell.config.proof_reward_options import is_proof
from maxwell.config.result_verifier_options import is_ratio_scored
from maxwell.config.reward_prices import resolve_prices
from maxwell.config.schema import AccountConfig, SponsorConfig
from maxwell.engine.core.driver import capabilities_of
from maxwell.engine.drivers.wasm.calibration import TRIAL_KIND
from maxwell.engine.drivers.wasm.dir_copies import DirectoryCopies
from maxwell.engine.runner.trial_cache_key import TrialInputs, trial_key
from maxwell.errors import ConfigError
from maxwell.market.python_resolver import CallableResolver
from maxwell.util import measurement_cache
from maxwell.views.status_text import exit_text

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from pathlib import Path

    from maxwell.config import DirConfig, FleetConfig, JobRequest, ProcessConfig, RewardConfig
    from maxwell.energy import EnergyModel
    from maxwell.market.resolver_interface import Resolver
    from maxwell.records.run_metrics import ProcessRecord, RunRecord
    from maxwell.records.status_snapshot import NodeView, ProcessView

TRIAL_CPU_NS_MAX: Final = 30_000_000_000
"""CPU time after which a trial stops, once it has a result."""
TRIAL_TIMEOUT_NS: Final = 120_000_000_000
"""Wall-clock timeout for a trial."""
RESULT_SAMPLE_SIZE: Final = 256
"""Sample size for results of constant cost, giving a standard error below 7%."""
CLAIM_SAMPLE_SIZE: Final = 16
"""Sample size for inferences: their cost is predictable, and each proof takes 0.1 s."""
FUNDS_UJ: Final = 10**12
"""One megajoule, more than any trial can spend."""
ESCROW_UJ: Final = 10**15
COPY_BYTES_MAX: Final = 1 << 30
"""Limit on the total size of the writable directories copied for a trial."""
_log = logging.getLogger(__name__)
_UNIT_Q32: Final = 1 << 32
_MACS_PER_UNIT: Final = 1_000_000


class TrialResult(msgspec.Struct, frozen=True, kw_only=True):
    """A process's resource usage and output in the trial run that prices a reward."""

    units_q32: int
    """The work done (results, bits or millions of multiplications) in Q32 fixed point."""
    fuel: int
    cpu_ns: int
    host_cpu_ns: int
    """Host CPU time spent running models for the worker."""
    host_bytes: int
    host_calls: int
    slices: int
    written: tuple[str, ...] = ()
    """Path hashes of argument files that the worker wrote, which are not treated as inputs."""
    inputs: str = ""
    """A fingerprint of the worker's input files."""

    def energy_uj(self, model: EnergyModel) -> int:
        """Returns the trial's energy under `model`, rounded up."""
        switches_pj = max(0, self.slices - 1) * model.switch_pj
        slices_pj = model.slice_pj(
            fuel=self.fuel, ns=self.cpu_ns, bytes_=self.host_bytes, calls=self.host_calls
        )
        return -(-(slices_pj + switches_pj) // 1_000_000) + model.cpu_energy_uj(self.host_cpu_ns)

    def unit_uj(self, model: EnergyModel) -> int:
        """Returns the cost of one result, bit or million multiplications, rounded up."""
        return max(1, -(-self.energy_uj(model) * _UNIT_Q32 // self.units_q32))


class TrialProgress(msgspec.Struct, frozen=True, kw_only=True):
    """Progress information for a running trial."""

    reward: str
    worker: str


type TrialRunner = Callable[
    [FleetConfig, Mapping[str, Resolver], Callable[[NodeView], bool]], RunRecord
]
"""Runs a fleet with the given resolvers until a condition holds; returns its record."""


def price_fleet(
    fleet: FleetConfig,
    model: EnergyModel,
    run: TrialRunner,
    directory: Path,
    *,
    resolvers: Mapping[str, Resolver] | None = None,
    on_trial: Callable[[TrialProgress], None] | None = None,
) -> FleetConfig:
    """Returns the fleet with every reward priced in credits, running trials as needed.

    Args:
        directory: an empty directory for copies of writable directories.
        on_trial: called before each trial.

    Raises:
        ConfigError: MX1021 if a reward cannot be priced by a trial.
    """
    costs: dict[str, int] = {}
    for reward in fleet.rewards:
        if reward.pays_credits:
            continue
        worker = _select_worker(fleet, reward)
        key, inputs = trial_key(fleet, reward, worker), TrialInputs(worker)
        # A custom resolver can depend on any state of the caller, so skip the cache.
        is_cacheable = not any(name in (resolvers or {}) for name in worker.rewards)
        result = (
            measurement_cache.load_measurement(TRIAL_KIND, key, TrialResult)
            if is_cacheable
            else None
        )
        if (
            result is None
            or result.units_q32 <= 0
            or result.inputs != inputs.fingerprint(result.written)
        ):
            if on_trial is not None:
                on_trial(TrialProgress(reward=reward.name, worker=worker.name))
            result = _run_trial(
                fleet,
                reward,
                worker,
                run,
                directory / str(len(costs)),
                resolvers or {},
                inputs,
                work_uj_max=model.cpu_energy_uj(TRIAL_CPU_NS_MAX),
            )
            if is_cacheable:
                measurement_cache.store_measurement(TRIAL_KIND, key, result)
        costs[reward.name] = result.unit_uj(model)
    return resolve_prices(fleet, costs)


def _select_worker(fleet: FleetConfig, reward: RewardConfig) -> ProcessConfig:
    is_command = False
    for process in fleet.processes:
        if reward.name in process.rewards and reward.trial in ("", process.name):
            if not capabilities_of(process).deterministic:
                is_command = True
                continue
            if process.requests:
                raise _pricing_error(
                    reward, f"a trial of {process.name!r} would send its outbound requests"
                )
            defined = {model.name for model in fleet.models} | {r.name for r in fleet.rewards}
            if not defined.issuperset((*process.models, *process.rewards)):
                reason = f"{process.name!r} uses models or rewards that are defined by the node"
                raise _pricing_error(reward, reason)
            return process
    if is_command:
        raise _pricing_error(
            reward, "a trial would run the command twice and repeat its side effects"
        )
    subject = (
        f"process {reward.trial!r} does not subscribe" if reward.trial else "no process subscribes"
    )
    raise _pricing_error(reward, f"{subject} to this reward")


def _pricing_error(reward: RewardConfig, reason: str) -> ConfigError:
    return ConfigError(
        f"failed to price reward {reward.name!r} with a trial run: {reason}",
        code="MX1021",
        hint='set a fixed price, such as pays = "5 mJ", or select another process with trial = "…"',
    )


def _run_trial(
    fleet: FleetConfig,
    reward: RewardConfig,
    worker: ProcessConfig,
    run: TrialRunner,
    directory: Path,
    resolvers: Mapping[str, Resolver],
    inputs: TrialInputs,
    *,
    work_uj_max: int,
) -> TrialResult:
    try:
        dirs = _copy_writable_dirs(worker, directory)
        record = run(
            _trial_fleet(fleet, worker, dirs),
            _fresh_resolvers(reward, worker, resolvers),
            _StopCondition(reward, work_uj_max),
        )
        written = inputs.written(dirs)
    finally:
        shutil.rmtree(directory, ignore_errors=True)
    if record.interrupted:
        raise KeyboardInterrupt
    measured = msgspec.structs.replace(
        _trial_result(reward, record.processes[0], record.model),
        written=written,
        inputs=inputs.fingerprint(written),
    )
    if measured.units_q32 <= 0:
        process = record.processes[0]
        raise _pricing_error(
            reward,
            f"{worker.name!r} earned no reward in the trial ({exit_text(process)})",
        )
    return measured


class _StopCondition:
    """Ends a trial once the cost per result can be estimated.

    That takes a full sample, and either the reward's expected `results` or a steady cost. A search
    has no steady cost, so it runs until it has used `work_uj_max`, as any trial may at most.
    """

    def __init__(self, reward: RewardConfig, work_uj_max: int) -> None:
        self._work_uj_max = work_uj_max
        # Only in a best-value search does each result cost more than the last.
        self._is_search = reward.resolver == "regex"
        self._sample_size = CLAIM_SAMPLE_SIZE if is_proof(reward.resolver) else RESULT_SAMPLE_SIZE
        self._expected = reward.results
        self._first: ProcessView | None = None

    def __call__(self, view: NodeView) -> bool:
        latest = view.processes[0]
        if view.elapsed_ns >= TRIAL_TIMEOUT_NS:
            return True
        if not (latest.results or latest.bits_q32 > 0):
            return False  # Wait for at least one result.
        first = self._first = self._first or latest
        if latest.energy_uj >= self._work_uj_max:
            return True
        if self._is_search or latest.results < self._sample_size:
            return False
        return latest.results >= (self._expected or self._sample_size) or _is_steady(first, latest)


def _is_steady(first: ProcessView, latest: ProcessView) -> bool:
    """Returns whether startup adds at most 10% to the mean cost per result."""
    # The mean cost of all results is compared with that of the results since `first`.
    more, more_uj = latest.results - first.results, latest.energy_uj - first.energy_uj
    return more > 0 and 10 * latest.energy_uj * more <= 11 * more_uj * latest.results


def _trial_fleet(
    fleet: FleetConfig, worker: ProcessConfig, dirs: tuple[DirConfig, ...]
) -> FleetConfig:
    """Builds a fleet that runs only `worker`, with ample funds and private directories."""
    rewards = tuple(
        msgspec.structs.replace(
            reward, pays_credits=_MACS_PER_UNIT if is_proof(reward.resolver) else 100
        )
        for reward in fleet.rewards
        if reward.name in worker.rewards
    )
    payers = dict.fromkeys(reward.sponsor for reward in rewards)
    models = {str(r.options.get("model")) for r in rewards} | set(worker.models)
    process = msgspec.structs.replace(
        worker,
        funds_uj=FUNDS_UJ,
        bid_ppm=fleet.node.reserve_ppm,
        start_after_ns=0,
        deadline_ns=None,
        top_up=False,
        on_broke="kill",
        energy_max_uj=None,
        default_budget_uj=None,
        dirs=dirs,
    )
    return msgspec.structs.replace(
        fleet,
        node=msgspec.structs.replace(
            fleet.node, cells=1, power_mw=None, budget_uj=None, duration_ns=None
        ),
        accounts=(AccountConfig(name=worker.account, funds_uj=FUNDS_UJ),),
        sponsors=tuple(SponsorConfig(name=name, escrow_uj=ESCROW_UJ) for name in payers),
        rewards=rewards,
        requests=(),
        models=tuple(model for model in fleet.models if model.name in models),
        heat=None,
        processes=(process,),
    )


def _copy_writable_dirs(worker: JobRequest, directory: Path) -> tuple[DirConfig, ...]:
    """Copies the trial process's writable directories so that the trial has no side effects."""
    dirs: list[DirConfig] = []
    remaining_bytes = COPY_BYTES_MAX
    copies = DirectoryCopies(directory, directory, _log.info)
    for original in worker.dirs:
        if original.read_only:
            dirs.append(original)
            continue
        for root, _, names in os.walk(original.host):
            for name in names:
                with suppress(FileNotFoundError):  # deleted concurrently
                    remaining_bytes -= os.lstat(os.path.join(root, name)).st_size
            if remaining_bytes < 0:
                raise ConfigError(
                    f"a trial of {worker.name!r} would copy more than {COPY_BYTES_MAX >> 30} GiB: "
                    f"{original.host}",
                    code="MX1021",
                    hint='set a fixed price for the reward, such as pays = "5 mJ", or mount the '
                    'directory read-only with ":ro"',
                )
        copy = copies.copy_of(worker.name, original.host)
        dirs.append(msgspec.structs.replace(original, host=copy))
    return tuple(dirs)


def _fresh_resolvers(
    reward: RewardConfig, worker: JobRequest, resolvers: Mapping[str, Resolver]
) -> dict[str, Resolver]:
    """Copies the result verifiers, so that the real run can still pay for the trial's results."""
    fresh: dict[str, Resolver] = {}
    for name in worker.rewards:
        original = resolvers.get(name)
        if isinstance(original, CallableResolver):
            fresh[name] = original.fresh()
        elif original is not None:
            raise _pricing_error(
                reward, "the custom resolver object may retain state from the trial"
            )
    return fresh


def _trial_result(reward: RewardConfig, process: ProcessRecord, model: EnergyModel) -> TrialResult:
    units_q32 = process.results * _UNIT_Q32
    if is_question(reward.resolver) or is_ratio_scored(reward.resolver, reward.options):
        units_q32 = process.bits_q32
    elif is_proof(reward.resolver):
        units_q32 = process.macs * _UNIT_Q32 // _MACS_PER_UNIT if process.claims_paid else 0
    host_uj = process.inference_uj + process.proof_uj
    return TrialResult(
        units_q32=units_q32,
        fuel=process.fuel,
        cpu_ns=process.cpu_ns,
        host_cpu_ns=host_uj * 1_000_000 // model.core_power_mw if model.core_power_mw else 0,
        host_bytes=process.host_bytes,
        host_calls=process.host_calls,
        slices=process.slices,
    )
