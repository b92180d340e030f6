"""Reports the model calls of cluster jobs to the nodes that hold their accounts.

`maxwell.daemon.services.remote_calls` answers there. A job has one report outstanding at a time, so
each report replaces what the previous answer had approved.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.gateway.engine.funds.call_approvals import Approvals
from maxwell.records.call_approvals import CallAnswer, CallReport, CallUsage
from maxwell.records.energy_cost_pair import NOTHING, Amount
from maxwell.records.model_bill import total, unpaid_credits
from maxwell.units import NS_PER_S

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.drivers.model_calls.funds import CallDollars, CallEnergy
    from maxwell.gateway.engine.handle import Gateway
    from maxwell.market.payer_limits import RemoteLimits

RETRY_NS: Final = NS_PER_S // 4
RETRY_NS_MAX: Final = NS_PER_S
"""The intervals between reports while a call waits for funds or the payer is unreachable."""
NOTICE_NS: Final = 5 * NS_PER_S
KEEPALIVE_NS: Final = 5 * NS_PER_S
"""The same while calls are in flight, which the payer would otherwise charge as unconfirmed."""
LOST_NS: Final = 30 * NS_PER_S
"""The API process has answered by then, unless it has crashed."""


class PayerReports:
    """Sends each job's report when it is due.

    Attributes:
        send: passes a home node's name, a process number and its report to the API process.
    """

    def __init__(self) -> None:
        self.send: Callable[[str, int, CallReport], object] = lambda _home, _pid, _report: None
        self.payers: Final[dict[int, RemotePayer]] = {}
        self.changed: Final[dict[RemotePayer, None]] = {}
        self._checked_ns = 0

    def run(self, now_ns: int) -> None:
        """Sends the reports that have changed, and repeats those that are due."""
        due = list(self.changed)
        self.changed.clear()
        if self.payers and now_ns - self._checked_ns >= RETRY_NS // 2:
            self._checked_ns, due = now_ns, list(self.payers.values())
        for payer in due:
            payer.report_if_due(now_ns)

    def on_answers(
        self, answers: Iterable[tuple[int, int, CallAnswer | None]], now_ns: int
    ) -> None:
        """Applies answers, each given with its process number and the report's version."""
        for number, version, answer in answers:
            if (payer := self.payers.get(number)) is not None:
                payer.on_answer(version, answer, now_ns)

    def on_api_restart(self) -> None:
        """Repeats the reports that the previous API process may not have delivered."""
        for payer in self.payers.values():
            payer.abandon_report()


class RemotePayer:
    """The link between one job's gateway and its account's node."""

    def __init__(
        self,
        reports: PayerReports,
        entry: ProcessEntry,
        gateway: Gateway,
        funds: tuple[CallEnergy, CallDollars, RemoteLimits],
        warn: Callable[[str], None],
    ) -> None:
        self._reports, self._entry, self._gateway, self._warn = reports, entry, gateway, warn
        self._energy, self._dollars, self._limits = funds
        self._approvals = gateway.calls.approvals = Approvals(self.on_change)
        self._version = entry.number << 32  # A VM that outlives the daemon keeps its share.
        job = entry.earlier_usage if entry.judged_exit else None  # Its judge continues its reports.
        self._job_models = job.models if job else ()
        self._job_credits = unpaid_credits(job.models, job.request_credits) if job else 0
        self._version += bool(job) << 31
        self._limits.reserve(total(self._job_models).cost_microusd)
        self._config = (entry.owner or entry).config
        self._share = self._config.home_share
        if entry.owner is not None:  # A sandbox reports only the calls that it makes from now on.
            self._share += f"/{entry.pid}"
            self._job_models = tuple(model.negated() for model in entry.models)
            self._job_credits = -self._energy.outside_spent
        self._sent: CallReport | None = None
        self._is_changed = False
        self._due_ns: int | None = None
        self._retry_ns = RETRY_NS
        self._unreachable_ns: int | None = None
        reports.payers[entry.number] = self
        self.on_change()  # The job's part of a limit must not depend on who calls first.

    def on_change(self) -> None:
        """Has a report sent as soon as none is outstanding."""
        self._is_changed, self._reports.changed[self] = True, None

    def report_if_due(self, now_ns: int) -> None:
        is_due = self._due_ns is not None and now_ns >= self._due_ns
        if is_due or (self._is_changed and self._sent is None):
            self._sent, self._is_changed, self._due_ns = self._report(), False, now_ns + LOST_NS
            self._reports.send(self._entry.config.home_node, self._entry.number, self._sent)

    def abandon_report(self) -> None:
        if self._sent is not None:
            self._due_ns = 0

    def _report(self) -> CallReport:
        self._version += 1
        config, energy = self._config, self._energy
        bill = total((*self._job_models, *self._entry.models))
        credits = self._job_credits + energy.outside_spent
        held = Amount(energy.outside_purse - energy.outside_spent, self._dollars.reserved)
        asks = tuple(self._approvals.asked.values())
        return CallReport(
            share=self._share,
            version=self._version,
            batch=config.cluster_batch,
            job=config.name,
            used=CallUsage(bill.calls, bill.cost_microusd, bill.unconfirmed_microusd, credits),
            held=held + self._approvals.unused,
            in_flight=len(self._gateway.calls.in_flight) + len(self._approvals.answers),
            own_credits=energy.own_credits if asks else 0,
            asks=asks,
            discarded_microusd=bill.discarded_microusd,
        )

    def on_answer(self, version: int, answer: CallAnswer | None, now_ns: int) -> None:
        """Applies the reply to a report. `answer` is None if the payer was unreachable."""
        if (sent := self._sent) is None or sent.version != version:
            return
        is_waiting = answer is None or (sent.asks and not answer.amounts)
        self._sent, self._due_ns = None, now_ns + self._retry_ns
        self._retry_ns = min(RETRY_NS_MAX, 2 * self._retry_ns) if is_waiting else RETRY_NS
        self._explain_outage(now_ns, is_unreachable=answer is None and bool(sent.asks))
        self._approvals.on_answer(sent.asks, {} if answer is None else answer.amounts)
        if answer is None:
            self._approvals.cut_off.update(self._approvals.asked)
            self._is_changed = False  # The retry has the changes.
            return
        ceiling = answer.ceiling_credits
        self._energy.set_ceiling(ceiling and max(0, ceiling - self._job_credits))
        self._limits.limits = answer.limits
        if answer.warning:
            self._warn(answer.warning)
        self._gateway.serve()
        approved = {number for number, amount in answer.amounts.items() if amount is not None}
        if self._is_changed or not approved <= self._gateway.calls.in_flight.keys():
            self.on_change()
        if not self._approvals.asked:
            is_idle = sent.held == NOTHING and not (sent.in_flight or approved)
            self._due_ns = None if is_idle else now_ns + KEEPALIVE_NS

    def _explain_outage(self, now_ns: int, *, is_unreachable: bool) -> None:
        """Keeps a warning in the job's status while its calls wait for an unreachable payer."""
        if not is_unreachable and self._unreachable_ns is None:
            return
        config, warnings = self._entry.config, self._entry.warnings
        text = (
            f"its model calls wait until node {config.home_node}, which has account "
            f"{config.home_account!r}, responds or is taken over"
        )
        self._unreachable_ns = (self._unreachable_ns or now_ns) if is_unreachable else None
        warnings[:] = (one for one in warnings if one != text)
        if self._unreachable_ns is not None and now_ns - self._unreachable_ns >= NOTICE_NS:
            warnings.append(text)

    def close(self) -> None:
        """Stops reporting. The attempt's bill has the rest."""
        self._explain_outage(0, is_unreachable=False)
        del self._reports.payers[self._entry.number]
        self._reports.changed.pop(self, None)
