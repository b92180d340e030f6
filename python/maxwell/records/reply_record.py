"""Counts a process's language model replies by how they were verified."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from maxwell.units import PPM

if TYPE_CHECKING:
    from maxwell.records.events import Event


class ReplyRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The replies that a process committed to for `proof` rewards."""

    proved: int = 0
    """Paid replies whose proof the node verified."""
    audited: int = 0
    """Paid replies that were subject to a random audit and not drawn. They have no proof."""
    audit_probability_ppm: int = 0
    """The lowest audit probability among the `audited` replies; 0 if there are none."""
    failed_audits: int = 0
    """Replies that were drawn and not proved. Each forfeited a stake."""

    def plus(self, other: ReplyRecord | None) -> ReplyRecord:
        """Returns the totals of two records."""
        if other is None:
            return self
        probabilities = [r.audit_probability_ppm for r in (self, other) if r.audited]
        return ReplyRecord(
            proved=self.proved + other.proved,
            audited=self.audited + other.audited,
            audit_probability_ppm=min(probabilities, default=0),
            failed_audits=self.failed_audits + other.failed_audits,
        )


def count_reply(record: ReplyRecord | None, outcome: str, probability_ppm: int) -> ReplyRecord:
    """Returns a record with one more reply that was `proved`, `audited` or `failed`."""
    if outcome == "audited":
        return ReplyRecord(audited=1, audit_probability_ppm=probability_ppm).plus(record)
    is_proved = outcome == "proved"
    return ReplyRecord(proved=int(is_proved), failed_audits=int(not is_proved)).plus(record)


def count_event(record: ReplyRecord | None, event: Event) -> ReplyRecord:
    """Returns a record that includes a `reply_paid` or `stake_forfeited` event."""
    if event.name == "stake_forfeited":
        return count_reply(record, "failed", 0)
    return count_reply(record, event.text("verification"), event.integer("audit_probability_ppm"))


def audited_label(probability_ppm: int) -> str:
    """Returns the label of a reply that was paid without a proof.

    >>> audited_label(125_000)
    'audited with probability 0.125'
    """
    return f"audited with probability {probability_ppm / PPM:.6f}".rstrip("0").rstrip(".")
