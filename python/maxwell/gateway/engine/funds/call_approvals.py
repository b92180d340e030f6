"""Tracks the calls of a job that another node pays for, while that node decides on them.

A call is approved before it meets a rate limit, so that a denied offer costs it no turn. If it must
then wait for the rate limit, it gives the funds back. It asks again once it has taken its turn.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Final

from msgspec.structs import astuple

from maxwell.records.call_approvals import CallAsk
from maxwell.records.energy_cost_pair import NOTHING, Amount

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    from maxwell.gateway.engine.funds.trials import Trial
    from maxwell.gateway.shared.billing_ipc import Reserve
    from maxwell.gateway.shared.rate_limit_ipc import Clearance


class Approvals:
    """One job's requests to its payer, by ID. `on_change` has them sent.

    `is_leased` is told of each call's amount, and returns whether this node may approve it.

    Attributes:
        asked: the requests that have no answer.
        answers: the answers that have not been used.
        vetted: the requests that were approved before.
        cut_off: the requests that have found the payer unreachable.
        turns: the turns that such requests have taken at a rate limit.
        trials: the trial that each request is if the payer approves that amount.
    """

    def __init__(self, on_change: Callable[[], None], is_leased: Callable[[Amount], bool]) -> None:
        self.on_change: Final = on_change
        self.is_leased: Final = is_leased
        self.asked: Final[dict[int, CallAsk]] = {}
        self.answers: Final[dict[int, Amount | None]] = {}
        self.vetted: Final[set[int]] = set()
        self.cut_off: Final[set[int]] = set()
        self.turns: Final[dict[int, Clearance]] = {}
        self.trials: Final[dict[int, Trial | None]] = {}
        self._asked_ns: dict[int, int] = {}
        """When each request was made, unless the payer has had it wait."""
        self._round_trips_ns = Counter[int]()

    @property
    def unused(self) -> Amount:
        """The funds that were approved, and that no call has reserved yet."""
        return sum(filter(None, self.answers.values()), NOTHING)

    def ask(self, ask: CallAsk, now_ns: int) -> None:
        """Has a request sent with the next report."""
        self.asked[ask.id], self._asked_ns[ask.id] = ask, now_ns
        self.on_change()

    def on_answer(self, sent: Iterable[CallAsk], amounts: Mapping[int, Amount | None]) -> None:
        """Records the payer's reply to the requests that were `sent`."""
        for ask in sent:
            if ask.id not in amounts:
                self._asked_ns.pop(ask.id, None)
            elif self.asked.pop(ask.id, None) is not None:
                self.answers[ask.id] = amounts[ask.id]

    def take(self, number: int, now_ns: int) -> Amount | None:
        """Removes an answer. Funds that the call does not reserve now go back to the payer."""
        self._round_trips_ns[number] += now_ns - self._asked_ns.pop(number, now_ns)
        self.vetted.add(number)
        return self.answers.pop(number)

    def forget(self, number: int) -> tuple[Clearance | None, int]:
        """Ends a request. Returns its turn, and the part of its delay that was no wait."""
        self.vetted.discard(number)
        self.cut_off.discard(number)
        self.trials.pop(number, None)
        self._asked_ns.pop(number, None)
        if any([self.asked.pop(number, None), self.answers.pop(number, None)]):
            self.on_change()
        return self.turns.pop(number, None), self._round_trips_ns.pop(number, 0)


def ask_for(request: Reserve, most: Amount, enough: Amount | None, *, may_wait: bool) -> CallAsk:
    """Returns the request for up to `most` of a call's funds, or for `enough` as a trial."""

    def part(amount: Amount) -> Amount:
        return Amount(*map(min, astuple(amount), astuple(most)))

    return CallAsk(request.id, most, part(request.least), None, may_wait, enough and part(enough))
