"""Applies the redo log after a crash, before the rest of recovery reads the database."""

from __future__ import annotations

from collections import defaultdict
from contextlib import suppress
from typing import TYPE_CHECKING

from msgspec.structs import replace

from maxwell.node.storage.audit_log import with_short_name
from maxwell.records.api.call_log import CALL_LOG_BYTES_MAX, CALLS_STREAM, encode_event
from maxwell.records.log_files import STDOUT, LogWriter
from maxwell.records.model_bill import worst_case

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell.node.storage.audit_log import AuditLog
    from maxwell.node.storage.state import PersistentState


def replay_calls(persistent: PersistentState, audit_log: AuditLog, logs: Path) -> None:
    """Commits the model calls that only the redo log has. It is safe to interrupt.

    Raises:
        NodeError: see `RedoLog.read` and `Store.commit`.
    """
    audit_log.protect(persistent.redo)
    if not (records := persistent.redo.read()):
        return
    frames = defaultdict[int, list[bytes]](list)
    for record in records:
        for number, (models, reservations) in record.bills.items():
            if (row := persistent.processes.get(number)) is not None:
                persistent.processes[number] = replace(
                    row, models=worst_case(models, reservations), reservations=tuple(reservations)
                )
        persistent.daily_spend.apply(record.daily_spend)
        persistent.batch_totals.apply(record.batch_totals)
        for event in record.events:
            audit_log.event("model_call", with_short_name(fields := event.fields()))
            for number, content in encode_event(event, fields).items():
                frames[number].append(content)
    with suppress(OSError):  # The logs may have been deleted.
        writer = LogWriter(logs / CALLS_STREAM, bytes_max=CALL_LOG_BYTES_MAX)
        for number, contents in frames.items():
            logged = b"".join(writer.read(number))
            if missing := [content for content in contents if logged.rfind(content) < 0]:
                writer.continue_log(number, number)
                writer.write(number, STDOUT, *missing)
    persistent.redo.restart()
    persistent.store.commit()
