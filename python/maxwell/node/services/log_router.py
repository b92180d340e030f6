"""The daemon's journal: sends process output to log files and events to the audit log.

A judged job's or a task's stdout is its *answer*, and must be logged whole or the job fails. Its
stderr and its judge's output go to the same log, but only their beginnings and ends; see
`storage.attempt_log`. `entry.judge.output` is set while the judge runs. A job with `kept` only
judges an earlier attempt, so each of its logs begins with a copy of that attempt's.
"""

from __future__ import annotations

import logging
import os
from collections import defaultdict
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO, TYPE_CHECKING, Final

from maxwell.engine.core.journal import Journal
from maxwell.engine.core.judge_output import END_BYTES_MAX, JudgeOutput
from maxwell.engine.core.judged_exits import watch_errors
from maxwell.engine.core.transcript_writer import TranscriptWriter
from maxwell.node.rpc.messages import LogAppended
from maxwell.node.storage.attempt_log import (
    ANSWER_BYTES_MAX,
    ANSWER_TOO_LONG,
    OutputEnds,
    answer_lost,
    has_answer,
)
from maxwell.node.storage.audit_log import OMITTED_EVENTS, with_short_name
from maxwell.node.storage.judge_input import (
    OUTPUT_GONE,
    OutputLostError,
    copy_kept_stdout,
    copy_stdout,
)
from maxwell.records.api.call_log import CALL_LOG_BYTES_MAX, CALLS_STREAM, encode_event
from maxwell.records.api.task_outputs import JUDGE_START, judging_notice
from maxwell.records.function_command import function_of
from maxwell.records.log_files import NOTE, STDERR, STDOUT, LogWriter, log_path
from maxwell.records.recordings import REPLAY_STREAM
from maxwell.records.segments import RetentionPolicy
from maxwell.records.transcript_log import TRANSCRIPTS_STREAM

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence

    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.process_table import ProcessTable
    from maxwell.engine.core.transcript_writer import Outcome
    from maxwell.node.rpc.channel import RpcChannel
    from maxwell.node.rpc.messages import RpcRequest
    from maxwell.node.storage.audit_log import AuditLog
    from maxwell.node.storage.state import PersistentState
    from maxwell.records.call_event import CallEvent
    from maxwell.records.recordings import Recording
    from maxwell.records.transcript_format import Entry

_LOG: Final = logging.getLogger("maxwell")
_START_EVENTS: Final = ("spawned", "started")
"""A batch's job has none, because its receipt has its account and its start."""
_ALWAYS_STATED: Final = ("exit_code", "energy_uj", "paid_credits")
"""The exit of a batch's job omits its other metrics if they are zero, which halves its size."""


class DaemonJournal(Journal):
    """A journal with bounded memory use, for a long-running daemon.

    Args:
        persistent: makes the steps of model calls durable until they are logged.
        on_measure: called if startup has to wait for calibration.
        records: the audit log; None discards events and receipts.
        retention: retention policy for the logs of exited processes.

    Attributes:
        calls: the logs of the processes' model calls.
        transcript_logs: their requests and replies, if they have `transcripts`.
        vm_progress: the latest step of a VM's preparation.
    """

    def __init__(
        self,
        directory: Path,
        channel: RpcChannel[RpcRequest],
        persistent: PersistentState,
        *,
        on_measure: Callable[[], None] | None = None,
        records: AuditLog | None = None,
        retention: RetentionPolicy | None = None,
    ) -> None:
        super().__init__(None, None, None, on_measure=on_measure)
        self.retention: Final = retention or RetentionPolicy()
        self._directory = directory
        self.logs = LogWriter(directory)
        self.calls = LogWriter(directory / CALLS_STREAM, bytes_max=CALL_LOG_BYTES_MAX)
        self.transcripts = TranscriptWriter(directory / TRANSCRIPTS_STREAM)
        self.transcript_logs = self.transcripts.logs
        self.find_recordings: Callable[[ProcessEntry], tuple[Recording, ...]] = super().recordings
        self.receipts = self._audit_log = records
        self.vm_progress = ""
        self.on_progress = self._log_progress
        self._channel = channel
        self._persistent = persistent
        self._unlogged: list[CallEvent] = []
        self._error_ends = defaultdict[int, OutputEnds](OutputEnds)
        persistent.log_calls = self.flush
        self._process_table: ProcessTable | None = None
        if records is not None:
            records.set_warning_handler(lambda text: self.warn(0, text))

    def event(self, name: str, t_ns: int, **fields: object) -> None:
        """Writes an event to the audit log with a wall-clock timestamp."""
        if name not in OMITTED_EVENTS:
            self.flush()
        if name in _START_EVENTS and self._is_task(fields["process"]):
            return
        if name == "died" and self._is_task(fields["process"]):
            fields = {k: v for k, v in fields.items() if v != 0 or k in _ALWAYS_STATED}
        fields = with_short_name(fields)
        super().event(name, t_ns, **fields)
        if self._audit_log is not None:
            self._audit_log.event(name, fields)

    def _find(self, name: str) -> ProcessEntry | None:
        return None if self._process_table is None else self._process_table.by_name.get(name)

    def _is_task(self, name: object) -> bool:
        entry = self._find(str(name))
        return entry is not None and bool(entry.config.batch)

    def model_call(self, t_ns: int, event: CallEvent) -> None:
        """Keeps a billing step until the next event, commit or message to a client."""
        del t_ns
        self._unlogged.append(event)
        self._persistent.call_events.append(event)
        if event.step.step == "refused":
            self.flush()

    def flush(self) -> None:
        """Writes the billing steps to the audit and call logs, and notifies the API process."""
        if not self._unlogged:
            return
        events, self._unlogged = self._unlogged, []
        fields, frames = [event.fields() for event in events], defaultdict[int, list[bytes]](list)
        if self._audit_log is not None:
            self._audit_log.event("model_call", *map(with_short_name, fields))
        ended: set[int] = set()
        for event, its_fields in zip(events, fields, strict=True):
            for number, content in encode_event(event, its_fields).items():
                frames[number].append(content)
                if event.step.step != "reserved":
                    ended.add(number)
        assert self._process_table is not None
        for number, contents in frames.items():
            if (entry := self._process_table.by_number.get(number)) is None:
                continue
            self.copy_kept_logs(entry)
            if (length := self.calls.write(number, STDOUT, *contents)) is None:
                self._warn_of_gap(0, entry, "call log", self.calls.write_errors[number])
            elif number in ended:
                self._channel.put(LogAppended(number, length), can_wait=True)

    def open_transcript(self, t_ns: int, process: ProcessEntry) -> None:
        """Does nothing, because a node's directory is always there."""

    def recordings(self, process: ProcessEntry) -> tuple[Recording, ...]:
        return self.find_recordings(process)

    def replay_log(self, number: int) -> Path:
        """Returns the path of a transcript that `--replay` has given this node's run."""
        return log_path(self._directory / REPLAY_STREAM, number)

    def transcript(self, process: ProcessEntry, entry: Entry | None) -> Outcome:
        self.copy_kept_logs(process)
        return super().transcript(process, entry)

    def audit_late_step(self, event: CallEvent, refunded_credits: int = 0) -> None:
        """Writes a step of an earlier boot's call to the audit log."""
        if self._audit_log is not None:
            fields = event.fields() | {"refunded_credits": refunded_credits}
            self._audit_log.event("model_call", with_short_name(fields))

    def log_late_steps(
        self, events: Iterable[CallEvent], log_holders: Mapping[int, Sequence[int]]
    ) -> None:
        """Writes steps of an earlier boot's calls to their call logs.

        `log_holders` has, for each process, its number and those that may have taken over its log.
        """
        frames = defaultdict[int, list[bytes]](list)
        for event in events:
            for number, content in encode_event(event, event.fields()).items():
                frames[number].append(content)
        for number, contents in frames.items():
            holders = (one for one in log_holders[number] if self.calls.disk_bytes(one))
            if (holder := next(holders, None)) is not None:
                self.calls.write_late(holder, STDOUT, contents)
                if self._audit_log is not None:
                    self._audit_log.on_log_extended(holder)

    def _log_progress(self, text: str) -> None:
        self.vm_progress = text
        _LOG.info("%s", text)

    def set_process_table(self, process_table: ProcessTable) -> None:
        self._process_table = process_table

    def output(self, t_ns: int, process: str, stream: str, data: bytes) -> None:
        if (entry := self._find(process)) is None:
            return
        self.copy_kept_logs(entry)
        if entry.judge.output is not None:
            entry.judge.output.add(data)
        elif stream == "stderr":
            watch_errors(entry, data, is_function=bool(function_of(entry.config.command)))
        elif entry.launch.withheld_keys:
            entry.judge.answer_end = (entry.judge.answer_end + data)[-END_BYTES_MAX:]
        if not has_answer(entry):
            self._write_output(t_ns, entry, STDOUT if stream == "stdout" else STDERR, data)
            return
        is_answer = stream == "stdout" and entry.judge.output is None
        logged_bytes = (self._log_answer if is_answer else self._log_errors)(t_ns, entry, data)
        # Count only what was logged, because a log that is shorter than this count is damaged.
        entry.stdout_bytes -= len(data) - logged_bytes

    def _log_answer(self, t_ns: int, entry: ProcessEntry, data: bytes) -> int:
        """Returns how many of the bytes the log should have."""
        entry.judge.has_printed = True
        kept = data[: max(0, ANSWER_BYTES_MAX - self.logs.stdout_bytes(entry.number))]
        self.logs.attach(entry.number)
        if kept and not self._write_output(t_ns, entry, STDOUT, kept):
            entry.judge.answer_failure = answer_lost(self.logs.write_errors[entry.number])
        if len(kept) < len(data) and entry.judge.answer_failure is not ANSWER_TOO_LONG:
            entry.judge.answer_failure = ANSWER_TOO_LONG
            self._write_output(t_ns, entry, NOTE, f"{ANSWER_TOO_LONG.reason}\n".encode())
        return len(kept)

    def _log_errors(self, t_ns: int, entry: ProcessEntry, data: bytes) -> int:
        """Returns how many bytes of a command's stderr, or of a judge's output, it has logged."""
        ends = self._error_ends[entry.number]
        if (first := ends.add(data)) and not self._write_errors(t_ns, entry, first):
            ends.take_back(first)
            return 0
        return len(first)

    def _write_errors(self, t_ns: int, entry: ProcessEntry, data: bytes) -> bool:
        if entry.judge.output is None or self.logs.has_stderr(entry.number):
            return self._write_beside_answer(t_ns, entry, data)
        return self._write_beside_answer(t_ns, entry, JUDGE_START, data)

    def _write_beside_answer(self, t_ns: int, entry: ProcessEntry, *contents: bytes) -> bool:
        """Appends to stderr. A failure leaves no note, which would mean a gap in the answer."""
        had_gap = entry.number in self.logs.write_errors
        self.logs.attach(entry.number)
        is_written = self._write_output(t_ns, entry, STDERR, *contents)
        if not had_gap:
            self.logs.write_errors.pop(entry.number, None)
        return is_written

    def _write_output(self, t_ns: int, entry: ProcessEntry, stream: int, *contents: bytes) -> bool:
        length = self.logs.write(entry.number, stream, *contents)
        if length is None:
            self._warn_of_gap(t_ns, entry, "log", self.logs.write_errors[entry.number])
        else:
            self._channel.put(LogAppended(entry.number, length), can_wait=entry.is_local_batch_job)
        return length is not None

    def _warn_of_gap(self, t_ns: int, entry: ProcessEntry, log: str, why: str) -> None:
        """Warns of a failed write, since the log itself gets a note only if a later one works."""
        self.warn(t_ns, f"{entry.name}: {why}")
        if (warning := f"its {log} is incomplete: {why}") not in entry.warnings:
            entry.warnings.append(warning)

    def open_stdout(self, process: str) -> IO[bytes]:
        assert self._process_table is not None
        entry = self._process_table.by_name[process]
        with ExitStack() as cleanup:
            copy = cleanup.enter_context(TemporaryFile(dir=self._directory))
            entry.judge.answer_digest = self._copy_stdout(entry, copy)
            copy.seek(0)
            entry.judge.answer_start = os.pread(copy.fileno(), END_BYTES_MAX, 0)
            cleanup.pop_all()
        entry.judge.output = JudgeOutput.of(entry.config)
        # Without stderr, `JUDGE_START` waits for the judge's output, so a silent job has no log.
        if self.logs.has_stderr(entry.number):
            self._write_beside_answer(0, entry, JUDGE_START)
        return copy

    def _copy_stdout(self, entry: ProcessEntry, copy: IO[bytes]) -> str:
        """Writes a judge's input, and returns its digest."""
        if (kept := entry.job.kept) is not None:
            try:
                return copy_kept_stdout(kept, copy)
            except OutputLostError as error:
                entry.judge.loss = error.strerror or OUTPUT_GONE
                raise
        usage = entry.job.earlier_usage
        assert usage is not None, "BUG: a judge without a command"
        return copy_stdout(self.logs.path(entry.number), copy, logged_bytes=usage.stdout_bytes)

    def copy_kept_logs(self, entry: ProcessEntry) -> None:
        """Begins the logs of a job that runs only a judge with those of its attempt, once.

        This waits for the start, as a crash can give an uncommitted process's number to another.
        """
        kept = entry.job.kept
        if kept is None or self.logs.has_begun(entry.number):
            return
        if kept.call_log:
            self.calls.begin_with(entry.number, Path(kept.call_log))
        if kept.transcript:
            self.transcript_logs.begin_with(entry.number, Path(kept.transcript))
        if kept.log:
            self.logs.begin_with(entry.number, Path(kept.log))
            if not self.logs.has_begun(entry.number):
                self.logs.write_errors.setdefault(entry.number, OUTPUT_GONE)
        self._write_beside_answer(0, entry, judging_notice(kept.number))

    def end_output(self, t_ns: int, process: str) -> None:
        """Completes an exited process's logs, and drops their in-memory state."""
        self.flush()
        if (entry := self._find(process)) is None:
            return
        ends = self._error_ends.pop(entry.number, None)
        if ends and (end := ends.end()) and self._write_errors(t_ns, entry, end):
            entry.stdout_bytes += len(end)
        if not entry.judge.is_next:
            self.copy_kept_logs(entry)
            self.logs.forget(entry.number)
            self.calls.forget(entry.number)
            self.transcript_logs.forget(entry.number)

    def warn(self, t_ns: int, text: str) -> None:
        """Logs a warning unless it duplicates a recent one."""
        if text not in self.warnings:
            _LOG.warning("%s", text)
        super().warn(t_ns, text)
        del self.warnings[:-100]
