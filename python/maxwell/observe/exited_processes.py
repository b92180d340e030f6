"""Reconstructs exited processes from a daemon's audit records."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, cast

from maxwell.errors import ConfigError
from maxwell.observe.history import ProcessHistory
from maxwell.records.events import read_events
from maxwell.records.run import EXIT_EVENT_FIELDS, OPTIONAL_FIELDS, ProcessRecord
from maxwell.records.run_directory import EVENTS_FILE, RECEIPTS_FILE
from maxwell.records.segments import list_segments, segment_name

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell.records.events import Event
    from maxwell.records.states import Outcome

_WORDS: Final = frozenset({"outcome", "reason", "exit_code"})


def past_process(records: Path, name: str) -> tuple[ProcessRecord, ProcessHistory]:
    """Returns the record and history of the last exited process named `name`.

    The records are not verified; `maxwell audit` does that.

    Raises:
        ConfigError: MX1001 if no exited process has that name.
    """
    born: Event | None = None
    died: Event | None = None
    where = records
    for number in reversed(list_segments(records)):
        there = records / segment_name(number)
        first, last = _last_attempt(there / EVENTS_FILE, name, is_over=died is None)
        if died is None and last is not None:
            died, where = last, there
        if died is not None and first is not None:
            born = first
            break
    if died is None:
        raise ConfigError(
            f"nobody of the name {name!r} has ended, by the records in {records}",
            code="MX1001",
            hint=f"`maxwell why {name}` asks the node for who lives",
        )
    figures = {
        key: died.integer(key)
        for key in EXIT_EVENT_FIELDS
        if key in died.fields and key not in _WORDS
    }  # fmt: skip
    if not figures:
        figures = _receipt_totals(where / RECEIPTS_FILE, name)
    return _record(born, died, figures), ProcessHistory(
        name=name, funds_credits=0 if born is None else born.integer("funds_credits")
    )


def _last_attempt(path: Path, name: str, *, is_over: bool) -> tuple[Event | None, Event | None]:
    """Returns the spawn and exit events of a process's last attempt in a segment.

    With `is_over`, considers only attempts that exit in this segment.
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
    return found if is_over else (spawned, None)


def _receipt_totals(path: Path, name: str) -> dict[str, int]:
    """Returns the totals in the last receipt of a lost process, which no cell reported."""
    from maxwell.audit.report import expected_values
    from maxwell.receipts.single import iter_receipts
    from maxwell.receipts.store import read_file
    from maxwell.receipts.verify import Chain

    last: Chain | None = None
    for placed in iter_receipts(read_file(path), what=path.name):
        if placed.receipt.identity.name == name and placed.receipt.ending is not None:
            last = Chain(last=placed.receipt, count=0, head=b"")
    return {} if last is None else expected_values([last])[1]


def _record(born: Event | None, died: Event, figures: dict[str, int]) -> ProcessRecord:
    code = died.fields.get("exit_code")
    known: dict[str, Any] = {
        field: 0 for field in ProcessRecord.__struct_fields__ if field not in OPTIONAL_FIELDS
    }
    known |= figures
    known |= {
        "name": died.text("process"),
        "account": "" if born is None else born.text("account"),
        "metered_by": "" if born is None else born.text("metered_by"),
        "outcome": cast("Outcome", died.text("outcome")),
        "reason": died.text("reason"),
        "exit_code": code if isinstance(code, int) else None,
        "module_digest": "",
        "unsupported_calls": (),
        "died_ns": 0 if born is None else died.t_ns - born.t_ns,
    }
    return ProcessRecord(**known)
