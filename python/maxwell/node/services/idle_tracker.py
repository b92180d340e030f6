"""Decides when a node may stop running epochs, and pays the income for that time."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.engine.core.clock import EPOCH_NS

if TYPE_CHECKING:
    from maxwell.engine.auction_engine import AuctionEngine
    from maxwell.node.services.accounts import AccountManager
    from maxwell.node.services.status_sampler import StatusSampler
    from maxwell.node.services.vm_suspension import VmSuspender


class IdleTracker:
    """Keeps the balances of an idle node current without waking it every epoch."""

    def __init__(
        self,
        engine: AuctionEngine,
        accounts: AccountManager,
        vms: VmSuspender,
        sampler: StatusSampler,
    ) -> None:
        self._engine = engine
        self._accounts = accounts
        self._vms = vms
        self._sampler = sampler
        self._income_paid_ns = 0

    @property
    def is_idle(self) -> bool:
        """Whether there are no processes, no sample subscribers and no thermal control."""
        engine = self._engine
        if engine.processes.current or self._sampler.has_subscribers:
            return False
        return engine.thermal is None

    def pay_income(self) -> None:
        """Pays the income that accrued while the idle node ran no epochs, at most once an epoch."""
        now_ns = self._engine.clock.elapsed_ns
        if self._vms.preserved:  # Their returned balances must not expire before the next boot.
            return
        if self._engine.config.power_mw is None or now_ns - self._income_paid_ns < EPOCH_NS:
            return
        self._income_paid_ns = now_ns
        self._engine.settle_all()
        self._accounts.expire_income()
