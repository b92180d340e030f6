"""Reconstructs exited processes from a daemon's audit records."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, cast

import msgspec

from maxwell.errors import ConfigError
from maxwell.records.events import read_events
from maxwell.records.gpu_bill import GpuBill
from maxwell.records.reply_record import ReplyRecord
from maxwell.records.run_directory import EVENTS_FILE, RECEIPTS_FILE
from maxwell.records.run_metrics import EXIT_EVENT_FIELDS, OPTIONAL_FIELDS, ProcessRecord
from maxwell.records.segments import list_segments, segment_name
from maxwell.views.event_log_replay import ProcessHistory

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell.records.events import Event
    from maxwell.records.states import Outcome

_STATUS_FIELDS: Final = frozenset({"outcome", "cause", "reason", "exit_code"})


def load_exited_process(records: Path, name: str) -> tuple[ProcessRecord, ProcessHistory]:
    """Returns the record and history of the last exited process named `name`.

    The records are not verified; `maxwell audit` does that.

    Raises:
        ConfigError: MX1001 if no exited process has that name.
    """
    spawn_event: Event | None = None
    exit_event: Event | None = None
    exit_segment = records
    for number in reversed(list_segments(records)):
        segment = records / segment_name(number)
        first, last = _last_attempt(segment / EVENTS_FILE, name, require_exit=exit_event is None)
        if exit_event is None and last is not None:
            exit_event, exit_segment = last, segment
        if exit_event is not None and first is not None:
            spawn_event = first
            break
    if exit_event is None:
        raise ConfigError(
            f"no exited process named {name!r} in {records}",
            code="MX1001",
            hint=f"if the process is still running, use `maxwell why {name}` without `--run`",
        )
    totals = {
        key: exit_event.integer(key)
        for key in EXIT_EVENT_FIELDS
        if key in exit_event.fields and key not in _STATUS_FIELDS
    }  # fmt: skip
    if not totals:
        totals = _receipt_totals(exit_segment / RECEIPTS_FILE, name)
    return _record(spawn_event, exit_event, totals), ProcessHistory(
        name=name, funds_credits=0 if spawn_event is None else spawn_event.integer("funds_credits")
    )


def _last_attempt(
    path: Path, name: str, *, require_exit: bool
) -> tuple[Event | None, Event | None]:
    """Returns the spawn and exit events of a process's last attempt in one event log file.

    With `require_exit`, considers only attempts that exit in this file.
    """
    spawned: Event | None = None
    found: tuple[Event | None, Event | None] = (None, None)
    for event in read_events(path) if path.is_file() else ():
        if event.text("process") != name:
            continue
        if event.name == "spawned":
            spawned = event
        elif event.name == "died":
            found = spawned, event
            spawned = None
    return found if require_exit else (spawned, None)


def _receipt_totals(path: Path, name: str) -> dict[str, int]:
    """Returns a process's usage totals from its last signed receipt.

    Used for a process with the outcome `lost`, whose worker never reported final totals.
    """
    from maxwell.market.audit.report_cross_check import expected_values
    from maxwell.market.receipts.standalone_receipt import iter_receipts
    from maxwell.market.receipts.store import read_file
    from maxwell.market.receipts.verify import Chain

    last: Chain | None = None
    for placed in iter_receipts(read_file(path), what=path.name):
        if placed.receipt.identity.name == name and placed.receipt.ending is not None:
            last = Chain(last=placed.receipt, count=0, head=b"")
    return {} if last is None else expected_values([last])[1]


def _record(spawn_event: Event | None, exit_event: Event, totals: dict[str, int]) -> ProcessRecord:
    code = exit_event.fields.get("exit_code")
    fields: dict[str, Any] = {
        field: 0 for field in ProcessRecord.__struct_fields__ if field not in OPTIONAL_FIELDS
    }
    fields |= totals
    fields |= {
        "name": exit_event.text("process"),
        "account": "" if spawn_event is None else spawn_event.text("account"),
        "metered_by": "" if spawn_event is None else spawn_event.text("metered_by"),
        "outcome": cast("Outcome", exit_event.text("outcome")),
        "cause": exit_event.text("cause"),
        "reason": exit_event.text("reason"),
        "exit_code": code if isinstance(code, int) else None,
        "module_digest": "",
        "replies": msgspec.convert(
            exit_event.fields.get("replies"), ReplyRecord | None, strict=False
        ),
        "gpu": msgspec.convert(exit_event.fields.get("gpu"), GpuBill | None, strict=False),
        "unsupported_calls": (),
        "died_ns": 0 if spawn_event is None else exit_event.t_ns - spawn_event.t_ns,
    }
    return ProcessRecord(**fields)
