"""Gives each of the rivals for the same CPU time its allowance, while that time is scarce.

Rivals are either judged batches, weighed by their verdicts, or accounts and grants that have only a
dollar limit, weighed by their bid multipliers. CPU time is scarce if the cores are full, or if the
paying account's income cannot keep them busy. An *allowance* is the energy that a rival may still
spend on it. A rival with less than the best weight `is_behind`, and an *outsider* is a job of no
rival. The others are *leaders*, and a leader is *proven* once it has results.

Suppose that cores are full, and two batches have shares of 80 % and 20 %. The leader has no limit.
If both together spend 10 J in a settlement, the other's allowance grows by 2 J.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.engine.subsystems.cpu_scarcity import MEMORY_NS
from maxwell.market.batch_weights import shares_ppm
from maxwell.market.bid_multiplier import QUALITY_NEW_PPM
from maxwell.market.cpu_allowance import CpuAllowance
from maxwell.units import PPM

if TYPE_CHECKING:
    from maxwell.engine.core.batch_weights import BatchWeights
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.subsystems.cpu_scarcity import CoreDemand, CreditScarcity


class Prize(NamedTuple):
    """The CPU time that rivals compete for."""

    pool: str | None
    """The pool of the rival batches; None if the rivals are dollar-only payers."""
    source: str
    """The account that pays, if its income cannot keep the cores busy."""


class Rival:
    """A judged batch, or a dollar-only payer."""

    def __init__(self, first_job: ProcessEntry) -> None:
        self.account = first_job.config.account
        self.quality = first_job.bid.quality
        self.is_portable = bool(first_job.config.cluster_batch)
        self.allowance: Final = CpuAllowance()
        self.share_ppm = 0
        self.is_behind = False
        self.is_proven = False
        self.lacks_credits = False
        """Whether it competes for credits, and not for full cores."""
        self.jobs = 0
        self.wanted_ns = 0
        """When it last had an active job or asked to start one."""
        self.busy_cores = 0
        """The cores that its jobs want at this settlement."""
        self.spent_uj = 0
        """The energy of its CPU time since the last settlement."""


class CpuContest:
    """The rivals for one prize. `rivals` has those that have had a job lately, by name."""

    def __init__(
        self, prize: Prize, weights: BatchWeights, credits: CreditScarcity, demand: CoreDemand
    ) -> None:
        self.rivals: Final[dict[str, Rival]] = {}
        self._prize = prize
        self._weights = weights
        self._credits = credits
        self._demand = demand

    @property
    def needs_updates(self) -> bool:
        """Whether it has several rivals, or an account whose credits may become scarce."""
        return bool(self._prize.source) or len(self.rivals) > 1

    def update(self, income: int, now_ns: int, elapsed_ns: int, *, must_weigh: bool) -> None:
        """Updates the allowances at a settlement, given the new income of the prize's source."""
        if competing := self._competing(now_ns):
            if must_weigh or not all(rival.share_ppm for rival in competing.values()):
                self._weigh(competing)
            self._share(list(competing.values()), income, elapsed_ns)
        for rival in self.rivals.values():
            rival.spent_uj = rival.busy_cores = 0

    def forget(self, name: str) -> None:
        """Drops a rival, and frees any of its jobs that still run."""
        if (rival := self.rivals.pop(name, None)) is not None:
            rival.allowance.lift()

    def forget_absent(self, now_ns: int) -> list[Rival]:
        """Drops and returns the rivals that have had no job for a while."""
        absent = [
            name
            for name, rival in self.rivals.items()
            if not rival.jobs and now_ns >= rival.wanted_ns + 2 * MEMORY_NS
        ]
        gone = [self.rivals.pop(name) for name in absent]
        if len(self.rivals) == 1:
            (last,) = self.rivals.values()
            last.allowance.lift()
        return gone

    def _competing(self, now_ns: int) -> dict[str, Rival]:
        """Returns the rivals that want scarce CPU time, and lifts the limits of the others."""
        competing = {
            name: rival
            for name, rival in self.rivals.items()
            if now_ns < rival.wanted_ns + MEMORY_NS
        }
        lacks_credits = bool(self._prize.source) and all(
            self._credits.is_scarce(rival.account) for rival in competing.values()
        )
        lacks_cores = self._prize.pool is not None and self._demand.was_full
        if len(competing) < 2 or not (lacks_credits or lacks_cores):
            competing = {}
        for name, rival in self.rivals.items():
            rival.lacks_credits = lacks_credits
            if name not in competing:
                rival.allowance.lift()
                rival.share_ppm = 0
        return competing

    def _weigh(self, rivals: dict[str, Rival]) -> None:
        """Sets the shares: of batches by their verdicts, and of payers by their bid multipliers."""
        if self._prize.pool is None:
            weights_ppm = {name: _quality_ppm(rival) for name, rival in rivals.items()}
            has_results = {name: ppm > QUALITY_NEW_PPM for name, ppm in weights_ppm.items()}
        else:
            records = {name: self._weights.evidence(name, "local_energy") for name in rivals}
            weights_ppm = self._weights.weigh("cpu", rivals, records)
            has_results = {name: record.solved > 0 for name, record in records.items()}
            for name, record in records.items():
                rivals[name].allowance.task_uj = record.ended_cost // max(1, record.ended)
        best_ppm = max(weights_ppm.values())
        for name, share_ppm in shares_ppm(weights_ppm).items():
            rival = rivals[name]
            rival.share_ppm = share_ppm
            rival.is_behind = weights_ppm[name] < best_ppm
            rival.is_proven = has_results[name] and not rival.is_behind

    def _share(self, rivals: list[Rival], income: int, elapsed_ns: int) -> None:
        """Adds to each allowance its share of the rivals' spending, or more if some went unused.

        If credits are scarce, each unproven rival is held to its share. Otherwise only one that is
        behind is, and it may still use the cores that others leave free. The rest are unlimited.
        """
        demand = self._demand
        spent_uj = sum(rival.spent_uj for rival in rivals)
        leaders = [rival for rival in rivals if not rival.is_behind]
        # A leader's jobs in the cluster's queue want cores too, but do not show here.
        is_leader_queued = demand.may_have_queue and any(one.is_portable for one in leaders)
        if any(leader.busy_cores for leader in leaders):
            busy_cores = demand.busy_cores
        else:  # Outsiders would take whatever the others leave to the leaders, which sleep.
            busy_cores = sum(rival.busy_cores for rival in rivals)
        for rival in rivals:
            if rival.lacks_credits and not rival.is_proven:
                usable_uj = income if self._may_use_income(rival) else 0
                earned_uj = max(spent_uj, usable_uj) * rival.share_ppm // PPM
                capacity_mw = self._credits.income_mw(rival.account)
            elif rival.is_behind:
                others_cores = busy_cores - rival.busy_cores
                free_cores = 0 if is_leader_queued else demand.cores - others_cores
                free_uj = free_cores * demand.core_power_mw * elapsed_ns // PPM
                earned_uj = max(spent_uj * rival.share_ppm // PPM, free_uj)
                capacity_mw = demand.full_mw
            else:
                rival.allowance.lift()
                continue
            rival.allowance.earn(earned_uj, share_ppm=rival.share_ppm, capacity_mw=capacity_mw)

    def _may_use_income(self, rival: Rival) -> bool:
        """Returns whether an unproven rival has a share of the income that the rivals leave.

        One that is behind, or whose account is drained, has none, so that it cannot use up the
        account's savings before the first verdicts. That is pointless if outsiders would use them.
        """
        if self._demand.had_outsider:
            return True
        return not (rival.is_behind or self._credits.is_drained(rival.account))


def _quality_ppm(rival: Rival) -> int:
    return PPM if rival.quality is None else rival.quality.ppm
