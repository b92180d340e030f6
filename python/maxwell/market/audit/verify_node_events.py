"""Verifies the event log of a segment against the hashes in its signed receipt batches."""

from __future__ import annotations

from hashlib import sha256
from typing import TYPE_CHECKING, Final, Self

from maxwell.errors import BadReceipt
from maxwell.market.audit.report_cross_check import DERIVED, NAMES, expected_values
from maxwell.market.audit.verify_credit_supply import EVENT as ALLOWED_EVENT
from maxwell.market.audit.verify_credit_supply import read_mint_limits
from maxwell.market.audit.verify_grants import EVENTS
from maxwell.records.events import parse_event

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from maxwell.market.audit.verify_credit_supply import MintLimits
    from maxwell.market.receipts.log_segment_signatures import BatchState
    from maxwell.market.receipts.verify import Chain
    from maxwell.records.events import Event

_PAID: Final = "paid_credits"
"""The exit event field that is not compared with the final receipt.

Its value includes charges made under the process's earlier IDs.
"""


class SegmentEvents:
    """Verifies the events of one audit log segment, one signed batch at a time.

    Args:
        path: the event log, which does not exist until the first event is written.
        what: names the file in error messages.

    Attributes:
        size: the number of bytes read.
        lines: the number of events read.
        grant_events: the grant and model call events in the latest batch.
        allowed: the minting limits, if the daemon started in this segment.
        adopted_credits: the credits taken over from other nodes in this segment.
    """

    def __init__(self, path: Path, what: str) -> None:
        self._what = what
        self._file = path.open("rb") if path.is_file() else None
        self._digest = sha256()
        self._ended: list[Chain] = []
        self.size = 0
        self.lines = 0
        self.grant_events: list[Event] = []
        self.allowed: MintLimits | None = None
        self.adopted_credits = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._file is not None:
            self._file.close()

    def read_to(self, batch_state: BatchState, ended: Sequence[Chain]) -> None:
        """Reads and verifies the events covered by one batch.

        Args:
            batch_state: the event log length and hash that the batch signs.
            ended: the processes whose final receipt is in the batch.

        Raises:
            BadReceipt: MX1614 at the first mismatch, with its line number if known.
        """
        count = batch_state.events_bytes - self.size
        if count < 0:
            raise BadReceipt(
                f"{self._what}: signed length decreased between batches", code="MX1614"
            )
        data = b"" if self._file is None or not count else self._file.read(count)
        # An exit event may be signed one batch after the process's final receipt.
        known = [*self._ended, *ended]
        self._ended = [*ended]
        first = self.lines + 1
        self.grant_events = []
        for line in data.splitlines(keepends=True):
            self.lines += 1
            event = parse_event(line)
            if event is None:
                raise BadReceipt(f"{self._what}, line {self.lines}: invalid event", code="MX1614")
            if event.name == "died":
                self._check_exit(event, known)
            elif event.name in EVENTS:
                self.grant_events.append(event)
            elif event.name == ALLOWED_EVENT:
                self.allowed = read_mint_limits(event)
            elif event.name == "adopted":
                self.adopted_credits += event.integer("credits")
        self._digest.update(data)
        self.size += len(data)
        if len(data) < count:
            raise BadReceipt(
                f"{self._what}: truncated after {self.size:,} bytes, expected "
                f"{batch_state.events_bytes:,}",
                code="MX1614",
            )
        if self._digest.digest() != batch_state.events_hash:
            raise BadReceipt(
                f"{self._what}: lines {first} to {self.lines} do not match the signed hash",
                code="MX1614",
            )

    def check_end(self) -> None:
        """Raises `BadReceipt` (MX1614) if a sealed segment has trailing unsigned events."""
        if self._file is not None and self._file.read(1):
            raise BadReceipt(f"{self._what}: unsigned events after the last batch", code="MX1614")

    def _check_exit(self, event: Event, ended: list[Chain]) -> None:
        """Checks an exit event against the final receipts of the processes with the same name.

        The event must match at least one of these receipts.
        """
        name, difference = event.text("process"), ""
        for chain in ended:
            if chain.name == name and chain.last.ending != "moved":
                difference = _difference(event, chain)
                if not difference:
                    return
        # A process that ended before placement has no receipt and no usage fields.
        if difference and "energy_uj" in event.fields:
            raise BadReceipt(f"{self._what}, line {self.lines}: died: {difference}", code="MX1614")


def _difference(event: Event, chain: Chain) -> str:
    """Describes the first mismatch between an exit event and a final receipt; empty if none."""
    last, values = expected_values([chain])
    assert last is not None, "a chain must have a receipt"
    known = [key for key in (*NAMES, *DERIVED) if key in event.fields]
    pairs = [(key, event.integer(key), values[key]) for key in known if key != _PAID]
    for key, stated, expected in [("outcome", event.text("outcome"), last.ending), *pairs]:
        if stated != expected:
            return f"{key} of {chain.name!r} is {stated}, but the signed value is {expected}"
    return ""
