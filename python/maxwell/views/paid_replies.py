"""Reads the replies that sponsors paid for from the event log of a run or a node."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from maxwell.errors import ConfigError
from maxwell.records.events import read_events
from maxwell.records.reply_record import audited_label
from maxwell.records.run_directory import EVENTS_FILE
from maxwell.records.segments import list_segments, segment_name

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from pathlib import Path


class PaidReply(msgspec.Struct, frozen=True, kw_only=True):
    """The fields of a `reply_paid` event."""

    reward: str
    line: int
    """The prompt's line in the sponsor's file."""
    prompt: str
    reply: str
    reply_with_special_tokens: str | None = None
    """None in the logs of releases that did not record it."""
    reply_tokens: list[int]
    stop_reason: str
    verification: str
    audit_probability_ppm: int
    process: str
    model: str
    paid_credits: int
    digest: str = ""

    @property
    def label(self) -> str:
        """How the reply was verified."""
        is_proved = self.verification == "proved"
        return "proved" if is_proved else audited_label(self.audit_probability_ppm)


def node_event_logs(records: Path) -> list[Path]:
    """Returns a node's event logs, oldest first."""
    return [records / segment_name(number) / EVENTS_FILE for number in list_segments(records)]


def read_paid_replies(logs: Iterable[Path]) -> Iterator[PaidReply]:
    """Yields replies in the order of payment, without verifying the logs' signatures.

    Raises:
        ConfigError: a log is unreadable or corrupt.
    """
    for path in logs:
        for event in read_events(path) if path.is_file() else ():
            if event.name != "reply_paid":
                continue
            fields = {**event.fields, "reward": event.text("reward").removeprefix("node:")}
            try:
                yield msgspec.convert(fields, PaidReply, strict=False)
            except msgspec.ValidationError as error:
                raise ConfigError(
                    f"invalid reply_paid event in {path}: {error}",
                    hint="check the records with `maxwell audit`",
                ) from error
