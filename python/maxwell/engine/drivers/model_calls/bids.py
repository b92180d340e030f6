"""Tells the gateway's scheduler what a job bids for a *turn*: the next call at a rate limit.

A winner pays a *premium* from its balance. Judged batches are also *rivals*: the calls of one that
solves less may be *slowed*, but not beyond its *patience*, the wait that its clients will tolerate.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.config.account_names import split_account
from maxwell.config.schema import FUNDS_UJ_DEFAULT
from maxwell.gateway.engine.scheduling.job_calls import TURN_UJ
from maxwell.gateway.engine.scheduling.queued_call import Rival
from maxwell.units import PPM

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable

    from maxwell.engine.core.batch_weights import BatchWeights
    from maxwell.engine.core.economy import Economy
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.drivers.model_calls.funds import CallEnergy
    from maxwell.records.batch_standing import Standing

_BID_CAP_FACTOR: Final = 256
_BALANCE_DIVISOR: Final = 32
"""A premium takes at most this part of the job's balance."""
_SAVING_DIVISOR: Final = 4
"""A job with fixed funds bids only the reserve price once it has less than a quarter left."""


class CallBids:
    """Implements `CallBidder`.

    An automatic bid is urgency × full balance ÷ horizon. A bid that fell with the balance would
    give more turns to an account that spreads its calls, and so its CPU time, over more jobs.

    Args:
        on_change: called when the job begins or ceases to wait.
        weights: None if the engine runs no batches.
    """

    def __init__(
        self,
        entry: ProcessEntry,
        economy: Economy,
        energy: CallEnergy,
        reserve_ppm: int,
        on_change: Callable[[], None],
        weights: BatchWeights | None,
    ) -> None:
        self._entry, self._ledger, self._energy = entry, economy.ledger, energy
        self._reserve_ppm = reserve_ppm
        self._on_change = on_change
        self._weights = weights
        self.payers: Final = _payers(entry, economy)
        self.batch: Final = entry.config.batch_name
        self.yields_in_loops: Final = entry.config.on_loop != "ignore"

    @property
    def bid_ppm(self) -> int:
        entry, reserve_ppm, balance = self._entry, self._reserve_ppm, self._balance
        if (bid_ppm := entry.bid.explicit_ppm) is None:
            funds = min(entry.funds.full_credits, FUNDS_UJ_DEFAULT)
            is_fixed = entry.capabilities.needs_cell and not entry.config.funding.is_refilled
            if is_fixed and balance * _SAVING_DIVISOR < funds:
                return reserve_ppm
            credits = entry.bid.opening_credits
            bid_ppm = entry.bid.urgency_millis * credits * 1_000 // entry.bid.horizon_uj
        affordable_ppm = reserve_ppm + balance * PPM // (_BALANCE_DIVISOR * TURN_UJ)
        return max(reserve_ppm, min(bid_ppm, affordable_ppm, _BID_CAP_FACTOR * reserve_ppm))

    @property
    def quality_ppm(self) -> int:
        return self._entry.bid.quality_ppm

    @property
    def rival(self) -> Rival | None:
        task = self._task
        if self._weights is None or (pool := self._weights.pool_of(task.config)) is None:
            return None
        has_bid = task.bid.explicit_ppm is not None
        if has_bid or task.bid.urgency_millis != task.config.urgency_millis:
            return None  # The program has set its own bid, so the batch's weight does not apply.
        return Rival(pool, task.config.batch_name)

    @property
    def standing(self) -> Standing | None:
        weights = self._weights
        return None if weights is None else weights.guest_standing(self._task.config.batch_name)

    @property
    def may_be_slowed(self) -> bool:
        """False for a judge, and if its funds, its sandboxes or its client may not last."""
        task = self._task
        if task.job.is_judge or task.sandboxes.active:
            return False
        return self.patience_ms_max != 0 and task.funds.can_afford_delay

    @property
    def patience_ms_max(self) -> int | None:
        weights = self._weights
        return None if weights is None else weights.patience.limit_ms(self._task.config.batch_name)

    @property
    def excused_ns(self) -> int | None:
        task = self._task
        return None if task.time_limit_ns is None else task.call_status.held_ns

    @property
    def _task(self) -> ProcessEntry:
        """The job, or the one that owns it if it is a sandbox."""
        return self._entry.owner or self._entry

    def pay_premium(self, credits: int) -> int:
        credits = min(credits, self._balance // _BALANCE_DIVISOR)
        if credits and not self._entry.capabilities.needs_cell:
            self._ledger.pay_premium(self._entry.pid, credits)
            self._entry.bill.host_premium_credits += credits
        elif credits:
            self._energy.pay_premium(credits)
        return credits

    def on_wait(self, limit_text: str) -> None:
        self._entry.call_status.wait = limit_text and f"waiting for {limit_text}"
        self._on_change()

    @property
    def is_killed(self) -> bool:
        """Whether a kill or its time limit ended the job's calls, so that no wait is to blame.

        A time limit counts, because its clock stood still while the calls yielded to other batches.
        """
        task = self._task
        has_request = task.job.kill_reason is not None or task.kill_status is not None
        return has_request or self._entry.call_status.has_timed_out

    def on_impatience(self, waited_ns: int, now_ns: int) -> None:
        if self._weights is not None:
            self._weights.patience.on_given_up(self._task.config.batch_name, waited_ns, now_ns)

    @property
    def _balance(self) -> int:
        entry = self._entry
        if not entry.capabilities.needs_cell:
            return self._ledger.balance(entry.config.account)
        credits = self._ledger.lease_balance(entry.pid) - self._energy.pending
        return max(0, credits - entry.funds.parked_credits - entry.funds.pause_reserve_credits)


def _payers(entry: ProcessEntry, economy: Economy) -> tuple[Hashable, ...]:
    """Returns the account and root grant under which a job bids, without the default account."""
    config, common = entry.config, economy.common_account
    if config.home_account:
        is_common = split_account(config.home_account).name == common
        return () if is_common else ((config.home_node, config.home_account),)
    account = economy.payer_of(config.account)
    grant = economy.ledger.grants.root_account(config.account)
    if account == common:
        return () if grant == account else (grant,)
    return account, grant
