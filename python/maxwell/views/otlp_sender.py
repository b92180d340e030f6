"""Sends spans to an OTLP/HTTP collector with the OpenTelemetry SDK, from the `otel` extra."""

from __future__ import annotations

import logging
import re
import secrets
import threading
from typing import TYPE_CHECKING, Final

from opentelemetry.context import Context
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.resources import SERVICE_NAME, Resource
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SpanExportResult
from opentelemetry.sdk.trace.id_generator import IdGenerator
from opentelemetry.sdk.trace.sampling import ALWAYS_ON
from opentelemetry.trace import (
    NonRecordingSpan,
    SpanContext,
    SpanKind,
    StatusCode,
    set_span_in_context,
)

from maxwell.version import __version__

if TYPE_CHECKING:
    from collections.abc import Iterable

    from maxwell.views.call_spans import CallSpan

_STATUS: Final = re.compile(r"code: (\d{3})\b")


class _Ids(IdGenerator):
    """Gives each new span the trace ID that was set last."""

    trace_id = 0

    def generate_span_id(self) -> int:
        return 1 + secrets.randbelow(2**64 - 1)

    def generate_trace_id(self) -> int:
        return self.trace_id


class OtlpSender:
    """A client of the collector that the process's `OTEL_*` variables describe.

    It leaves the SDK's global state to the program that embeds Maxwell. Use it on one thread.
    """

    def __init__(self) -> None:
        self._thread = threading.current_thread()
        self._status = ""  # The HTTP status of a failed export, as found in the SDK's log.
        self._loggers = [
            logging.getLogger(name)
            for name in list(logging.root.manager.loggerDict)
            if name.startswith("opentelemetry.")
        ]
        for logger in self._loggers:
            logger.addFilter(self._is_foreign)
        resource = Resource.create()
        if str(resource.attributes[SERVICE_NAME]).startswith("unknown_service"):
            resource = resource.merge(Resource({SERVICE_NAME: "maxwell"}))
        self._ids = _Ids()
        # Sampling would falsify sums of cost.
        provider = TracerProvider(
            ALWAYS_ON, resource, shutdown_on_exit=False, id_generator=self._ids
        )
        self._tracer = provider.get_tracer("maxwell", __version__)
        self._exporter = OTLPSpanExporter()

    def send(self, spans: Iterable[CallSpan]) -> str | None:
        """Sends one request, with the SDK's retries and timeout. Returns why it failed, or None."""
        self._status = ""
        if self._exporter.export(list(map(self._record, spans))) is SpanExportResult.SUCCESS:
            return None
        if self._status:
            return f"the collector answered with HTTP status {self._status}"
        return "the collector is unreachable, overloaded or does not speak OTLP over HTTP"

    def close(self) -> None:
        """Closes the connection."""
        self._exporter.shutdown()
        for logger in self._loggers:
            logger.removeFilter(self._is_foreign)

    def _record(self, call: CallSpan) -> ReadableSpan:
        self._ids.trace_id = call.trace_id
        context = Context()
        if call.parent_id:
            parent = SpanContext(call.trace_id, call.parent_id, is_remote=True)
            context = set_span_in_context(NonRecordingSpan(parent), context)
        span = self._tracer.start_span(
            call.name, context, SpanKind.CLIENT, call.attributes, start_time=call.start_unix_ns
        )
        if "error.type" in call.attributes:
            span.set_status(StatusCode.ERROR)
        span.end(call.end_unix_ns)
        assert isinstance(span, ReadableSpan)
        return span

    def _is_foreign(self, record: logging.LogRecord) -> bool:
        """Filters out what the SDK logs for this sender: every retry, and malformed secrets."""
        if threading.current_thread() is not self._thread:
            return True
        if match := _STATUS.search(record.getMessage()):
            self._status = match[1]
        return False
