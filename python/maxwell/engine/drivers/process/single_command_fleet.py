"""Wraps a standalone command in a one-process fleet configuration, to reuse fleet reporting."""

from __future__ import annotations

import os
import shutil
from hashlib import file_digest
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.config import (
    AccountConfig,
    FleetConfig,
    NodeConfig,
    ProcessConfig,
    parse_node,
    process_name,
)
from maxwell.config.node import parse_energy_max
from maxwell.config.schema import (
    COMMAND_MEMORY_MAX_BYTES,
    CONFINED_MEMORY_MAX_BYTES,
    CPU_BUDGET_UJ_DEFAULT,
)
from maxwell.config.table_reader import Source
from maxwell.energy import EnergyModel, HostPaths
from maxwell.energy.sources.rapl import RaplSource
from maxwell.engine.core.prepared_workload import NO_MODULE, PreparedWorkload
from maxwell.errors import ConfigError, EnergyError
from maxwell.measurement_cache import load_measurement, store_measurement
from maxwell.units import parse_bytes, parse_cost_microusd

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from maxwell.config.schema import DirConfig
    from maxwell.config.vm_options import VmOptions

BUDGET_UJ_DEFAULT: Final = 10_000_000
"""The default budget of a command that sets no limit: 10 J, a few seconds of CPU time."""
VM_BUDGET_UJ_DEFAULT: Final = 100_000_000
"""The same for a VM: 100 J, because starting Python under emulation can take 10 J."""
FUNDS_UJ_POWER: Final = 2_000_000
"""The initial balance of a power-capped command, before it receives any income."""


def command_fleet(
    argv: Sequence[str],
    *,
    node: Mapping[str, object],
    name: str | None = None,
    memory_max: str | None = None,
    spend_max: str | None = None,
    energy_max: str | None = None,
    confine: bool = False,
    dirs: tuple[DirConfig, ...] = (),
    allow_hosts: tuple[str, ...] = (),
    model_servers: tuple[str, ...] = (),
    cwd: str | None = None,
    vm: VmOptions | None = None,
) -> FleetConfig:
    """Builds a fleet in which one command owns the whole budget.

    Args:
        argv: the command.
        node: `[node]` settings. Without `budget` and `power`, the limits determine the budget.
        name: the process name; defaults to the program name.
        memory_max: the memory limit, such as `512 MiB`.
        spend_max: the cost limit for model calls.
        energy_max: the limit on all energy charges.
        confine: whether to use a sandbox.
        dirs: additional directories in the sandbox.
        allow_hosts: hosts that the sandbox may connect to.
        model_servers: addresses of local model servers to meter.
        cwd: the working directory; defaults to the current one.
        vm: the VM's options, or None to run the command on the host.

    Raises:
        ConfigError: a value is invalid.
    """
    cost_limit = None if spend_max is None else parse_cost_microusd(spend_max, what="--spend-max")
    energy_limit = None if energy_max is None else parse_energy_max(energy_max)
    config = parse_node(
        dict(node), source=Source("command line"), overridden=node.keys() - {"cells"}
    )
    default_uj = None
    if config.budget_uj is None and config.power_mw is None:
        default_uj = energy_limit or (None if cost_limit is None else CPU_BUDGET_UJ_DEFAULT)
        fallback_uj = BUDGET_UJ_DEFAULT if vm is None else VM_BUDGET_UJ_DEFAULT
        config = msgspec.structs.replace(config, budget_uj=default_uj or fallback_uj)
    title = name or process_name(argv[0])
    funds_uj = FUNDS_UJ_POWER if config.budget_uj is None else config.budget_uj
    has_power = config.power_mw is not None
    limit = None if memory_max is None else parse_bytes(memory_max, what="--memory-max")
    default_limit = CONFINED_MEMORY_MAX_BYTES if confine else COMMAND_MEMORY_MAX_BYTES
    if vm is not None:
        from maxwell.config.vm_options import parse_vm_options

        vm, limit = parse_vm_options(vm, memory_max)
    return FleetConfig(
        node=config,
        accounts=(
            AccountConfig(
                name=title, funds_uj=funds_uj, income_share_ppm=1_000_000 if has_power else 0
            ),
        ),
        processes=(
            ProcessConfig(
                name=title,
                account=title,
                command=tuple(argv),
                confine=confine,
                vm=vm is not None,
                image="" if vm is None else vm.image,
                emulate=vm is not None and vm.emulate,
                dirs=dirs,
                allow_hosts=allow_hosts,
                model_servers=model_servers,
                folder=None if cwd is None else Path(cwd),
                funds_uj=funds_uj,
                memory_max_bytes=limit or default_limit,
                spend_max_microusd=cost_limit,
                energy_max_uj=energy_limit,
                default_budget_uj=default_uj,
                has_unpaid_calls=default_uj is not None and energy_limit is None,
                top_up=has_power,
            ),
        ),
        base_dir=Path.cwd(),
    )


def with_models(
    fleet: FleetConfig, options: Sequence[str], progress: Callable[[str], None] | None
) -> FleetConfig:
    """Adds the transformers of `[NAME=]MODEL` options to the result of `command_fleet`.

    Raises:
        MaxwellError: the command has a power cap, or a model cannot be resolved.
    """
    if fleet.node.power_mw is not None:
        raise ConfigError(
            "--model cannot be combined with --power, which cannot throttle a model's CPU time",
            code="MX1750",
            hint="use --budget, or a fleet file in which an account pays for the calls",
        )
    from maxwell.engine.drivers.process.served_transformers import resolve_models

    models = resolve_models(options, progress)
    process = msgspec.structs.replace(fleet.processes[0], models=tuple(m.name for m in models))
    return msgspec.structs.replace(fleet, models=models, processes=(process,))


def command_model(node: NodeConfig) -> EnergyModel:
    """Returns the energy model for a command, which is metered by CPU time only.

    Calibration is skipped if the machine has no energy counter.
    """
    if node.core_power_mw is None:
        try:
            RaplSource(HostPaths(), lambda: 0)
        except EnergyError:
            pass
        else:
            from maxwell.engine.drivers.wasm.calibration import energy_model

            return energy_model(node, cells=node.cells)
    return EnergyModel.modelled(node.core_power_mw, node.idle_power_mw, cells=node.cells)


class _Digest(msgspec.Struct, frozen=True):
    digest: str


def admitted_program(name: str, environ: Mapping[str, str]) -> PreparedWorkload:
    """Returns workload metadata that identifies an executable by its SHA-256.

    The module size is 0, so no compilation fee is charged.
    """
    path = Path(shutil.which(name, path=environ.get("PATH", os.defpath)) or name)
    try:
        status = path.stat()
        key = f"{path.resolve()} {status.st_size} {status.st_mtime_ns} {status.st_ino}"
        known = load_measurement("program", key, _Digest)
        if known is None:
            with path.open("rb") as file:
                known = _Digest(f"sha256:{file_digest(file, 'sha256').hexdigest()}")
            store_measurement("program", key, known)
        digest = known.digest
    except OSError:
        digest = f"sha256:{'0' * 64}"  # The file may be executable but not readable.
    return PreparedWorkload(path=path, digest=digest, artifact=path, info=NO_MODULE)
