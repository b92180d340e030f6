"""Exports the model calls of an engine's jobs to the operator's OpenTelemetry collector."""

from __future__ import annotations

import hashlib
import logging
import os
from typing import TYPE_CHECKING, Final

from maxwell.views.call_spans import Caller, call_span
from maxwell.views.span_export import SpanExport, is_export_on

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.records.model_bill import CallStep
    from maxwell.util.clock import Clock

WARNING_INTERVAL_NS: Final = 60_000_000_000
"""The shortest time between a node's warnings about lost spans."""

_log = logging.getLogger(__name__)


class CallTracing:
    """Turns settled and refused calls into spans, in the caller's trace or else one per job.

    Only the engine's own environment configures the export; a job's has no effect on it. Nothing is
    loaded or reported before the first call.

    Args:
        warn: records a warning of the engine.

    Attributes:
        node: the node's name in spans.
    """

    def __init__(self, clock: Clock, warn: Callable[[str], None]) -> None:
        self._clock = clock
        self.node = os.uname().nodename
        self._warn = warn
        self._is_on = is_export_on(os.environ)
        self._export: SpanExport | None = None
        self._quiet_until_ns = 0
        self._salt = os.urandom(16)

    def record(self, entry: ProcessEntry, step: CallStep, start_id: int = 0) -> None:
        """Handles a step of a call. The first reservation loads the SDK while its call runs."""
        if not self._is_on:
            return
        if self._export is None:
            self._export = SpanExport(os.environ)
        if step.step != "reserved":
            caller = Caller(
                entry.name, entry.config.account, self.node, self._trace_id(entry), start_id
            )
            self._export.add(call_span(caller, step, self._clock.wall_ns()))

    def report(self, now_ns: int) -> None:
        """Warns about spans that were not exported, unless it did so recently."""
        if self._export is None or now_ns < self._quiet_until_ns:
            return
        if warning := self._export.take_warning():
            self._quiet_until_ns = now_ns + WARNING_INTERVAL_NS
            self._warn(warning)

    def finish(self) -> None:
        """Sends the remaining spans, and adds any loss to the run's warnings."""
        if warning := self._flush():
            self._warn(warning)

    def close(self) -> None:
        """Like `finish`, but logs the warning, because the journal may be closed."""
        if warning := self._flush():
            _log.warning("%s", warning)

    def _flush(self) -> str | None:
        if self._export is None:
            return None
        self._export.close()
        return self._export.take_warning()

    def _trace_id(self, entry: ProcessEntry) -> int:
        """Returns the same ID for all attempts of a job, without storing it."""
        first_pid = entry.job.attempts.first_pid or entry.number
        return int.from_bytes(hashlib.sha256(self._salt + b"%d" % first_pid).digest()[:16])
