"""Tracks the calls of a job that another node pays for, while that node decides on them.

A call is approved before it meets a rate limit, so that a denied offer costs it no turn. If it must
then wait for the rate limit, it gives the funds back. It asks again once it has taken its turn.

A lease is an amount that the payer has approved in advance. A call makes several offers, each from
`least` to `most`. An optional one asks for more than the call needs. A trial is a call with a low
output maximum, which needs only `enough` and is sent again if its reply is cut.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Literal

from maxwell.records.call_approvals import SILENCE_S, CallAsk
from maxwell.records.energy_cost_pair import NOTHING, Amount
from maxwell.records.model_bill import UNCOUNTED
from maxwell.units import NS_PER_S

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    from maxwell.gateway.engine.funds.trials import Trial
    from maxwell.gateway.shared.billing_ipc import Reserve
    from maxwell.gateway.shared.rate_limit_ipc import Clearance

_CROWDED_NS: Final = SILENCE_S * NS_PER_S
"""The lifetime of a lease. An offer that the payer denies costs a round trip, and ends one."""


class Approval:
    """The request of one call or sub-budget to its payer.

    Attributes:
        state: goes from `unasked` to `asked`, and then to `approved` or `denied`. A lease skips
            `asked`. `use_answer` makes it `unasked` again.
        ask: the message to the payer, once it is `asked`.
        amount: the funds of the latest answer.
        is_repeated: whether an earlier answer has been used.
        was_cut_off: whether it has found the payer unreachable.
        turn: the turn at a rate limit that the call took before it asked again.
        trial: the trial that the call is if the payer approves that amount.
        expected_microusd: the payer's part of the call's expected cost, under a soft limit.
        patience_ms: see `CallAsk`.
        asked_ns: when the request was made; None once the payer has replied that it must wait.
        round_trips_ns: the time that prompt answers took, which is not reported as a wait.
    """

    ask: CallAsk

    def __init__(self, request_id: int) -> None:
        self.id: Final = request_id
        self.state: Literal["unasked", "asked", "approved", "denied"] = "unasked"
        self.amount = NOTHING
        self.is_repeated = False
        self.was_cut_off = False
        self.turn: Clearance | None = None
        self.trial: Trial | None = None
        self.expected_microusd: int | None = None
        self.patience_ms = 0
        self.asked_ns: int | None = None
        self.round_trips_ns = 0


class Approvals:
    """Indexes one job's open requests to its payer by ID. `on_change` has them sent.

    `is_leased` is told of each call's amount, and returns whether this node may approve it.

    Attributes:
        asked: the requests that have no answer.
        answered: the requests whose answers have not been used.
        crowded_until_ns: until when the payer gets no optional offer, because it has denied one.
        is_lease_capped: whether the payer has leased less than the job asked for.
    """

    def __init__(self, on_change: Callable[[], None], is_leased: Callable[[Amount], bool]) -> None:
        self.on_change: Final = on_change
        self._is_leased = is_leased
        self.asked: Final[dict[int, Approval]] = {}
        self.answered: Final[dict[int, Approval]] = {}
        self.crowded_until_ns = 0
        self.is_lease_capped = False

    @property
    def unused(self) -> Amount:
        """The funds that were approved, and that no call has reserved yet."""
        return sum((approval.amount for approval in self.answered.values()), NOTHING)

    def ask(self, approval: Approval, ask: CallAsk, now_ns: int) -> None:
        """Has a request sent with the next report."""
        approval.state = "asked"
        approval.ask = ask
        approval.asked_ns = now_ns
        self.asked[approval.id] = approval
        self.on_change()

    def ask_for_call(
        self, approval: Approval, request: Reserve, most: Amount, enough: Amount | None, now_ns: int
    ) -> None:
        """Asks for up to `most`, or for `enough` as a trial, unless the lease covers the call.

        An optional offer beyond a capped lease stays `unasked`, so that the next can use the lease.
        """
        expected = approval.expected_microusd
        held = Amount(most.energy_uj, expected) if expected else most
        # Only the payer can tell whether a daily limit now rules out an uncounted request.
        must_ask = request.call.operation == UNCOUNTED
        if not must_ask and self._is_leased(held):
            self._answer(approval, most)
            return
        if request.is_optional and self.is_lease_capped and expected is None:
            return
        least = request.least.at_most(most)
        may_wait = request.mode != "immediate" or approval.is_repeated
        trial = enough and enough.at_most(most)
        ask = CallAsk(
            request.id,
            most,
            least,
            None,
            may_wait,
            trial,
            is_optional=request.is_optional,
            expected_microusd=expected,
            patience_ms=approval.patience_ms,
        )
        self.ask(approval, ask, now_ns)

    def on_answer(self, sent: Iterable[CallAsk], amounts: Mapping[int, Amount | None]) -> None:
        """Records the payer's reply to the requests that were `sent`; see `CallAnswer.amounts`."""
        for ask in sent:
            if ask.id not in self.asked:
                continue
            if ask.id in amounts:
                self._answer(self.asked.pop(ask.id), amounts[ask.id])
            else:
                self.asked[ask.id].asked_ns = None

    def on_unreachable(self) -> None:
        for approval in self.asked.values():
            approval.was_cut_off = True

    def use_answer(self, approval: Approval, now_ns: int) -> None:
        """Removes an answer. Funds that the call does not reserve now go back to the payer."""
        del self.answered[approval.id]
        if approval.state == "denied" and approval.ask.is_optional:
            self.crowded_until_ns = now_ns + _CROWDED_NS
        if approval.asked_ns is not None:
            approval.round_trips_ns += now_ns - approval.asked_ns
        approval.state = "unasked"
        approval.asked_ns = None
        approval.is_repeated = True

    def forget(self, approval: Approval) -> None:
        self.asked.pop(approval.id, None)
        self.answered.pop(approval.id, None)
        if approval.state in {"asked", "approved"}:
            self.on_change()

    def _answer(self, approval: Approval, amount: Amount | None) -> None:
        approval.state = "denied" if amount is None else "approved"
        approval.amount = amount or NOTHING
        self.answered[approval.id] = approval
