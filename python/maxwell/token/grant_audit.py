"""Verifies from a node's records that no grant was overspent and remainders were refunded.

Events record when grants are created and closed; process receipts record their usage. Receipts
include model calls, except in older records, whose `model_call` events lack `in_receipts`. Only the
ledger knows the cost of a call that was in flight when its node was killed: the sums may then fall
short of the ledger's, but never exceed them.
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
    """A grant's usage, within one segment or accumulated across segments."""

    granted: int | None = None
    left: int | None = None
    """Credits refunded when the grant closed; None while it is open."""
    processes: int = 0
    """Credits drawn by processes, net of refunds."""
    calls: int = 0
    is_late: bool = False
    """Whether usage was recorded after the grant closed."""

    @property
    def spent(self) -> int:
        return self.processes + self.calls


def drawn_by(last: Receipt) -> int:
    """Returns the credits that a process drew from its account, net of refunds."""
    return max(0, last.credits("leased") - last.credits("returned"))


def spent_by(receipts: Iterable[Receipt]) -> dict[str, int]:
    """Returns the credits spent per grant or account, given each process's latest receipt.

    A process without an explicit grant is counted under its account name.
    """
    spent: dict[str, int] = {}
    for last in receipts:
        payer = grant_of(last.identity.account) or last.identity.account
        gone = max(0, drawn_by(last) - last.credits("balance"))
        spent[payer] = spent.get(payer, 0) + gone
    return spent


def count_ends(grants: dict[str, Spending], ended: Iterable[Chain]) -> None:
    """Adds the usage of exited processes to their grants."""
    for chain in ended:
        if grant := grant_of(chain.last.identity.account):
            one = grants.setdefault(grant, Spending())
            one.processes += drawn_by(chain.last)
            one.is_late |= one.left is not None


def count_event(grants: dict[str, Spending], event: Event) -> str:
    """Applies an event to `grants`; returns an error message, or an empty string if valid."""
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
    """Audits grant usage across segments, retaining state only for open grants.

    Attributes:
        ended: the number of closed grants.
    """

    def __init__(self) -> None:
        self._open: dict[str, Spending] = {}
        self._unsure: set[str] = set()
        self.ended = 0

    @property
    def living(self) -> int:
        """The number of open grants."""
        return sum(one.granted is not None for one in self._open.values())

    def follow(
        self, found: dict[str, Spending], living: dict[str, int], *, is_whole: bool, what: str
    ) -> None:
        """Accumulates and checks one segment's grant usage.

        Args:
            found: the segment's usage by grant.
            living: credits drawn by processes still running at the end of the segment, by grant.
            is_whole: False if the node crashed during the segment or earlier records are missing.
            what: names the segment in error messages.

        Raises:
            BadReceipt: MX1612 if a grant's usage is inconsistent.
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
            return  # the grant predates the oldest retained segment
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
