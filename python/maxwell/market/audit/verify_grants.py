"""Verifies that no grant was overspent and that the unspent credits of grants were refunded.

Events record when grants are created and closed, and process receipts record how much of each grant
was spent. Receipts include the cost of model calls, except in older records, where `model_call`
events have no `in_receipts` field. A call that was corrected after a crash states what was refunded
of the reservation in its process's receipt.

Older records also omit a call that was in flight when the node was killed. The totals computed here
may then be lower than the ledger totals, but never higher.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.errors import BadReceipt
from maxwell.market.grants.token import grant_of

if TYPE_CHECKING:
    from collections.abc import Iterable

    from maxwell.market.receipts.receipt import Receipt
    from maxwell.market.receipts.verify import Chain
    from maxwell.records.events import Event

CODE: Final = "MX1612"
EVENTS: Final = frozenset({"granted", "grant_raised", "grant_ended", "grant_moved", "model_call"})


class GrantUsage(msgspec.Struct):
    """A grant's usage, within one segment or accumulated across segments."""

    granted: int | None = None
    raised: int = 0
    """Credits added after the grant was created."""
    left: int | None = None
    """Credits refunded when the grant closed; None while it is open."""
    processes: int = 0
    """Credits drawn by processes, net of refunds."""
    calls: int = 0
    is_late: bool = False
    """Whether usage was recorded after the grant closed."""
    is_moved: bool = False
    """Whether the grant came from or went to another node, whose records have further usage."""

    @property
    def spent(self) -> int:
        return self.processes + self.calls


def drawn_by(last: Receipt) -> int:
    """Returns the credits that a process drew from its account, net of refunds."""
    return max(0, last.credits("leased") - last.credits("returned"))


def spent_by(receipts: Iterable[Receipt]) -> dict[str, int]:
    """Returns the credits spent from each grant or account.

    `receipts` holds the latest receipt of each process. A process without an explicit grant is
    counted under the name of its account.
    """
    spent: dict[str, int] = {}
    for last in receipts:
        payer = grant_of(last.identity.account) or last.identity.account
        consumed = max(0, drawn_by(last) - last.credits("balance"))
        spent[payer] = spent.get(payer, 0) + consumed
    return spent


def add_exited_usage(grants: dict[str, GrantUsage], ended: Iterable[Chain]) -> None:
    for chain in ended:
        if grant := grant_of(chain.last.identity.account):
            usage = grants.setdefault(grant, GrantUsage())
            usage.processes += drawn_by(chain.last)
            usage.is_late |= usage.left is not None


def apply_event(grants: dict[str, GrantUsage], event: Event) -> str:
    """Applies an event to `grants`; returns an error message, or an empty string if valid."""
    grant = grant_of(event.text("grant"))
    if not grant:
        return ""
    usage = grants.setdefault(grant, GrantUsage())
    if event.name == "granted":
        if usage.granted is not None:
            return f"{grant} was created twice"
        usage.granted = event.integer("credits")
    elif event.name == "grant_raised":
        usage.raised += event.integer("credits")
    elif event.name == "grant_moved":
        usage.is_moved, usage.left = True, None
    elif event.name == "grant_ended":
        if usage.left is not None:
            return f"{grant} was closed twice"
        usage.left = event.integer("credits")
    elif "refunded_credits" in event.fields:
        usage.calls -= event.integer("refunded_credits")
    elif event.text("step") == "settled" and not event.fields.get("in_receipts"):
        usage.calls += event.integer("paid_credits")
        usage.is_late |= usage.left is not None
    return ""


class GrantAuditor:
    """Audits grant usage across segments, retaining state only for open grants.

    Attributes:
        ended: the number of closed grants.
    """

    def __init__(self) -> None:
        self._open: dict[str, GrantUsage] = {}
        self._incomplete: set[str] = set()  # Grants that may have spent more than is recorded.
        self.ended = 0

    @property
    def open_count(self) -> int:
        return sum(usage.granted is not None for usage in self._open.values())

    def add_segment(
        self, found: dict[str, GrantUsage], running: dict[str, int], *, is_complete: bool, what: str
    ) -> None:
        """Accumulates and checks one segment's grant usage.

        Args:
            found: the segment's usage by grant.
            running: credits drawn by processes still running at the end of the segment, by grant.
            is_complete: False if the node crashed in this segment or earlier records are missing.
            what: names the segment in error messages.

        Raises:
            BadReceipt: MX1612 if a grant's usage is inconsistent.
        """
        if not is_complete:
            self._incomplete |= self._open.keys() | found.keys()
        for grant, segment_usage in found.items():
            usage = self._open.setdefault(grant, GrantUsage())
            if segment_usage.granted is not None:
                if usage.granted is not None:
                    raise BadReceipt(f"{what}: {grant} was created twice", code=CODE)
                usage.granted = segment_usage.granted
            if segment_usage.is_moved:
                self._incomplete.add(grant)
            if usage.granted is not None:
                usage.granted += segment_usage.raised
            usage.processes += segment_usage.processes
            usage.calls += segment_usage.calls
            self._check(grant, usage, segment_usage, running.get(grant, 0), what)
            if segment_usage.left is not None:
                del self._open[grant]
                self._incomplete.discard(grant)
                self.ended += 1

    def _check(
        self, grant: str, usage: GrantUsage, segment_usage: GrantUsage, held: int, what: str
    ) -> None:
        if segment_usage.is_late:
            raise BadReceipt(f"{what}: {grant} was charged after it was closed", code=CODE)
        if usage.granted is None:
            return  # the grant predates the oldest retained segment
        spent = usage.spent + held
        if spent > usage.granted:
            raise BadReceipt(
                f"{what}: {grant} is overspent: used {spent} of {usage.granted} credits",
                code=CODE,
            )
        if segment_usage.left is None:
            return
        consumed = usage.granted - segment_usage.left
        if consumed < usage.spent or (consumed != usage.spent and grant not in self._incomplete):
            raise BadReceipt(
                f"{what}: {grant} does not balance: {usage.granted} credits granted, "
                f"{usage.spent} spent, {segment_usage.left} refunded",
                code=CODE,
            )
