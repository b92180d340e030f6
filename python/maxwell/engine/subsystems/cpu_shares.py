"""Divides scarce CPU time among a node's judged batches by their weights.

A *rival* is a batch or payer that competes with others in a *contest* for one *prize*: the cores,
or one account's income. A job belongs to at most two rivals, and its CPU time is taken from their
*allowances* of energy, starting with its expected cost in advance. At each settlement:

1. `cpu_scarcity` tells whether credits or cores are scarce.
2. `cpu_contest` gives each rival an allowance, which limits the tasks that it starts.
3. `set_pace` slows the running jobs of a rival that is far beyond its allowance.

If the operator has enabled the bid multiplier, dollar-only payers are also rivals for the income
of their funding account, because an auction with free cores would ignore their multipliers.

A slowed job that bids by itself for full cores gets the lowest bid multiplier. Any other is
refilled only for its rent, because a multiplier has no effect on free cores or within an account.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.engine.core.subsystem_interface import Subsystem
from maxwell.engine.subsystems.cpu_contest import CpuContest, Prize, Rival
from maxwell.engine.subsystems.cpu_scarcity import CoreDemand, CreditScarcity
from maxwell.market.bid_multiplier import QUALITY_PPM_MIN
from maxwell.units import NS_PER_S

if TYPE_CHECKING:
    from collections.abc import Mapping

    from maxwell._native import Slot
    from maxwell.engine.core.batch_weights import BatchWeights
    from maxwell.engine.core.economy import Economy
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.process_table import ProcessTable
    from maxwell.engine.core.subsystem_interface import EngineContext
    from maxwell.engine.core.worker_protocol import Message

WEIGHING_NS: Final = NS_PER_S // 2


class _Job:
    """A job whose CPU time counts against its batch, its dollar-only payer, or both."""

    def __init__(self, entry: ProcessEntry, rivals: list[Rival]) -> None:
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
        """Takes the expected cost from the allowances at the start; a negative one refunds it."""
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
        self._demand = CoreDemand(engine.config.cells, engine.model.core_power_mw)
        self._credits = CreditScarcity(engine.economy, self._demand.full_mw)
        self._contests: dict[Prize, CpuContest] = {}
        self._jobs: dict[int, _Job] = {}
        self._slowed: dict[int, _Job] = {}
        self._batches: dict[str, list[Rival]] = {}
        """The rivals that each batch's starts count against."""
        self._updated_ns = 0
        self._next_weighing_ns = 0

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
        """Returns whether a job's balance must stay small, as a full one would defeat slowing."""
        if not self._may_slow(entry):
            return False
        if self._credits.is_scarce(entry.config.account):
            return not self._demand.has_busy_outsider  # A small balance would lose every auction.
        if bids_alone(self._economy, entry):
            return False
        rivals = self._batches.get(entry.config.batch_name, ())
        return any(rival.allowance.is_limited for rival in rivals)

    def end_batch(self, name: str) -> None:
        """Forgets a batch, so that a later one with its name inherits no debt."""
        self._batches.pop(name, None)
        for prize, contest in self._contests.items():
            if prize.pool is not None:
                contest.forget(name)

    # Jobs.

    def spawn_fields(self, entry: ProcessEntry) -> Message:
        """Adds no fields. The hook only serves to enter a starting job into its contests."""
        if entry.pid in self._jobs:
            return {}
        if not (names := self._rival_names(entry)):
            # Drop the rivals of any earlier batch of this name, whose end only its holder saw.
            self._batches.pop(entry.config.batch_name, None)
            return {}
        rivals = [self._join(prize, name, entry) for prize, name in names.items()]
        job = self._jobs[entry.pid] = _Job(entry, rivals)
        if entry.is_batch_job:
            self._batches[entry.config.batch_name] = rivals
        if not entry.job.is_judge:
            job.prepay(rivals[0].allowance.task_uj)
        return {}

    def on_exit(self, entry: ProcessEntry, slot: Slot, ending: str, t_ns: int) -> None:
        del ending, t_ns
        if (job := self._jobs.pop(entry.pid, None)) is None:
            return
        job.count(slot)
        job.prepay(-job.prepaid_uj)
        self._slowed.pop(entry.pid, None)
        set_pace(self._engine, entry, None)  # A later job will reuse its bidder ID.
        for rival in job.rivals:
            rival.jobs -= 1
            rival.wanted_ns = self._engine.clock.elapsed_ns

    def _rival_names(self, entry: ProcessEntry) -> dict[Prize, str]:
        """Returns the rival that a job belongs to in each contest."""
        config, payers = entry.config, self._economy.ledger.dollar_payers
        pool = self._weights.pool_of(config)
        has_multiplier = self._engine.config.quality_bits_per_joule is not None
        if pool is None and not has_multiplier:
            return {}
        source = payers.source_of(config.account) if self._credits.is_tight(config.account) else ""
        names: dict[Prize, str] = {}
        if pool is not None:
            names[Prize(pool, source)] = config.batch_name
        if has_multiplier and source and config.account in payers:
            names[Prize(None, source)] = payers.pool_of(config.account)
        return names

    def _join(self, prize: Prize, name: str, entry: ProcessEntry) -> Rival:
        if prize not in self._contests:
            self._contests[prize] = CpuContest(prize, self._weights, self._credits, self._demand)
        rivals = self._contests[prize].rivals
        if name not in rivals:
            rivals[name] = Rival(entry)
            self._next_weighing_ns = 0
        rival = rivals[name]
        rival.jobs += 1
        rival.wanted_ns = self._engine.clock.elapsed_ns
        return rival

    def _may_slow(self, entry: ProcessEntry) -> bool:
        return bool(self._rival_names(entry)) and not is_protected(self._economy, entry)

    # Settlement.

    def update(self, income: Mapping[str, int]) -> None:
        """Updates the allowances before the top-ups, given each account's new income."""
        now_ns = self._engine.clock.elapsed_ns
        elapsed_ns, self._updated_ns = now_ns - self._updated_ns, now_ns
        if self._slowed or any(contest.needs_updates for contest in self._contests.values()):
            active = self._active_jobs()
            self._survey(active, now_ns)
            if must_weigh := now_ns >= self._next_weighing_ns:
                self._next_weighing_ns = now_ns + WEIGHING_NS
            for prize, contest in self._contests.items():
                new_credits = income.get(prize.source, 0)
                contest.update(new_credits, now_ns, elapsed_ns, must_weigh=must_weigh)
            for job in active:
                self._pace(job)
        self._forget_rivals(now_ns)

    def _active_jobs(self) -> list[_Job]:
        """Returns the rivals' jobs that are awake, or idle only because they are slowed."""
        awake = self._processes.awake
        active = [self._jobs[pid] for pid in awake if pid in self._jobs]
        return active + [job for pid, job in self._slowed.items() if pid not in awake]

    def _survey(self, active: list[_Job], now_ns: int) -> None:
        """Counts the usage of the rivals' jobs, and the cores that all jobs want."""
        rival_cores = 0
        for job in active:
            if job.entry.slot is None:
                continue
            job.count(job.entry.slot)
            cores = self._demand.wanted_by(job.entry)
            rival_cores += cores
            for rival in job.rivals:
                rival.busy_cores += cores
                rival.wanted_ns = now_ns
        outsiders = [entry for pid, entry in self._processes.awake.items() if pid not in self._jobs]
        self._demand.survey(outsiders, rival_cores, now_ns)

    def _pace(self, job: _Job) -> None:
        """Slows a job while one of its rivals must yield."""
        slowed = next((rival for rival in job.rivals if rival.allowance.is_slowed), None)
        if slowed is not None and self._may_slow(job.entry):
            self._slowed[job.entry.pid] = job
            set_pace(self._engine, job.entry, slowed)
        else:
            self._slowed.pop(job.entry.pid, None)
            set_pace(self._engine, job.entry, None)

    def _forget_rivals(self, now_ns: int) -> None:
        gone: set[Rival] = set()
        for prize, contest in list(self._contests.items()):
            gone.update(contest.forget_absent(now_ns))
            if not contest.rivals:
                del self._contests[prize]
        if gone:
            self._batches = {
                name: rivals for name, rivals in self._batches.items() if gone.isdisjoint(rivals)
            }


def is_protected(economy: Economy, entry: ProcessEntry) -> bool:
    """Returns whether slowing a job could change its verdict, or waste more than it saves."""
    config = entry.config
    if config.deadline_ns is not None or entry.job.is_judge:
        return True
    capabilities = entry.capabilities
    if entry.is_stopping or capabilities.copies_files_back:  # These have time limits too.
        return True
    if config.on_broke == "pause" or config.gpus or not entry.funds.can_afford_delay:
        return True
    # An empty balance would refuse a module's memory, a fee or a stake.
    has_fees = config.models or config.requests or economy.takes_stakes(config.rewards)
    return capabilities.always_taxed or not capabilities.needs_cell or bool(has_fees)


def bids_alone(economy: Economy, entry: ProcessEntry) -> bool:
    """Returns whether a job is a bidder of its own, and not one of an account's."""
    return economy.bidding_account(entry.config.account) == economy.common_account


def set_pace(engine: EngineContext, entry: ProcessEntry, slowed: Rival | None) -> None:
    """Slows a job on account of one of its rivals, or with None restores its pace."""
    economy = engine.economy
    is_outbid = slowed is not None and not slowed.lacks_credits and bids_alone(economy, entry)
    entry.funds.gets_only_rent = slowed is not None and not is_outbid
    if is_outbid != entry.bid.has_least_multiplier:
        entry.bid.has_least_multiplier = is_outbid
        ppm = QUALITY_PPM_MIN if is_outbid else entry.bid.quality_ppm
        engine.broadcast({"op": "quality", "account": economy.bidder_number(entry), "ppm": ppm})
