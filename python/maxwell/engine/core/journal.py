"""Writes a run's event log and forwards metrics and output to observers.

The log exists from `start` to `finish` or `close`, and drops events outside that time. The daemon
uses a subclass, which is why `recordings` and `open_stdout` are stubs here.
"""

from __future__ import annotations

import logging
import os
from codecs import getincrementaldecoder
from pathlib import Path
from typing import IO, TYPE_CHECKING, Final

from msgspec.structs import asdict

from maxwell.records.events import HIGH_VOLUME_EVENTS, EventLog

if TYPE_CHECKING:
    from codecs import IncrementalDecoder
    from collections.abc import Callable

    from maxwell.energy import EnergySplit, NodeReading
    from maxwell.engine.core.prepared_workload import Compiling
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.receipt_hooks import Accounting
    from maxwell.engine.core.transcript_writer import Outcome, TranscriptWriter
    from maxwell.records.call_event import CallEvent
    from maxwell.records.ledger_types import Credits
    from maxwell.records.recordings import Recording
    from maxwell.records.status_snapshot import NodeView
    from maxwell.records.transcript_format import Entry


OUTPUT_BYTES_MAX: Final = 16 << 20
"""Limit on logged output per process and stream. Further bytes are only counted."""

_Decoder: Final = getincrementaldecoder("utf-8")

_log = logging.getLogger(__name__)


class Journal:
    """Writes events and calls observers. An exception in an observer ends the run cleanly.

    Args:
        out: the run directory; None disables the event log.
        on_view: called once per epoch.
        on_output: called with the process, stream, data and number of bytes dropped before it.
        on_compile: called during startup for each module that is slow to compile.
        on_measure: called during startup if calibration is slow.
        on_start: called after all validation has passed, before the first event.

    Attributes:
        receipts: the receipt writer, if the journal's owner has set one.
        transcripts: writes the transcripts, once a process needs one.
        batch_run: for a private node, its resolved run directory, which no sandbox may show.
        warnings: warnings for the run report.
        on_progress: called, on any thread, with each step of a VM's slow preparation.
        on_notice: called with a line that the user needs, such as a published port's address.
        on_warning: called with the name of a running process and a new warning about it.
    """

    def __init__(
        self,
        out: Path | None,
        on_view: Callable[[NodeView], None] | None,
        on_output: Callable[[str, str, bytes, int], None] | None,
        on_compile: Callable[[Compiling], None] | None = None,
        on_measure: Callable[[], None] | None = None,
        on_start: Callable[[], None] | None = None,
    ) -> None:
        self.run_directory = out
        self.batch_run: Path | None = None
        self._log: EventLog | None = None
        self.receipts: Accounting | None = None
        self.transcripts: TranscriptWriter | None = None
        self._transcripts_fd: int | None = None
        self._awaiting_transcripts: list[ProcessEntry] = []
        self.warnings: list[str] = []
        self.on_progress: Callable[[str], None] = lambda _: None
        self.on_notice: Callable[[str], None] = lambda _: None
        self.on_warning: Callable[[str, str], None] = lambda _name, _text: None
        self._on_start = on_start
        self.view_observers: list[Callable[[NodeView], None]] = [on_view] if on_view else []
        self._on_output = on_output
        self._on_compile = on_compile
        self._on_measure = on_measure
        self._logged_bytes: dict[tuple[str, str], int] = {}
        self._decoders: dict[tuple[str, str], IncrementalDecoder] = {}

    def report_to(
        self,
        on_progress: Callable[[str], None] | None,
        on_warning: Callable[[str, str], None] | None,
        on_notice: Callable[[str], None] | None,
    ) -> None:
        self.on_progress = on_progress or self.on_progress
        self.on_warning = on_warning or self.on_warning
        self.on_notice = on_notice or self.on_notice

    def start(self) -> None:
        """Creates the run's output files. Call once, before the first event.

        Raises:
            ConfigError: the files cannot be created, or would overwrite unrelated files (MX1020).
        """
        if self._on_start is not None:
            self._on_start()
        if self.run_directory is not None:
            from maxwell.records.generated_file_detection import check_files
            from maxwell.records.run_directory import EVENTS_FILE, RECEIPTS_FILE

            check_files(
                self.run_directory, (EVENTS_FILE, RECEIPTS_FILE), what="not a run directory"
            )
            self._log = EventLog(self.run_directory / EVENTS_FILE)

    def event(self, name: str, t_ns: int, **fields: object) -> None:
        if name not in HIGH_VOLUME_EVENTS:
            _log.debug("%.3f s %s %s", t_ns / 1e9, name, fields.get("process", ""))
        if self._log is not None:
            self._log.write(name, t_ns, **fields)

    def model_call(self, t_ns: int, event: CallEvent) -> None:
        """Writes a billing step of a model call."""
        self.event("model_call", t_ns, **event.fields())
        if event.step.step == "reserved":
            self.flush()  # The events must include the call even if this process is killed.

    def open_transcript(self, t_ns: int, process: ProcessEntry) -> None:
        """Prepares the transcript of a process that is about to start.

        Raises:
            ConfigError: the run has no directory for it.
        """
        from maxwell.engine.core.transcript_writer import TranscriptWriter, open_directory

        if self.run_directory is not None and self._log is None:
            self._awaiting_transcripts.append(process)  # `start` has yet to clear the directory.
            return
        if self.transcripts is None:
            self._transcripts_fd = open_directory(self.run_directory)
            # The path stays the same directory, even if a job replaces it with a link.
            self.transcripts = TranscriptWriter(Path(f"/proc/self/fd/{self._transcripts_fd}"))
        if not self.transcripts.logs.has_begun(process.number):
            self.transcripts.logs.delete(process.number)  # An earlier run's.
            self.event("transcript_opened", t_ns, process=process.name, pid=process.number)
            self.flush()

    def open_awaited_transcripts(self) -> None:
        """Completes `open_transcript` for the processes that were prepared before `start`."""
        while self._awaiting_transcripts:
            self.open_transcript(0, self._awaiting_transcripts.pop(0))

    def recordings(self, process: ProcessEntry) -> tuple[Recording, ...]:
        """Returns the transcripts that may answer a process's calls. Only a node repeats jobs."""
        del process
        return ()

    def transcript(self, process: ProcessEntry, entry: Entry | None) -> Outcome:
        """Appends a record to a process's transcript. None marks calls that have left none."""
        if self.transcripts is None:  # The run has ended.
            return "full"
        if entry is None:
            self.transcripts.mark_gap(process, "the gateway was stopped during a call")
            return "written"
        return self.transcripts.write(process, entry)

    def flush(self) -> None:
        """Flushes buffered events so that they survive if the run is killed."""
        if self._log is not None:
            self._log.flush()

    def compiling(self, module: Compiling) -> None:
        if self._on_compile is not None:
            self._on_compile(module)

    def measuring(self) -> None:
        if self._on_measure is not None:
            self._on_measure()

    def warn(self, t_ns: int, text: str) -> None:
        """Records a warning for the report, escaping file names that are not UTF-8."""
        text = os.fsencode(text).decode("utf-8", "backslashreplace")
        self.warnings.append(text)
        self.event("warning", t_ns, text=text)

    def warn_about(self, t_ns: int, process: str, text: str) -> None:
        """Announces a new warning of a running process, whose record carries it to the report."""
        self.event("warning", t_ns, process=process, text=text)
        self.flush()
        self.on_warning(process, text)

    def view(self, view: NodeView) -> None:
        for observer in self.view_observers:
            observer(view)

    def output(self, t_ns: int, process: str, stream: str, data: bytes) -> None:
        if self._on_output is not None:
            self._on_output(process, stream, data, 0)
        if self._log is not None:
            key = (process, stream)
            kept = data[: OUTPUT_BYTES_MAX - self._logged_bytes.get(key, 0)]
            self._logged_bytes[key] = self._logged_bytes.get(key, 0) + len(kept)
            self._log_output(t_ns, key, kept, lost_bytes=len(data) - len(kept))

    def open_stdout(self, process: str) -> IO[bytes]:
        """Returns a copy of a process's output for its judge, or raises `OSError`."""
        raise AssertionError(f"BUG: {process} has a judge outside a node")

    def end_output(self, t_ns: int, process: str) -> None:
        """Flushes any incomplete UTF-8 sequence before a process's exit is logged."""
        for stream in ("stdout", "stderr"):
            if (process, stream) in self._decoders:
                self._log_output(t_ns, (process, stream), b"", is_last=True)
                del self._decoders[process, stream]

    def _log_output(
        self,
        t_ns: int,
        key: tuple[str, str],
        data: bytes,
        *,
        lost_bytes: int = 0,
        is_last: bool = False,
    ) -> None:
        # A UTF-8 sequence can span two chunks.
        decoder = self._decoders.setdefault(key, _Decoder("replace"))
        text = decoder.decode(data, is_last)
        if text or lost_bytes:
            process, stream = key
            self.event(
                "output", t_ns, process=process, stream=stream, text=text, lost_bytes=lost_bytes
            )

    def finish(
        self,
        t_ns: int,
        *,
        credits: Credits,
        income: int,
        energy: EnergySplit,
        uncollected_uj: int,
        reading: NodeReading,
        conserved: bool,
        interrupted: bool,
    ) -> None:
        """Logs the final totals, signs the last receipts and closes the files.

        `income` is the basic income paid, and `uncollected_uj` is energy that processes could not
        pay for. `conserved` indicates whether the credit and energy totals balance.
        """
        settled = {"credits": asdict(credits), "energy_uj": asdict(energy)}
        self.event("settled", t_ns, **settled)
        self.event("run_finished", t_ns, conservation_ok=conserved)
        if self.receipts is not None:
            from maxwell.market.receipts.run_writer import Totals

            self.receipts.finish(
                Totals(
                    credits=asdict(credits) | {"income": income},
                    energy=asdict(energy)
                    | {"uncollected": uncollected_uj, "interval": reading.interval_uj},
                    provenance=reading.provenance,
                    conserved=conserved,
                    interrupted=interrupted,
                    ended_ns=t_ns,
                )
            )
        self.close()

    def close(self) -> None:
        """Flushes and closes the output files, and warns about any lost events or receipts."""
        if self._transcripts_fd is not None:
            os.close(self._transcripts_fd)
            self._transcripts_fd = self.transcripts = None
        if self._log is None:
            return
        self._log.close()
        lost = [self._log.warning()]
        if self.receipts is not None:
            lost.append(self.receipts.close())
        self.warnings += [text for text in lost if text is not None]
        if not self._log.path.exists():
            self.warnings.append(
                f"{self._log.path.parent} was removed during the run; its events, receipts and "
                "process output were lost"
            )
        self._log = None
