"""Sizes the balance of a daemon's job that has no `funds` and that its account refills.

Such a job needs little, so that one account can start many. An account with credits to spare still
fills each balance, because automatic bids follow it and it must outlast a stall of the engine.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.config.schema import ALL_CORES
from maxwell.engine.core.driver import capabilities_of
from maxwell.market.rent import TAX_PER_KIB, rent_per_second

if TYPE_CHECKING:
    from maxwell.config import AssignedJob, JobRequest, ProcessConfig
    from maxwell.engine.core.economy import Economy
    from maxwell.engine.core.prepared_workload import PreparedWorkload

NEEDED_CPU_MS: Final = 250
"""The time for which a balance pays for all of the job's cores: about one urgent settlement."""
CAPPED_CPU_MS: Final = 100
"""The least of that under a power cap that cannot keep the cores busy: one epoch."""
FULL_CPU_MS: Final = 2_000
"""The same for a full balance: two settlements of a large node."""
NEEDED_RENT_S: Final = 30
RENT_S_MIN: Final = 5
"""The rent that even exceeds a full balance. It is short, because a larger balance bids more."""
SPARE_DIVISOR: Final = 8
"""Beyond their needs, an account's jobs are filled up to an eighth of its balance in total."""
_BALANCE_IMPORTS: Final = frozenset({"maxwell.balance", "maxwell.transfer"})


class WorkingBalance(NamedTuple):
    """The range of a job's balance."""

    base_credits: int
    """The amount that the job can spend before the engine reacts."""
    full_credits: int
    """The balance at which the job bids as one with unspent `funds` does."""
    memory_credits: int = 0
    """The credits for the bond and the rent of a module's largest memory, or for erasing it."""

    def needed(self, memory_bytes: int = 0, expected_credits: int = 0) -> int:
        """Returns the balance needed with this memory, and this spending in the near future.

        >>> sizes = WorkingBalance(375_000, 20_000_000)
        >>> [sizes.needed(mib << 20) for mib in (0, 100, 2_000, 20_000)]
        [435000, 1635000, 20000000, 40010000]
        """
        rent = rent_per_second(memory_bytes)
        credits = self.base_credits + NEEDED_RENT_S * rent + expected_credits
        return max(min(credits, self.full_credits), RENT_S_MIN * rent)

    def affordable(self, account_credits: int, jobs: int) -> int:
        """Returns the balance that an account can spare for each of its `jobs`, rounded down."""
        return min(self.full_credits, account_credits // (SPARE_DIVISOR * jobs))


def working_balance(
    config: ProcessConfig,
    admitted: PreparedWorkload | None,
    economy: Economy,
    *,
    cells: int,
    core_power_mw: int,
) -> WorkingBalance | None:
    """Returns the range of a job's balance, or None if `funds` determines it.

    Without `admitted`, the result leaves out what depends on a module's code.
    """
    if not config.funding.has_working_balance:
        return None
    power_mw = core_power_mw * (cells if config.cores == ALL_CORES else config.cores)
    full = max(config.funds_uj, power_mw * FULL_CPU_MS)
    full = min(full, max(config.funds_uj, config.energy_max_uj or full))
    base = power_mw * NEEDED_CPU_MS
    if economy.has_chosen_cap:
        base = min(base, max(economy.net_mw * NEEDED_CPU_MS, core_power_mw * CAPPED_CPU_MS))
    module = None if capabilities_of(config).tasks else admitted
    memory = 0 if module is None else _memory_credits(config, module)
    if _spends_in_lumps(config, admitted) or economy.takes_stakes(config.rewards):
        base = max(base, config.funds_uj)
    elif module is not None:
        base += memory + module.admission_credits
    return WorkingBalance(base, full, memory)


def _memory_credits(config: JobRequest, module: PreparedWorkload) -> int:
    """Returns the bond and the rent without which a cell could refuse a module's memory."""
    memory_bytes = min(config.memory_max_bytes, module.info.memory_bytes_max or 1 << 32)
    return TAX_PER_KIB * (memory_bytes >> 10) + RENT_S_MIN * rent_per_second(memory_bytes)


def _spends_in_lumps(config: AssignedJob, admitted: PreparedWorkload | None) -> bool:
    """Returns whether reserves, fees or transfers may need all of a job's default funds."""
    has_reserve = capabilities_of(config).suspendable or config.gpus or config.on_broke == "pause"
    imports = () if admitted is None else admitted.info.imports
    has_fees = config.requests or config.models
    return bool(has_reserve or has_fees or not _BALANCE_IMPORTS.isdisjoint(imports))
