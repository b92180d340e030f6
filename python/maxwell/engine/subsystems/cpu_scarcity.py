"""Tells whether CPU time is scarce: for lack of an account's credits, or of free cores."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.config.schema import ALL_CORES
from maxwell.engine.core.process_state import STATES
from maxwell.units import NS_PER_S

if TYPE_CHECKING:
    from collections.abc import Collection

    from maxwell.engine.core.economy import Economy
    from maxwell.engine.core.process_state import ProcessEntry

AMPLE_SAVINGS_S: Final = 120
"""An account that has saved this much income has no scarce credits, so that none go unused."""
DRAINED_S: Final = 2
"""An account with less than this much income to spare spends all that it gets."""
MEMORY_NS: Final = 5 * NS_PER_S
"""For this long, a demand for CPU time still counts after it was last seen."""
CLAIM_NS: Final = NS_PER_S
"""The time in which a job from the cluster's queue takes a core that has become free."""
_RUNNABLE: Final = frozenset({"ready", "running"})


class CreditScarcity:
    """Compares the income and the savings of accounts with `full_mw`, the power of all cores."""

    def __init__(self, economy: Economy, full_mw: int) -> None:
        self._economy = economy
        self._full_mw = full_mw

    def income_mw(self, account: str) -> int:
        """Returns the income of an account, or of the one that funds a dollar-only payer."""
        return self._economy.income_mw(self._economy.ledger.dollar_payers.source_of(account))

    def is_tight(self, account: str) -> bool:
        """Returns whether an account has an income that cannot keep the cores busy."""
        return 0 < self.income_mw(account) < self._full_mw

    def is_scarce(self, account: str) -> bool:
        """Returns whether a tight account has few savings too."""
        return self.is_tight(account) and not self._has_saved(account, AMPLE_SAVINGS_S)

    def is_drained(self, account: str) -> bool:
        return not self._has_saved(account, DRAINED_S)

    def _has_saved(self, account: str, income_s: int) -> bool:
        savings = self._economy.free_credits(account)
        savings += self._economy.ledger.dollar_payers.spare(account)
        return savings >= self.income_mw(account) * 1_000 * income_s


class CoreDemand:
    """The recent demand for a node's cores. An *outsider* is a job outside all competing batches.

    Attributes:
        busy_cores: the cores that all jobs wanted at the latest survey.
        has_busy_outsider: whether an outsider wanted one of them.
    """

    def __init__(self, cores: int, core_power_mw: int) -> None:
        self.cores: Final = cores
        self.core_power_mw: Final = core_power_mw
        self.full_mw: Final = cores * core_power_mw
        self.busy_cores = 0
        self.has_busy_outsider = False
        self._surveyed_ns = 0  # The latest survey, which stands for the present.
        self._full_ns = -MEMORY_NS  # The latest at which every core was wanted.
        self._outsider_ns = -MEMORY_NS  # The latest at which an outsider was busy or broke.

    @property
    def was_full(self) -> bool:
        """Whether the cores have been full lately."""
        return self._surveyed_ns < self._full_ns + MEMORY_NS

    @property
    def may_have_queue(self) -> bool:
        """Whether the cluster may be holding jobs back, which it does until a core is free."""
        return self._surveyed_ns < self._full_ns + CLAIM_NS

    @property
    def had_outsider(self) -> bool:
        """Whether an outsider has lately wanted a core, or the credits for one."""
        return self._surveyed_ns < self._outsider_ns + MEMORY_NS

    def wanted_by(self, entry: ProcessEntry) -> int:
        """Returns the cores that a job uses, or would use if it were not slowed."""
        state = _state(entry)
        if state not in _RUNNABLE and not (state == "broke" and entry.funds.gets_only_rent):
            return 0
        return self.cores if entry.config.cores == ALL_CORES else entry.config.cores

    def survey(self, outsiders: Collection[ProcessEntry], rival_cores: int, now_ns: int) -> None:
        """Records the demand of the outsiders, and the cores that the rivals' jobs want."""
        outsider_cores = sum(map(self.wanted_by, outsiders))
        self._surveyed_ns = now_ns
        self.busy_cores = outsider_cores + rival_cores
        self.has_busy_outsider = outsider_cores > 0
        if self.has_busy_outsider or any(_state(entry) == "broke" for entry in outsiders):
            self._outsider_ns = now_ns
        if self.busy_cores >= self.cores:
            self._full_ns = now_ns


def _state(entry: ProcessEntry) -> str | None:
    return None if entry.slot is None else STATES.get(entry.slot.state)
