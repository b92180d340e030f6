"""Notices a job that ends without the answer to a call that had to wait.

Its client has received no error, so the job's failure would otherwise count as a wrong answer. A
worker cannot report this, because the job may exit as soon as its client has given up.
A call has yielded if it waited for the sake of a batch with a higher weight.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.gateway.engine.call_state import Phase
from maxwell.records.model_bill import SENT_LATE_ERROR, UNCOUNTED, YIELDED_ERROR, last_errors
from maxwell.units import NS_PER_S

if TYPE_CHECKING:
    from collections.abc import Iterable

    from maxwell.gateway.engine.call_state import Call
    from maxwell.gateway.shared.billing_ipc import Reserve
    from maxwell.records.model_bill import Bill, CallRecord

_ERROR: Final = "the job gave up on a call that was waiting to be sent"
_USUAL_WAIT_NS: Final = NS_PER_S
"""Any call may wait this long for its funds, as when another node approves them."""
_FORGONE_MAX: Final = 64
"""One is enough to excuse a job, and its client is unlikely to repeat all of so many."""


def _identity(request: Reserve) -> tuple[str, int]:
    """Returns what a request has in common with its client's repeats of it."""
    return request.call.model, 0 if request.demand is None else request.demand.size_bytes


class UnansweredCall:
    """A job's latest call that was declined or has waited in vain, until a provider responds.

    If the job goes on without a call that has waited in vain, that call remains unanswered.
    """

    def __init__(self) -> None:
        self._call: CallRecord | None = None
        self._error = _ERROR
        self._last_answered_id = 0
        self._forgone: dict[tuple[str, int], tuple[CallRecord, str]] = {}
        """The overdue calls that have not been repeated, each with its error."""

    def on_overdue(self, call: Call) -> None:
        """Takes in a call that waits no longer."""
        if call.request.call.operation != UNCOUNTED:
            self._call = call.request.call
            self._error = YIELDED_ERROR if call.has_yielded else _ERROR
            if len(self._forgone) < _FORGONE_MAX:
                self._forgone[_identity(call.request)] = self._call, self._error

    def on_late_reply(self, call: Call, now_ns: int) -> None:
        """Takes in a settled call whose client had gone, if a wait may be to blame for that."""
        if call.request.id < self._last_answered_id:
            return  # The client has tried again.
        queued_ns, sent_ns = call.granted_ns - call.considered_ns, now_ns - call.granted_ns
        if call.has_yielded:
            self.on_overdue(call)
        elif queued_ns > max(_USUAL_WAIT_NS, sent_ns):
            # The client has sat out the queue, so it would have waited for a reply that took less.
            self._call, self._error = call.request.call, SENT_LATE_ERROR

    def on_dropped(self, calls: Iterable[Call], now_ns: int) -> None:
        """Takes in the calls that still wait when their job or their worker ends."""
        for call in calls:
            if call.phase is Phase.RATE_LIMITED or call.waited_ns(now_ns) > _USUAL_WAIT_NS:
                self.on_overdue(call)

    def on_settled(self, request: Reserve, call: CallRecord) -> None:
        """Takes in the end of one attempt to send a call."""
        if call.refused or call.operation == UNCOUNTED:
            return
        if call.is_deferred:  # The provider has declined it for now, or it was never sent.
            self._call, self._error = call, _ERROR
        elif call.status or not (call.failed or call.estimated):  # The provider has responded.
            self._call = None
            self._last_answered_id = max(self._last_answered_id, request.id)
            self._forgone.pop(_identity(request), None)

    def report(self, bill: Bill) -> None:
        """Adds the error to an ended job's bill, unless that has a more specific one."""
        if self._call is None and self._forgone:
            self._call, self._error = next(iter(self._forgone.values()))
        if self._call is None:
            return
        if self._error == YIELDED_ERROR or not last_errors(bill.models()):
            bill.add_error(self._call, self._error)
