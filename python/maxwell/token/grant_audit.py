"""What a node's records say of its grants: none was overspent, and the rest of each came back.

Grants are made and ended by events, and spent by processes, whose receipts name them. Receipts
include model calls, except in older records, whose `model_call` events lack `in_receipts`. Only
the ledger knows the cost of a call that was in flight when its node was killed: the sums may then
fall short of the ledger's, but never exceed them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.errors import BadReceipt
from maxwell.token.grant import grant_of

if TYPE_CHECKING:
    from collections.abc import Iterable

    from maxwell.records.events import Event
    from maxwell.token.receipt import Receipt
    from maxwell.token.verify import Chain

CODE: Final = "MX1612"
EVENTS: Final = frozenset({"granted", "grant_ended", "model_call"})


class Spending(msgspec.Struct):
    """What became of a grant, in one segment or in all."""

    granted: int | None = None
    left: int | None = None
    """At its end."""
    processes: int = 0
    """Credits that processes have drawn and not given back."""
    calls: int = 0
    is_late: bool = False
    """Whether something was spent after its end."""

    @property
    def spent(self) -> int:
        """All of it."""
        return self.processes + self.calls


def drawn_by(last: Receipt) -> int:
    """Returns what a process has drawn from its account, and not given back."""
    return max(0, last.credits("leased") - last.credits("returned"))


def spent_by(receipts: Iterable[Receipt]) -> dict[str, int]:
    """Returns what processes have spent of each grant and account, by their last receipts.

    Who runs on no grant that was handed over runs on the account's own, which has its name.
    """
    spent: dict[str, int] = {}
    for last in receipts:
        payer = grant_of(last.identity.account) or last.identity.account
        gone = max(0, drawn_by(last) - last.credits("balance"))
        spent[payer] = spent.get(payer, 0) + gone
    return spent


def count_ends(grants: dict[str, Spending], ended: Iterable[Chain]) -> None:
    """Counts what processes that have ended have spent."""
    for chain in ended:
        if grant := grant_of(chain.last.identity.account):
            one = grants.setdefault(grant, Spending())
            one.processes += drawn_by(chain.last)
            one.is_late |= one.left is not None


def count_event(grants: dict[str, Spending], event: Event) -> str:
    """Counts an event; returns what is wrong with it."""
    grant = grant_of(event.text("grant"))
    if not grant:
        return ""
    one = grants.setdefault(grant, Spending())
    if event.name == "granted":
        if one.granted is not None:
            return f"{grant} is made a second time"
        one.granted = event.integer("credits")
    elif event.name == "grant_ended":
        if one.left is not None:
            return f"{grant} ends a second time"
        one.left = event.integer("credits")
    elif event.text("step") == "settled" and not event.fields.get("in_receipts"):
        one.calls += event.integer("paid_credits")
        one.is_late |= one.left is not None
    return ""


class GrantTrail:
    """Follows the grants of a node over its segments; those that have ended are forgotten.

    Attributes:
        ended: how many have.
    """

    def __init__(self) -> None:
        self._open: dict[str, Spending] = {}
        self._unsure: set[str] = set()
        self.ended = 0

    @property
    def living(self) -> int:
        """How many have not ended."""
        return sum(one.granted is not None for one in self._open.values())

    def follow(
        self, found: dict[str, Spending], living: dict[str, int], *, is_whole: bool, what: str
    ) -> None:
        """Adds what a segment says.

        Args:
            found: by grant.
            living: what processes that live at its end have drawn.
            is_whole: whether the node was not killed in it, and nothing before it is missing.
            what: the segment, for messages.

        Raises:
            BadReceipt: MX1612.
        """
        if not is_whole:
            self._unsure |= self._open.keys() | found.keys()
        for grant, more in found.items():
            one = self._open.setdefault(grant, Spending())
            if more.granted is not None and one.granted is not None:
                raise BadReceipt(f"{what}: {grant} is made a second time", code=CODE)
            one.granted = one.granted if more.granted is None else more.granted
            one.processes += more.processes
            one.calls += more.calls
            self._check(grant, one, more, living.get(grant, 0), what)
            if more.left is not None:
                del self._open[grant]
                self._unsure.discard(grant)
                self.ended += 1

    def _check(self, grant: str, one: Spending, more: Spending, held: int, what: str) -> None:
        if more.is_late:
            raise BadReceipt(f"{what}: {grant} was spent after its end", code=CODE)
        if one.granted is None:
            return  # it was made before the oldest segment that is here
        spent = one.spent + held
        if spent > one.granted:
            raise BadReceipt(
                f"{what}: of {grant} {spent} credits were spent, granted were {one.granted}",
                code=CODE,
            )
        if more.left is None:
            return
        gone = one.granted - more.left
        if gone < one.spent or (gone != one.spent and grant not in self._unsure):
            raise BadReceipt(
                f"{what}: of {grant} {more.left} of {one.granted} credits came back, and "
                f"{one.spent} were spent",
                code=CODE,
            )
