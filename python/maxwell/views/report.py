"""The `Report` class, which loads, saves and displays the results of a run."""

from __future__ import annotations

from functools import cached_property
from pathlib import Path
from types import MappingProxyType
from typing import TYPE_CHECKING, Final

from maxwell.errors import ConfigError, choices_hint
from maxwell.records.report_json import report_from_json, report_text, report_to_json
from maxwell.records.run_directory import RunDirectory
from maxwell.util.user_file_io import read_file, write_file

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from maxwell.energy import EnergySplit
    from maxwell.records.json_integers import JsonValue
    from maxwell.records.ledger_types import Credits
    from maxwell.records.run_metrics import ProcessRecord, RunRecord
    from maxwell.views.event_log_replay import History

REPORT_BYTES_MAX: Final = 1024 * 1024 * 1024
"""Size limit for loading a report, which takes about 1 KiB per process."""

TEXT_WIDTH: Final = 100
"""Line width of `str(report)`, in characters."""


class Report:
    """The results of a run: energy use, charges and earnings.

    Args:
        record: The run's measurements.
        run_dir: The run's output directory, if any.
        warnings: Warnings raised after the record was created, such as for dropped events.
        seal: Signs the run summary over the contents of `report.json`, returning a warning on
            failure. None if receipts are disabled.
    """

    def __init__(
        self,
        record: RunRecord,
        *,
        run_dir: Path | None = None,
        warnings: tuple[str, ...] = (),
        seal: Callable[[bytes], str | None] | None = None,
    ) -> None:
        self._seal = seal
        self._record = record
        self._run_dir = run_dir
        self._extra_warnings = warnings

    @property
    def record(self) -> RunRecord:
        """The run's complete measurements."""
        return self._record

    @property
    def run_dir(self) -> Path | None:
        """The run's output directory, if any."""
        return self._run_dir

    @property
    def conservation_ok(self) -> bool:
        """Whether the ledger accounted for every issued credit throughout the run.

        The invariant is minted = held + leased + escrowed + burned + commons + expired. `Credits`
        defines these terms.
        """
        return self._record.conservation_ok

    @property
    def energy(self) -> EnergySplit:
        """Breakdown of the node's energy, in microjoules."""
        return self._record.energy

    @property
    def credits(self) -> Credits:
        """Breakdown of the credits issued during the run."""
        return self._record.credits

    @cached_property
    def processes(self) -> Mapping[str, ProcessRecord]:
        """The processes by name, in the fleet's order."""
        return MappingProxyType({process.name: process for process in self._record.processes})

    @property
    def warnings(self) -> tuple[str, ...]:
        """Warnings about the accuracy or completeness of the report."""
        return (*self._record.warnings, *self._extra_warnings)

    @cached_property
    def history(self) -> History:
        """The run's time series from `events.jsonl`; empty if that file does not exist.

        Raises:
            ConfigError: The file is corrupt before its last line.
        """
        from maxwell.views.event_log_replay import History, read_history

        if self._run_dir is None or not RunDirectory(self._run_dir).events.is_file():
            return History()
        return read_history(RunDirectory(self._run_dir).events)

    def process(self, name: str) -> ProcessRecord:
        """Looks up a process by name.

        Raises:
            ConfigError: MX1001 if there is no such process.
        """
        found = self.processes.get(name)
        if found is None:
            raise ConfigError(
                f"process {name!r} not found in this run",
                code="MX1001",
                hint=choices_hint(name, self.processes),
            )
        return found

    def to_json(self) -> dict[str, JsonValue]:
        """Returns the content of `report.json`, see docs/reference/report.schema.json."""
        return report_to_json(self._with_warnings())

    def to_text(self) -> str:
        """Returns the text of `report.json`."""
        return report_text(self._with_warnings())

    def save(self, run_dir: Path) -> None:
        """Writes `report.json` atomically, plus `processes.csv` and `prices.svg`.

        If `run_dir` is the directory that the run wrote to, also signs the run summary, which
        includes the hash of the report. Failure to write the CSV or the plot is only a warning.

        Raises:
            ConfigError: `report.json` cannot be written; MX1020 if a file that Maxwell did not
                create would be overwritten.
        """
        self._save_json(run_dir)
        directory = RunDirectory(run_dir)
        self._save_csv(directory)
        self._save_plot(directory)

    def _save_json(self, run_dir: Path) -> None:
        """Checks that no user's file is in the way, writes `report.json` and signs the summary."""
        from maxwell.records.generated_file_detection import check_files

        directory = RunDirectory(run_dir)
        self._run_dir = run_dir if self._run_dir is None else self._run_dir
        names = (directory.report.name, directory.processes.name, directory.prices.name)
        check_files(run_dir, names, what="failed to save the report")
        try:
            run_dir.mkdir(parents=True, exist_ok=True)
            text = self.to_text().encode()
            write_file(directory.report, text)
        except OSError as error:
            raise ConfigError(
                f"failed to write report {directory.report}: {error.strerror}",
                hint="free disk space, or choose another directory with `--out`",
            ) from error
        if self._seal is not None and self._run_dir == run_dir:
            warning = self._seal(text)
            self._extra_warnings += (warning,) if warning is not None else ()

    def _save_csv(self, directory: RunDirectory) -> None:
        from maxwell.views.process_csv import processes_csv

        try:
            write_file(directory.processes, processes_csv(self._record))
        except OSError as error:
            self._extra_warnings += (f"{directory.processes.name} was not written: {error}",)

    def _save_plot(self, directory: RunDirectory) -> None:
        from maxwell.views.price_plot import save_prices

        try:
            if self.history.node:
                save_prices(directory.prices, self.history, self._record)
        except (OSError, ConfigError) as error:
            self._extra_warnings += (f"{directory.prices.name} was not drawn: {error}",)

    @classmethod
    def load(cls, run_dir: Path | str) -> Report:
        """Loads the report from a run directory.

        Raises:
            ConfigError: MX1002 if the report is missing, invalid or has another schema version.
        """
        run_dir = Path(run_dir)
        path = RunDirectory(run_dir).report
        try:
            data = read_file(path, REPORT_BYTES_MAX)
        except OSError as error:
            raise ConfigError(
                f"failed to read report {path}: {error.strerror}",
                code="MX1002",
                hint="pass the directory of a finished run with `--run DIR`",
            ) from error
        return cls(report_from_json(data, what=str(path)), run_dir=run_dir)

    def with_warnings(self, texts: tuple[str, ...]) -> Report:
        """Returns a copy of the report with additional warnings."""
        warnings = (*self._extra_warnings, *texts)
        return Report(self._record, run_dir=self._run_dir, warnings=warnings, seal=self._seal)

    def _with_warnings(self) -> RunRecord:
        """Returns the run record, including warnings added after it was created."""
        import msgspec

        if not self._extra_warnings:
            return self._record
        return msgspec.structs.replace(self._record, warnings=self.warnings)

    def _repr_html_(self) -> str:
        from maxwell.views.notebook import report_html

        return report_html(self)

    def __str__(self) -> str:
        """Returns the end-of-run summary tables as plain text."""
        from rich.console import Console

        from maxwell.views.process_tables import report_table, run_line, summary

        console = Console(width=TEXT_WIDTH, color_system=None, highlight=False, markup=False)
        with console.capture() as capture:
            for part in (report_table(self, width=TEXT_WIDTH), "", summary(self)):
                console.print(part)
        lines = (line.rstrip() for line in capture.get().splitlines())
        return "\n".join((run_line(self._record), "", *lines))

    def __repr__(self) -> str:
        return (
            f"<Report: {len(self._record.processes)} processes, "
            f"conservation {'ok' if self.conservation_ok else 'FAILED'}, run_dir={self._run_dir}>"
        )
