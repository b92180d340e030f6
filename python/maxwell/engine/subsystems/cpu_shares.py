"""Divides scarce CPU time among a node's judged batches by their weights.

CPU time is scarce while an account's income cannot keep the cores busy and it has few savings, or
while the cores are full. Each rival then has a `CpuAllowance`. A slowed job that bids by itself for
full cores gets the lowest bid multiplier, and any other is refilled only for its rent.

If the operator has enabled the bid multiplier, dollar-only payers are also rivals for the income
of their funding account, because an auction with free cores would ignore their multipliers.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.config.schema import ALL_CORES
from maxwell.engine.core.process_state import STATES
from maxwell.engine.core.subsystem_interface import Subsystem
from maxwell.market.batch_weights import shares_ppm
from maxwell.market.bid_multiplier import QUALITY_NEW_PPM, QUALITY_PPM_MIN
from maxwell.market.cpu_allowance import CpuAllowance
from maxwell.units import NS_PER_S, PPM

if TYPE_CHECKING:
    from collections.abc import Mapping

    from maxwell._native import Slot
    from maxwell.engine.core.batch_weights import BatchWeights
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.process_table import ProcessTable
    from maxwell.engine.core.subsystem_interface import EngineContext
    from maxwell.engine.core.worker_protocol import Message

AMPLE_SAVINGS_S: Final = 120
"""An account that has saved this much income has no scarce credits, so that none go unused."""
DRAINED_S: Final = 2
"""An account with less than this much income to spare spends all that it gets."""
WEIGHING_NS: Final = NS_PER_S // 2
MEMORY_NS: Final = 5 * NS_PER_S
"""For this long, a rival counts as wanting CPU time, and the cores count as full."""
CLAIM_NS: Final = NS_PER_S
"""The time in which a job from the cluster's queue takes a core that has become free."""
_RUNNABLE: Final = frozenset({"ready", "running"})


class _Prize(NamedTuple):
    """The CPU time that rivals compete for."""

    pool: str | None
    """The pool of the rival batches; None if the rivals are dollar-only payers."""
    source: str
    """The account that pays, if its income cannot keep the cores busy."""


class _Rival:
    """A judged batch, or a dollar-only payer."""

    def __init__(self, first_job: ProcessEntry) -> None:
        self.account = first_job.config.account
        self.quality = first_job.bid.quality
        self.is_portable = bool(first_job.config.cluster_batch)
        self.allowance: Final = CpuAllowance()
        self.share_ppm = 0
        self.is_behind = False
        self.is_proven = False
        """Whether it has results, and no rival is known to be better."""
        self.lacks_credits = False
        """Whether it competes for credits, and not for full cores."""
        self.jobs = 0
        self.wanted_ns = 0
        """When it last had an active job or asked to start one."""
        self.busy_cores = 0
        self.spent_uj = 0
        """The energy of its CPU time since the last settlement."""


class _Job:
    def __init__(self, entry: ProcessEntry, rivals: list[_Rival]) -> None:
        self.entry = entry
        self.rivals = rivals
        self.counted_uj = 0
        self.prepaid_uj = 0
        """The part of its expected cost that it has yet to use."""

    def count(self, slot: Slot) -> None:
        """Charges its rivals for the CPU time since the last call."""
        spent_uj, self.counted_uj = slot.energy_uj - self.counted_uj, slot.energy_uj
        prepaid_uj = min(spent_uj, self.prepaid_uj)
        self.prepaid_uj -= prepaid_uj
        for rival in self.rivals:
            rival.spent_uj += spent_uj
            rival.allowance.spend(spent_uj - prepaid_uj)

    def prepay(self, energy_uj: int) -> None:
        self.prepaid_uj += energy_uj
        for rival in self.rivals:
            rival.allowance.spend(energy_uj)


class CpuShares(Subsystem):
    """Follows the rivals' spending, and decides which may start tasks and which jobs must yield."""

    def __init__(
        self, engine: EngineContext, processes: ProcessTable, weights: BatchWeights
    ) -> None:
        self._engine = engine
        self._economy = engine.economy
        self._processes = processes
        self._weights = weights
        self._full_mw = engine.config.cells * engine.model.core_power_mw
        self._contests: dict[_Prize, dict[str, _Rival]] = {}
        self._jobs: dict[int, _Job] = {}
        self._slowed: dict[int, _Job] = {}
        self._batches: dict[str, list[_Rival]] = {}
        """The rivals that each batch's starts count against."""
        self._updated_ns = 0
        self._weighed_ns = 0
        self._full_ns = -MEMORY_NS
        """When the cores were last full."""
        self._has_busy_outsider = False
        """Whether a job that is no rival's wanted a core at the last settlement."""
        self._outsider_ns = -MEMORY_NS
        """When one last wanted a core, or the credits for it."""

    def starts(self, batch: str) -> int | None:
        """Returns how many more jobs a batch's share lets it start; None if it sets no limit."""
        if not self._jobs:  # No rival is running, and an idle node does not update the allowances.
            return None
        limits: list[int] = []
        for rival in self._batches.get(batch, ()):
            rival.wanted_ns = self._engine.clock.elapsed_ns
            if (starts := rival.allowance.starts) is not None:
                limits.append(starts)
        return min(limits, default=None)

    def keeps_little(self, entry: ProcessEntry) -> bool:
        """Returns whether a job gets no more than it needs, because it could not give it back."""
        names = self._rival_names(entry)
        if not names or self._is_protected(entry):
            return False
        if self._lacks_credits(entry.config.account):
            return not self._has_busy_outsider  # A small balance would lose every auction.
        rivals = self._batches.get(entry.config.batch_name, ())
        return not self._bids_alone(entry) and any(one.allowance.is_limited for one in rivals)

    # Jobs.

    def spawn_fields(self, entry: ProcessEntry) -> Message:
        """Counts a job that starts."""
        if entry.pid in self._jobs or not (names := self._rival_names(entry)):
            return {}
        rivals: list[_Rival] = []
        for prize, name in names.items():
            contest = self._contests.setdefault(prize, {})
            if (rival := contest.get(name)) is None:
                rival = contest[name] = _Rival(entry)
                self._weighed_ns = 0
            rival.jobs += 1
            rival.wanted_ns = self._engine.clock.elapsed_ns
            rivals.append(rival)
        job = self._jobs[entry.pid] = _Job(entry, rivals)
        if entry.is_batch_job:
            self._batches[entry.config.batch_name] = rivals
        if entry.job.judged_exit is None:
            job.prepay(rivals[0].allowance.task_uj)
        return {}

    def on_exit(self, entry: ProcessEntry, slot: Slot, ending: str, t_ns: int) -> None:
        del ending, t_ns
        if (job := self._jobs.pop(entry.pid, None)) is None:
            return
        job.count(slot)
        job.prepay(-job.prepaid_uj)
        self._set_pace(job, None)  # Another job will get its bidder.
        for rival in job.rivals:
            rival.jobs -= 1
            rival.wanted_ns = self._engine.clock.elapsed_ns

    def _rival_names(self, entry: ProcessEntry) -> dict[_Prize, str]:
        """Returns the rival that a job belongs to in each contest."""
        config, payers = entry.config, self._economy.ledger.dollar_payers
        pool = self._weights.pool_of(config)
        has_multiplier = self._engine.config.quality_bits_per_joule is not None
        if pool is None and not has_multiplier:
            return {}
        source = payers.source_of(config.account) if self._is_tight(config.account) else ""
        names: dict[_Prize, str] = {}
        if pool is not None:
            names[_Prize(pool, source)] = config.batch_name
        if has_multiplier and source and config.account in payers:
            names[_Prize(None, source)] = payers.pool_of(config.account)
        return names

    # Scarcity.

    def _income_mw(self, account: str) -> int:
        return self._economy.income_mw(self._economy.ledger.dollar_payers.source_of(account))

    def _is_tight(self, account: str) -> bool:
        """Returns whether an account has an income that cannot keep the cores busy."""
        return 0 < self._income_mw(account) < self._full_mw

    def _has_saved(self, account: str, income_s: int) -> bool:
        savings = self._economy.free_credits(account)
        savings += self._economy.ledger.dollar_payers.spare(account)
        return savings >= self._income_mw(account) * 1_000 * income_s

    def _lacks_credits(self, account: str) -> bool:
        return self._is_tight(account) and not self._has_saved(account, AMPLE_SAVINGS_S)

    # Settlement.

    def update(self, income: Mapping[str, int]) -> None:
        """Updates the allowances before the top-ups, given each account's new income."""
        now_ns = self._engine.clock.elapsed_ns
        elapsed_ns, self._updated_ns = now_ns - self._updated_ns, now_ns
        contests = self._contests.items()
        if not (self._slowed or any(prize.source or len(rivals) > 1 for prize, rivals in contests)):
            self._forget_rivals(now_ns)
            return
        active = [self._jobs[pid] for pid in self._processes.awake if pid in self._jobs]
        active += [job for pid, job in self._slowed.items() if pid not in self._processes.awake]
        busy_cores = self._survey(active, now_ns)
        if busy_cores >= self._engine.config.cells:
            self._full_ns = now_ns
        must_weigh = not self._weighed_ns or now_ns >= self._weighed_ns + WEIGHING_NS
        if must_weigh:
            self._weighed_ns = now_ns
        for prize, contest in self._contests.items():
            rivals = self._competing(prize, contest, now_ns)
            if rivals and (must_weigh or not all(rival.share_ppm for rival in rivals.values())):
                self._weigh(prize, rivals)
            self._share(list(rivals.values()), income.get(prize.source, 0), busy_cores, elapsed_ns)
            for rival in contest.values():
                rival.spent_uj = rival.busy_cores = 0
        for job in active:
            self._set_pace(job, next((one for one in job.rivals if one.allowance.is_slowed), None))
        self._forget_rivals(now_ns)

    def _survey(self, active: list[_Job], now_ns: int) -> int:
        """Counts the usage of the rivals' jobs, and returns the cores that all jobs want."""
        others = [entry for pid, entry in self._processes.awake.items() if pid not in self._jobs]
        busy_cores = sum(map(self._busy_cores, others))
        self._has_busy_outsider = busy_cores > 0
        if busy_cores or any(_state(entry) == "broke" for entry in others):
            self._outsider_ns = now_ns
        for job in active:
            if job.entry.slot is None:
                continue
            job.count(job.entry.slot)
            cores = self._busy_cores(job.entry)
            busy_cores += cores
            for rival in job.rivals:
                rival.busy_cores += cores
                rival.wanted_ns = now_ns
        return busy_cores

    def _busy_cores(self, entry: ProcessEntry) -> int:
        state = _state(entry)
        if state not in _RUNNABLE and not (state == "broke" and entry.funds.gets_only_rent):
            return 0
        return self._engine.config.cells if entry.config.cores == ALL_CORES else entry.config.cores

    def _competing(
        self, prize: _Prize, contest: dict[str, _Rival], now_ns: int
    ) -> dict[str, _Rival]:
        """Returns the rivals that want scarce CPU time, and lifts the limits of the others."""
        rivals = {name: one for name, one in contest.items() if now_ns < one.wanted_ns + MEMORY_NS}
        lacks_credits = bool(prize.source) and all(
            self._lacks_credits(rival.account) for rival in rivals.values()
        )
        lacks_cores = prize.pool is not None and now_ns < self._full_ns + MEMORY_NS
        if len(rivals) < 2 or not (lacks_credits or lacks_cores):
            rivals = {}
        for name, rival in contest.items():
            rival.lacks_credits = lacks_credits
            if name not in rivals:
                rival.allowance.lift()
                rival.share_ppm = 0
        return rivals

    def _weigh(self, prize: _Prize, rivals: dict[str, _Rival]) -> None:
        if prize.pool is None:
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

    def _share(self, rivals: list[_Rival], income: int, busy_cores: int, elapsed_ns: int) -> None:
        """Gives each rival its share of what they have spent together, and of what went unused."""
        spent_uj = sum(rival.spent_uj for rival in rivals)
        # The cluster queues a job until a core is free, so its demand does not show here.
        may_be_queued = self._updated_ns < self._full_ns + CLAIM_NS and any(
            rival.is_portable and not rival.is_behind for rival in rivals
        )
        # Other work would take whatever a rival that is behind leaves to one that sleeps.
        has_outsider = self._updated_ns < self._outsider_ns + MEMORY_NS
        is_leader_busy = any(rival.busy_cores for rival in rivals if not rival.is_behind)
        if not is_leader_busy:
            busy_cores = sum(rival.busy_cores for rival in rivals)
        for rival in rivals:
            share_ppm = rival.share_ppm
            if rival.lacks_credits and not rival.is_proven:
                # A rival without results must not use up the savings before the first verdicts.
                may_use_income = not rival.is_behind and self._has_saved(rival.account, DRAINED_S)
                unspent = income if may_use_income or has_outsider else 0
                earned_uj = max(spent_uj, unspent) * share_ppm // PPM
                capacity_mw = self._income_mw(rival.account)
            elif rival.is_behind:
                free_cores = self._engine.config.cells - (busy_cores - rival.busy_cores)
                free_uj = free_cores * self._engine.model.core_power_mw * elapsed_ns // PPM
                earned_uj = max(spent_uj * share_ppm // PPM, 0 if may_be_queued else free_uj)
                capacity_mw = self._full_mw
            else:
                rival.allowance.lift()
                continue
            rival.allowance.earn(earned_uj, share_ppm=share_ppm, capacity_mw=capacity_mw)

    def _set_pace(self, job: _Job, slowed: _Rival | None) -> None:
        """Slows a job on account of one of its rivals, or restores its pace."""
        entry = job.entry
        if slowed is not None and (self._is_protected(entry) or not self._rival_names(entry)):
            slowed = None
        is_outbid = slowed is not None and not slowed.lacks_credits and self._bids_alone(entry)
        entry.funds.gets_only_rent = slowed is not None and not is_outbid
        if slowed is None:
            self._slowed.pop(entry.pid, None)
        else:
            self._slowed[entry.pid] = job
        if is_outbid != entry.bid.has_least_multiplier:
            entry.bid.has_least_multiplier = is_outbid
            ppm = QUALITY_PPM_MIN if is_outbid else entry.bid.quality_ppm
            bidder = self._economy.bidder_number(entry)
            self._engine.broadcast({"op": "quality", "account": bidder, "ppm": ppm})

    def _is_protected(self, entry: ProcessEntry) -> bool:
        """Returns whether slowing a job could change its verdict, or waste more than it saves."""
        config = entry.config
        if config.deadline_ns is not None or entry.job.judged_exit is not None:
            return True
        capabilities = entry.capabilities
        if entry.is_stopping or capabilities.copies_files_back:  # These have time limits too.
            return True
        if config.on_broke == "pause" or config.gpus or not entry.funds.can_afford_delay:
            return True
        # An empty balance would refuse a module's memory, a fee or a stake.
        has_fees = config.models or config.requests or self._economy.takes_stakes(config.rewards)
        return capabilities.always_taxed or not capabilities.needs_cell or bool(has_fees)

    def _bids_alone(self, entry: ProcessEntry) -> bool:
        return self._economy.bidding_account(entry.config.account) == self._economy.common_account

    def _forget_rivals(self, now_ns: int) -> None:
        """Drops the rivals that have had no job for a while, and frees one that is left alone."""
        gone: list[_Rival] = []
        for prize, contest in list(self._contests.items()):
            for name, rival in list(contest.items()):
                if not rival.jobs and now_ns >= rival.wanted_ns + 2 * MEMORY_NS:
                    gone.append(contest.pop(name))
            if not contest:
                del self._contests[prize]
            elif len(contest) == 1:
                next(iter(contest.values())).allowance.lift()
        if gone:
            self._batches = {
                name: rivals
                for name, rivals in self._batches.items()
                if not any(rival in gone for rival in rivals)
            }


def _state(entry: ProcessEntry) -> str | None:
    return None if entry.slot is None else STATES.get(entry.slot.state)


def _quality_ppm(rival: _Rival) -> int:
    return PPM if rival.quality is None else rival.quality.ppm
