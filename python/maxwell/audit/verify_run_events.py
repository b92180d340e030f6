"""Checks the exits, payments, admissions and settlement in `events.jsonl` against receipts."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, cast

from maxwell.errors import BadReceipt, MaxwellError
from maxwell.market.audit.report_cross_check import DERIVED, NAMES
from maxwell.records.events import as_integer, read_events
from maxwell.records.reply_record import count_event

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell.market.audit.report_cross_check import ReceiptIndex
    from maxwell.market.receipts.statements import Summary
    from maxwell.market.receipts.verify import VerifiedState
    from maxwell.records.events import Event
    from maxwell.records.reply_record import ReplyRecord
    from maxwell.records.run_metrics import RunRecord

INCOMPLETE: Final = "events.jsonl is incomplete"
"""Prefix of the report warning about lost events."""


class _Tally:
    """Totals accumulated from the event log, checked after the last event."""

    def __init__(self) -> None:
        self.paid: dict[str, int] = {}
        self.replies: dict[str, ReplyRecord] = {}
        self.died: set[str] = set()
        self.settled = False


def check_events(
    path: Path, summary: Summary, verified: VerifiedState, record: RunRecord, accounts: ReceiptIndex
) -> int:
    """Compares a run's events with its signed records; returns the event count.

    Raises:
        BadReceipt: MX1614 at the first mismatch, with its line number.
    """
    tally = _Tally()
    number = 0
    try:
        for number, event in enumerate(read_events(path), start=1):
            where = f"events.jsonl, line {number}: {event.name}"
            _check_event(event, where, tally, summary, verified, accounts)
    except BadReceipt:
        raise
    except MaxwellError as error:
        raise BadReceipt(
            error.message if "events.jsonl" in error.message else f"events.jsonl: {error.message}",
            code="MX1614",
        ) from error
    except (RecursionError, ValueError) as error:
        raise BadReceipt(
            f"events.jsonl, line {number + 1}: invalid event: {error}", code="MX1614"
        ) from error
    if any(text.startswith(INCOMPLETE) for text in record.warnings):
        return number
    for process in record.processes:
        earned = tally.paid.get(process.name, 0)
        if earned != process.earned_credits:
            _fail(
                "events.jsonl", f"reward total of {process.name!r}", earned, process.earned_credits
            )
        replies = tally.replies.get(process.name)
        _require("events.jsonl", f"reply count of {process.name!r}", replies, process.replies)
        if process.name not in tally.died and process.name in accounts:
            raise BadReceipt(
                f"events.jsonl: missing exit event for {process.name!r}", code="MX1614"
            )
    if not tally.settled:
        raise BadReceipt("events.jsonl: missing settlement event", code="MX1614")
    return number


def _check_event(
    event: Event,
    where: str,
    tally: _Tally,
    summary: Summary,
    verified: VerifiedState,
    accounts: ReceiptIndex,
) -> None:
    name = event.text("process")
    if event.name in ("reply_paid", "stake_forfeited"):
        tally.replies[name] = count_event(tally.replies.get(name), event)
    match event.name:
        case "run_started":
            _require(where, "seed", event.integer("seed"), verified.opening.seed)
        case "admitted":
            last, metrics = accounts.lookup(name)
            if last is not None:
                digest = f"sha256:{last.identity.module_digest.hex()}"
                _require(where, f"module of {name!r}", event.text("module_digest"), digest)
                paid = event.integer("admission_credits")
                _require(where, f"admission of {name!r}", paid, metrics["admission_credits"])
        case "result" | "belief" | "claim" | "inference_paid" | "reply_paid":
            tally.paid[name] = tally.paid.get(name, 0) + event.integer("paid_credits")
        case "died":
            tally.died.add(name)
            _check_exit(event, where, name, accounts)
        case "settled":
            tally.settled = True
            for key, values in (("credits", summary.credits), ("energy_uj", summary.energy)):
                metrics = event.fields.get(key)
                items = cast("dict[str, object]", metrics) if isinstance(metrics, dict) else {}
                for part, value in items.items():
                    stated = as_integer(value, what=f"settled.{part}")
                    _require(where, f"{key}.{part}", stated, values.get(part))
        case _:
            pass


def _check_exit(event: Event, where: str, name: str, accounts: ReceiptIndex) -> None:
    last, metrics = accounts.lookup(name)
    if last is None:
        return
    outcome = event.text("outcome")
    _require(where, f"outcome of {name!r}", outcome, last.ending)
    for key in (*NAMES, *DERIVED):
        if key in event.fields:
            _require(where, f"{key} of {name!r}", event.integer(key), metrics[key])


def _require(where: str, what: str, stated: object, expected: object) -> None:
    if stated != expected:
        _fail(where, what, stated, expected)


def _fail(where: str, what: str, stated: object, expected: object) -> None:
    raise BadReceipt(
        f"{where}: {what} is {stated}, but the signed value is {expected}", code="MX1614"
    )
