"""Reports the model calls of a cluster job to the node that holds its account.

`maxwell.node.services.remote_calls` answers there. A job has one report outstanding at a time, so
each report replaces what the previous answer had approved. Jobs that stay within their leases
report together, every `REPORT_INTERVAL_S`, with a mere `Renewal` if they have spent nothing since.
The others report each change at once.

A *lease* is an amount that the payer lets a job spend without asking. A call beyond it waits until
a report has carried its *ask* and the answer has approved it. A *share* is the job's part of what
the payer has set aside for this node. The lease is kept as a *ceiling* on the share's total: a job
that reports $3 spent and is leased $2 may spend and reserve up to $5 in all.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.engine.drivers.model_calls.report_schedule import ReportSchedule, next_group_ns
from maxwell.engine.drivers.model_calls.spending_lease import SpendingLease
from maxwell.gateway.engine.funds.call_approvals import Approvals
from maxwell.records.call_approvals import CallAnswer, CallReport, Renewal, Report, call_usage
from maxwell.records.energy_cost_pair import NOTHING, Amount
from maxwell.records.model_bill import total, unpaid_credits
from maxwell.units import NS_PER_S

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.drivers.model_calls.funds import CallDollars, CallEnergy
    from maxwell.engine.drivers.model_calls.payer_reports import PayerReports
    from maxwell.gateway.engine.funds.concurrent_shares import Funds
    from maxwell.gateway.engine.handle import Gateway
    from maxwell.market.payer_limits import RemoteLimits
    from maxwell.records.call_approvals import Answer
    from maxwell.records.model_bill import ModelBill

_OUTAGE_NOTICE_NS: Final = 5 * NS_PER_S
_VERSIONS_PER_PROCESS: Final = 2**32
"""A VM that outlives the daemon keeps its share, so each process number has its own versions."""
_JUDGE_FIRST_VERSION: Final = _VERSIONS_PER_PROCESS // 2
"""A judge has the share and the process number of its job, whose reports it must supersede."""


class RemoteShare:
    """Converts between a process's own totals and those of its share of a reservation.

    They differ by an offset. A judge continues the share of its job, so it adds the job's calls.
    A sandbox gets a share when it joins a job, so it subtracts the calls that it had made before.

    Attributes:
        id: names the share in reports.
    """

    def __init__(
        self, entry: ProcessEntry, energy: CallEnergy, dollars: CallDollars, limits: RemoteLimits
    ) -> None:
        self._entry = entry
        self._energy = energy
        self._dollars = dollars
        self._limits = limits
        self._version = entry.number * _VERSIONS_PER_PROCESS
        self._offset_models: tuple[ModelBill, ...] = ()
        self._offset_credits = 0
        judged_usage = entry.job.earlier_usage if entry.job.judged_exit else None
        if judged_usage is not None:
            self._version += _JUDGE_FIRST_VERSION
            self._offset_models = judged_usage.models
            self._offset_credits = unpaid_credits(judged_usage.models, judged_usage.request_credits)
        limits.reserve(total(self._offset_models).cost_microusd)
        if entry.owner is None:
            self.id = entry.config.home_share
        else:
            self.id = f"{entry.owner.config.home_share}/{entry.pid}"
            self._offset_models = tuple(model.negated() for model in entry.bill.models)
            self._offset_credits = -energy.outside_spent

    def next_version(self) -> int:
        """Returns a version above those of all earlier reports on this share."""
        self._version += 1
        return self._version

    def bill(self) -> ModelBill:
        """Returns the sum of the share's settled calls."""
        return total((*self._offset_models, *self._entry.bill.models))

    def spent(self) -> Amount:
        """Returns what the payer owes for those calls. This is faster than `bill`."""
        models = (*self._offset_models, *self._entry.bill.models)
        cost_microusd = sum(model.cost_microusd for model in models)
        return Amount(self._offset_credits + self._energy.outside_spent, cost_microusd)

    def reserved(self) -> Amount:
        """Returns the payer's funds that calls in flight and sub-budgets hold."""
        credits = self._energy.outside_purse - self._energy.outside_spent
        return Amount(credits, self._dollars.reserved)

    def own_room(self) -> Funds:
        """Returns the room under the job's own limits."""
        return self._energy.rooms().limit, self._dollars.own_room

    def settle_own_credits(self) -> int:
        """Settles the process's own balance, and returns the credits that it can add to a call."""
        self._energy.settle_cpu_time()
        return self._energy.own_credits

    def apply_limits(self, answer: CallAnswer) -> None:
        """Holds the process's calls to the ceilings in the payer's answer."""
        ceiling_credits = answer.ceiling_credits
        if ceiling_credits:
            ceiling_credits -= self._offset_credits
        self._energy.set_ceiling(ceiling_credits)
        self._limits.limits = answer.limits


class DailyLimitWarning:
    """Passes on the payer's warning about the account's daily limit.

    Attributes:
        limit_microusd: that limit, as of the latest answer.
        is_active: whether the job has warned of it. The job then keeps sending full reports, to
            learn of a change.
    """

    def __init__(self, warn: Callable[[str], None]) -> None:
        self._warn = warn
        self.limit_microusd: int | None = None
        self.is_active = False

    def on_answer(self, answer: CallAnswer) -> None:
        if answer.daily_microusd != self.limit_microusd:
            self.limit_microusd = answer.daily_microusd
            self.is_active = False
        if answer.warning:
            self.is_active = True
            self._warn(answer.warning)


class OutageWarning:
    """Keeps a warning in a process's status while its calls wait for an unreachable payer."""

    def __init__(self, entry: ProcessEntry) -> None:
        self._entry = entry
        self._since_ns: int | None = None

    def on_unreachable(self, now_ns: int) -> None:
        """Records that a call could not ask its payer. A short outage causes no warning."""
        if self._since_ns is None:
            self._since_ns = now_ns
        if now_ns - self._since_ns >= _OUTAGE_NOTICE_NS:
            self._remove()
            self._entry.warnings.append(self._text())

    def clear(self) -> None:
        """Ends the outage, if there is one."""
        if self._since_ns is not None:
            self._since_ns = None
            self._remove()

    def _remove(self) -> None:
        text = self._text()
        self._entry.warnings[:] = [one for one in self._entry.warnings if one != text]

    def _text(self) -> str:
        config = self._entry.config
        return (
            f"its model calls wait until node {config.home_node}, which has account "
            f"{config.home_account!r}, responds or is taken over"
        )


class RemotePayer:
    """The link between one process's gateway and its account's node, the payer.

    Its lifecycle, in the states of `ReportSchedule`:

    1. It starts with a report, so that the payer counts the job before its first call.
    2. `take_report` makes it `Outstanding`, with a `CallReport` or a `Renewal`. Meanwhile, calls
       within the lease go out, and the others wait.
    3. `on_answer` makes it `Scheduled`: for a retry if a call still waits or the payer was
       unreachable, and otherwise for the next group. If the job holds nothing and has no warning
       of a daily limit, it becomes `Idle` instead.
    4. The due time, or a change that the lease does not cover, leads back to step 2.
    5. `close`, in any state, leaves a last report with `PayerReports`, which returns the lease.

    Attributes:
        number: the process's number, by which answers find it.
        job: the process, or the job that owns it if it is a sandbox.
        home: the name of the payer's node.
        delayed: the calls of a runaway task that the payer holds back; empty during an outage.
    """

    def __init__(
        self,
        reports: PayerReports,
        entry: ProcessEntry,
        gateway: Gateway,
        funds: tuple[CallEnergy, CallDollars, RemoteLimits],
        warn: Callable[[str], None],
    ) -> None:
        self.number: Final = entry.number
        self.job: Final = entry.owner or entry
        self.home: Final = entry.config.home_node
        self._is_sandbox = entry.owner is not None
        self._config = self.job.config
        self._reports = reports
        self._gateway = gateway
        self._approvals = Approvals(self.on_change, self._is_leased)
        gateway.calls.set_payer(self._approvals)
        self._share = RemoteShare(entry, *funds)
        self._schedule = ReportSchedule()
        self._daily_warning = DailyLimitWarning(warn)
        self._outage_warning = OutageWarning(entry)
        self._lease = SpendingLease(gateway.process.clock.monotonic_ns)
        self._stored_ceiling: Amount | None = None
        """The lease's ceiling when `PayerReports.on_lease` was last called."""
        self._has_asked_for_lease = False
        self.delayed: tuple[int, ...] = ()
        self._renewable: CallReport | None = None
        """The latest report, if it got all the lease that it requested and a renewal may follow."""
        reports.add(self)
        self.on_change()  # The job's part of a limit must not depend on who calls first.

    @property
    def daily_microusd(self) -> int | None:
        """The account's daily limit, as of the latest answer."""
        return self._daily_warning.limit_microusd

    # The lease.

    @property
    def unused_lease(self) -> Amount | None:
        """The part of the lease that is neither spent nor reserved; None without a lease."""
        if self._lease.ceiling is None:
            return None
        return self._lease.ceiling.beyond(self._share.spent() + self._share.reserved())

    def _held(self) -> Amount:
        """Returns the reservations, and the approvals that are about to become reservations."""
        return self._share.reserved() + self._approvals.unused

    def _is_leased(self, call: Amount) -> bool:
        """Records a call's demand, and returns whether it may go out without asking the payer."""
        spent = self._share.spent()
        held = self._held() + call
        for approval in self._approvals.asked.values():
            held += approval.ask.most
        self._lease.on_call(spent, held)
        if self._approvals.asked:
            return False  # It must not overtake the calls that wait.
        return self._lease.covers(spent + held)

    def _store_lease(self) -> None:
        if self._lease.ceiling != self._stored_ceiling:
            self._stored_ceiling = self._lease.ceiling
            self._reports.on_lease(self.job)

    # Reports.

    def on_change(self) -> None:
        """Has a report sent as soon as none is outstanding, unless the lease covers the change."""
        self._schedule.is_changed = True
        self._reports.changed[self] = None

    def take_report(self, now_ns: int) -> Report | None:
        """Returns the report to send now, if any."""
        if self._schedule.is_changed and self._lease_covers_change():
            self._schedule.is_changed = False
        if not self._schedule.is_due(now_ns):
            return None
        wanted = self._request_lease()
        report = self._renewal(wanted) or self._full_report(wanted)
        self._schedule.on_sent(report, now_ns)
        return report

    def abandon_report(self) -> None:
        """Has an outstanding report replaced at the next check."""
        self._schedule.abandon_report()

    def _lease_covers_change(self) -> bool:
        if self._schedule.outstanding is not None:
            return False  # The answer may lower the lease.
        if self._approvals.asked:
            return False
        return self._lease.covers(self._share.spent() + self._held())

    def _request_lease(self) -> Amount | None:
        """Returns the lease to ask for, if any, and gives up the rest of the present one."""
        if self._approvals.asked:
            self._lease.ceiling = None  # The call must not wait for its own job's lease.
        own_room = self._share.own_room()
        is_busy = bool(self._approvals.asked or self._gateway.calls.in_flight)
        wanted = self._lease.request(self._share.spent(), self._held(), own_room, is_busy=is_busy)
        if wanted is not None:
            self._has_asked_for_lease = True
        return wanted

    def _renewal(self, wanted: Amount | None) -> Renewal | None:
        """Returns a renewal of the latest report, or None if the payer needs a full one."""
        last = self._renewable
        if last is None or wanted is None:
            return None
        if self._schedule.outstanding is not None:
            return None  # The previous renewal is lost.
        if self._daily_warning.is_active:
            return None
        spent = self._share.spent()
        if spent != last.used.amount or not self._lease.covers(spent + wanted):
            return None
        if len(self._gateway.calls.in_flight) != last.in_flight:
            self._renewable = None  # A new call is reported once it ends, or outlasts this renewal.
        return Renewal(last.share, last.version)

    def _full_report(self, wanted: Amount | None) -> CallReport:
        self._renewable = None
        bill = self._share.bill()
        asks = tuple(approval.ask for approval in self._approvals.asked.values())
        unapproved_lease = (self.unused_lease or NOTHING).beyond(self._approvals.unused)
        return CallReport(
            share=self._share.id,
            version=self._share.next_version(),
            batch=self._config.cluster_batch,
            job=self._config.name,
            used=call_usage(bill, self._share.spent().energy_uj),
            held=self._held() + unapproved_lease,
            in_flight=len(self._gateway.calls.in_flight) + len(self._approvals.answered),
            own_credits=self._share.settle_own_credits() if asks else 0,
            asks=asks,
            discarded_microusd=bill.discarded_microusd,
            lease=wanted,
        )

    # Answers.

    def on_answer(self, version: int, answer: Answer | None, now_ns: int) -> None:
        """Applies the reply to a report. `answer` is None if the payer was unreachable."""
        sent = self._schedule.outstanding
        if sent is None or sent.version != version:
            return
        if isinstance(sent, Renewal):
            self._on_renewal(now_ns, is_granted=answer is True)
        elif isinstance(answer, CallAnswer):
            self._on_decision(sent, answer, now_ns)
        else:
            self._on_unreachable(sent, now_ns)

    def _on_renewal(self, now_ns: int, *, is_granted: bool) -> None:
        if is_granted:
            self._lease.renew(self._lease.ceiling)
            self._schedule.report_at(next_group_ns(now_ns))
            if self._schedule.is_changed:
                self.on_change()
        else:
            self._renewable = None
            self._schedule.report_at(now_ns)
            self.on_change()

    def _on_unreachable(self, sent: CallReport, now_ns: int) -> None:
        self._schedule.retry_soon(now_ns, has_progressed=False)
        self._schedule.is_changed = False  # The retry has the changes.
        self.delayed = ()
        if sent.asks:
            self._outage_warning.on_unreachable(now_ns)
        else:
            self._outage_warning.clear()
        self._approvals.on_answer(sent.asks, {})
        self._approvals.on_unreachable()

    def _on_decision(self, sent: CallReport, answer: CallAnswer, now_ns: int) -> None:
        self._schedule.retry_soon(now_ns, has_progressed=bool(answer.amounts or not sent.asks))
        self._outage_warning.clear()
        self._approvals.on_answer(sent.asks, answer.amounts)
        self.delayed = answer.delayed
        for number in answer.delayed:
            if call := self._gateway.calls.waiting.get(number):
                call.use_up_patience()
        self._share.apply_limits(answer)
        self.job.call_status.remote_total_microusd = answer.total_microusd
        self._daily_warning.on_answer(answer)
        self._apply_lease(sent, answer.lease)
        self._gateway.serve()
        self._store_lease()

        approved = {number for number, amount in answer.amounts.items() if amount is not None}
        has_unused_approval = not approved.issubset(self._gateway.calls.in_flight)
        if self._schedule.is_changed or has_unused_approval:
            self.on_change()
        if self._approvals.asked:
            return  # The retry stays scheduled.
        holds_funds = sent.held != NOTHING or sent.in_flight or approved or answer.lease
        if holds_funds or self._daily_warning.is_active:
            self._schedule.report_at(next_group_ns(now_ns))
        else:
            self._schedule.become_idle()

    def _apply_lease(self, sent: CallReport, granted: Amount | None) -> None:
        if granted is None:
            if self._lease.ceiling is not None:
                self.on_change()  # A lease that the payer has recalled goes back at once.
            self._lease.renew(None)
        else:
            self._lease.renew(sent.used.amount + granted)
        is_whole = granted == sent.lease
        self._approvals.is_lease_capped = granted is not None and not is_whole
        self._renewable = sent if is_whole and not sent.asks else None

    def close(self) -> None:
        """Returns the lease, without waiting. The attempt's bill has the rest."""
        self._outage_warning.clear()
        self._lease.ceiling = None
        last = self._full_report(None) if self._has_asked_for_lease else None
        self._reports.remove(self.number, last)
        if self._is_sandbox:
            self._store_lease()  # Its job goes on without this part of the lease.
