"""Exports spans from a background thread, so that a collector can never hold up the engine.

The SDK's `BatchSpanProcessor` does not fit: it must be imported on the caller's thread, and it does
not tell how many spans it lost. The thread is safe because the engine forks only to execute.
"""

from __future__ import annotations

import signal
import threading
from collections import deque
from contextlib import closing
from typing import TYPE_CHECKING, Final

from maxwell.util.install_hints import extra_command

if TYPE_CHECKING:
    from collections.abc import Mapping

    from maxwell.views.call_spans import CallSpan
    from maxwell.views.otlp_sender import OtlpSender

QUEUE_SPANS_MAX: Final = 8_192
BATCH_SPANS_MAX: Final = 512
BATCH_DELAY_S: Final = 1.0
"""How long a span waits for others to share its request."""
FLUSH_S: Final = 2.0
"""The longest time that unsent spans delay the engine's exit."""
PROTOCOL: Final = "http/protobuf"


def is_export_on(environ: Mapping[str, str]) -> bool:
    """Returns whether the standard variables name a collector and do not turn tracing off."""
    exporters = environ.get("OTEL_TRACES_EXPORTER", "").strip().lower() or "otlp"
    return (
        _otlp_variable(environ, "ENDPOINT") is not None
        and environ.get("OTEL_SDK_DISABLED", "").strip().lower() != "true"
        and "otlp" in map(str.strip, exporters.split(","))
    )


def _otlp_variable(environ: Mapping[str, str], setting: str) -> str | None:
    """Returns the name of the variable that determines a setting for traces."""
    names = (f"OTEL_EXPORTER_OTLP_TRACES_{setting}", f"OTEL_EXPORTER_OTLP_{setting}")
    return next((name for name in names if environ.get(name, "").strip()), None)


class SpanExport:
    """A bounded queue of spans, and the thread that sends them. No method raises an error.

    Args:
        environ: the process's environment, from which the SDK reads its other settings.
    """

    def __init__(self, environ: Mapping[str, str]) -> None:
        self._changed = threading.Condition()
        self._queue: deque[CallSpan] = deque()
        self._unsent = 0
        """The spans in the queue and in the request under way."""
        self._lost = 0  # The spans that were dropped since `take_warning` last reported any.
        self._loss_reason = ""
        self._is_closed = False
        self._failure = ""
        """Why no span can be exported, until that has been reported."""
        self._is_broken = False  # Unlike `_failure`, this stays set, so that no span is queued.
        protocol = _otlp_variable(environ, "PROTOCOL")
        if protocol is not None and environ[protocol].strip() != PROTOCOL:
            self._fail(f"{protocol} is {environ[protocol]!r}, but only {PROTOCOL} is supported")
            return
        # The thread inherits the mask. Signals are meant for the engine's other threads.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        try:
            threading.Thread(target=self._run, name="maxwell-spans", daemon=True).start()
        except RuntimeError:
            self._fail("the limit on processes allows no further thread")
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def add(self, span: CallSpan) -> None:
        """Queues a span, or counts it as lost if the queue is full."""
        with self._changed:
            if self._is_broken or self._is_closed:
                return
            if self._unsent >= QUEUE_SPANS_MAX:
                self._lose(1, "the collector does not keep up")
                return
            self._queue.append(span)
            self._unsent += 1
            if len(self._queue) in {1, BATCH_SPANS_MAX}:  # These end the waits of `_next_batch`.
                self._changed.notify_all()

    def take_warning(self) -> str | None:
        """Returns what has gone wrong since the last call, if anything."""
        with self._changed:
            failure, lost = self._failure, self._lost
            self._failure, self._lost = "", 0
            if failure:
                return f"model calls are not exported to OpenTelemetry: {failure}"
            if not lost:
                return None
            calls = "1 model call was" if lost == 1 else f"{lost:,} model calls were"
            return f"{calls} not exported to OpenTelemetry: {self._loss_reason}"

    def close(self, timeout_s: float = FLUSH_S) -> None:
        """Waits for the remaining spans to be sent. Those left at the timeout count as lost."""
        with self._changed:
            if self._is_closed:
                return
            self._is_closed = True
            self._changed.notify_all()
            if not self._changed.wait_for(lambda: not self._unsent, timeout_s):
                self._lose(self._unsent, "the collector did not answer before Maxwell exited")
                self._discard()

    def _run(self) -> None:
        try:
            from maxwell.views.otlp_sender import OtlpSender

            with closing(OtlpSender()) as sender:
                while batch := self._next_batch():
                    self._send(sender, batch)
        except ImportError:
            self._fail(f"the `otel` extra is missing; install it with `{extra_command('otel')}`")
        except Exception as error:  # The SDK documents none of its exceptions.
            # The error's text can quote a header.
            self._fail(f"the SDK raised {type(error).__name__}; check the OTEL_* variables")

    def _next_batch(self) -> list[CallSpan]:
        """Waits for spans. Returns none once the export is closed and the queue is empty."""
        queue = self._queue
        with self._changed:
            self._changed.wait_for(lambda: self._is_closed or queue)
            self._changed.wait_for(
                lambda: self._is_closed or len(queue) >= BATCH_SPANS_MAX, BATCH_DELAY_S
            )
            return [queue.popleft() for _ in range(min(len(queue), BATCH_SPANS_MAX))]

    def _send(self, sender: OtlpSender, batch: list[CallSpan]) -> None:
        reason = sender.send(batch)
        with self._changed:
            if not self._unsent:  # `close` has given up on this batch.
                return
            self._unsent -= len(batch)
            if reason is not None:
                self._lose(len(batch), reason)
            self._changed.notify_all()

    def _lose(self, count: int, reason: str) -> None:
        if not self._lost:  # Later losses tend to follow from the first.
            self._loss_reason = reason
        self._lost += count

    def _fail(self, reason: str) -> None:
        with self._changed:
            self._is_broken, self._failure = True, reason
            self._discard()

    def _discard(self) -> None:
        self._queue.clear()
        self._unsent = 0
        self._changed.notify_all()
