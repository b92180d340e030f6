"""Creates, locks and locates run directories.

A run directory contains:

- `report.json`: the final report.
- `processes.csv`: per-process totals for spreadsheets.
- `events.jsonl`: the event log.
- `prices.svg`: the price chart.
- `receipts.cbor` and `summary.cbor`: records signed by the node.
- `output/NAME.stdout` and `output/NAME.stderr`: size-limited guest output.

A race writes `race.json`, `race.svg`, `trials.csv`, `curves.csv`, `journal.jsonl` and `output`. A
local race adds its node's `records`, then `records-2` and so on each time it is resumed.

A batch writes `batch.json`, `history.json`, `results.csv`, `solved.svg`, its results as data in
`saved`, and its private node's state, `node`. A varied batch adds `comparison.svg`.

A directory that is used again keeps its previous runs in `earlier-1`, `earlier-2` and so on.
"""

from __future__ import annotations

import errno
import fcntl
import os
import re
from contextlib import suppress
from pathlib import Path
from typing import Final, Self

from maxwell.errors import ConfigError

REPORT_FILE: Final = "report.json"
EVENTS_FILE: Final = "events.jsonl"
PRICES_FILE: Final = "prices.svg"
PROCESSES_FILE: Final = "processes.csv"
RECEIPTS_FILE: Final = "receipts.cbor"
SUMMARY_FILE: Final = "summary.cbor"
OUTPUT_DIR: Final = "output"
RACE_FILE: Final = "race.json"
RACE_PLOT_FILE: Final = "race.svg"
JOURNAL_FILE: Final = "journal.jsonl"
TRIALS_FILE: Final = "trials.csv"
CURVES_FILE: Final = "curves.csv"
BATCH_FILE: Final = "batch.json"
HISTORY_FILE: Final = "history.json"
TYPES_FILE: Final = "column-types.json"
NODE_DIR: Final = "node"
SAVED_DIR: Final = "saved"
STATUS_FILE: Final = f"{SAVED_DIR}/status.json"
TASKS_FILE: Final = f"{SAVED_DIR}/tasks.jsonl"
JOBS_FILE: Final = f"{SAVED_DIR}/jobs.jsonl"
RECORDS_DIR: Final = "records"
RACE_RECORDS: Final = re.compile(rf"{RECORDS_DIR}(?:-([1-9][0-9]*))?")
EARLIER_RUN: Final = re.compile(r"earlier-([1-9][0-9]*)")
_MARKERS: Final = (EVENTS_FILE, RACE_FILE)
"""A run's other files are recognized by these, so they are moved last."""
_SIGNS: Final = (RECEIPTS_FILE, JOURNAL_FILE, STATUS_FILE, f"{NODE_DIR}/node.db", "node.db")
"""Only the directory of a run or a node has one of these."""
_OWN_DIRECTORIES: Final = (NODE_DIR, SAVED_DIR, OUTPUT_DIR, "transcripts", "logs")
_OWN_SUFFIXES: Final = (".json", ".jsonl", ".csv", ".svg", ".cbor", ".db")

RUN_NUMBER_MAX: Final = 99_999
"""Maximum number of runs with the same name in one parent directory."""


UNSAFE: Final = re.compile(r"[^A-Za-z0-9._+-]")
CSV_COLUMNS: Final = (
    "name", "outcome", "exit_code", "reason", "lived_ms", "energy_uj", "paid_credits",
    "earned_credits", "returned_credits", "results",
)  # fmt: skip
"""The leading columns of `processes.csv`. The rest follow in report order."""
TRIAL_COLUMNS: Final = (
    "trial", "state", "best_value", "last_value", "median_value", "reports", "energy_uj", "rent_uj",
    "cost_microusd", "attempts", "exit_code", "reason", "command", "directory",
)  # fmt: skip
CURVE_COLUMNS: Final = ("trial", "attempt", "report", "value", "energy_uj")
JOURNAL_HEADER: Final = b'{"schema":"maxwell.race-journal/1"}'


class RunDirectory:
    """The output directory of one run.

    Args:
        path: the directory. `claim` creates it and locks it until `release` or process exit.
        made: whether the caller has just created the directory for this run.
    """

    def __init__(self, path: Path, *, made: bool = False) -> None:
        self.path = path
        self._created = made
        self._cleared = False
        self._lock: int | None = None

    @property
    def report(self) -> Path:
        return self.path / REPORT_FILE

    @property
    def events(self) -> Path:
        return self.path / EVENTS_FILE

    @property
    def prices(self) -> Path:
        return self.path / PRICES_FILE

    @property
    def processes(self) -> Path:
        return self.path / PROCESSES_FILE

    @property
    def receipts(self) -> Path:
        return self.path / RECEIPTS_FILE

    @property
    def summary(self) -> Path:
        return self.path / SUMMARY_FILE

    @property
    def race(self) -> Path:
        return self.path / RACE_FILE

    @property
    def race_plot(self) -> Path:
        return self.path / RACE_PLOT_FILE

    @property
    def journal(self) -> Path:
        return self.path / JOURNAL_FILE

    @property
    def trials(self) -> Path:
        return self.path / TRIALS_FILE

    @property
    def curves(self) -> Path:
        return self.path / CURVES_FILE

    @property
    def batch(self) -> Path:
        return self.path / BATCH_FILE

    @property
    def history(self) -> Path:
        return self.path / HISTORY_FILE

    @property
    def node(self) -> Path:
        return self.path / NODE_DIR

    @property
    def results(self) -> Path:
        return self.path / "results.csv"

    @property
    def solved_plot(self) -> Path:
        return self.path / "solved.svg"

    def race_records(self) -> dict[int, Path]:
        """Returns the audit logs of the temporary nodes that ran a race, by ascending number."""
        matches = (RACE_RECORDS.fullmatch(entry.name) for entry in self.path.iterdir())
        return dict(sorted((int(m[1] or 1), self.path / m[0]) for m in matches if m))

    def next_records(self) -> Path:
        """Returns the path for the audit log of a race's next temporary node."""
        number = max(self.race_records(), default=0) + 1
        return self.path / (RECORDS_DIR if number == 1 else f"{RECORDS_DIR}-{number}")

    @property
    def output(self) -> Path:
        """The directory for captured guest output."""
        return self.path / OUTPUT_DIR

    def output_file(self, process: str, stream: str) -> Path:
        """Returns the path for a process's output stream. No name can escape the directory."""
        return self.output / f"{file_name(process)}.{stream}"

    def earlier_run_ns(self) -> int | None:
        """Returns the modification time of the run in this directory, or None if it has no run."""
        return _written_ns(self.path)

    def __enter__(self) -> Self:
        """Creates and locks the directory; see `claim`."""
        self.claim()
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is not None:
            self.remove_unused()
        self.release()

    def create(self) -> None:
        """Prepares the directory for a run by calling `claim`, then `clear`.

        Raises:
            ConfigError: see `claim`.
        """
        self.claim()
        self.clear()

    def claim(self) -> None:
        """Creates and locks the directory without changing its contents.

        The directory may contain only a previous run, which `clear` moves once the new run has
        passed validation. Other contents are rejected so that `--out` never moves user files.

        Raises:
            ConfigError: the directory contains other files (MX1020), is locked by another run
                (MX1018), or cannot be created or written.
        """
        try:
            self._created = self._created or not self.path.exists()
            self.path.mkdir(parents=True, exist_ok=True)
            self.lock()
            self._previous_run_files()
        except OSError as error:
            self.release()
            raise _cannot_write(self.path, error) from error
        except ConfigError:
            self.release()
            raise
        import logging  # Clients import this module only for its file names.

        logging.getLogger(__name__).info("run directory %s", self.path)

    def clear(self, *, has_events: bool = True) -> None:
        """Moves the previous run to `next_earlier`, after checking again that Maxwell wrote it.

        Raises:
            ConfigError: see `claim`.
        """
        try:
            files = self._previous_run_files()
            if any(file.is_file() and file.stat().st_size for file in files):
                self._keep(files)
            else:
                for file in files:
                    file.rmdir() if file.is_dir() else file.unlink()
            self.output.mkdir(exist_ok=True)
            if has_events:
                self.events.touch()
        except OSError as error:
            raise _cannot_write(self.path, error) from error
        self._cleared = True

    def next_earlier(self) -> Path:
        """Returns where `clear` puts the previous run. It completes a move that was interrupted."""
        number = last_earlier_number(self.path)
        last = self.path / f"earlier-{number}"
        # The markers move last, so a directory without them is the target of an unfinished move.
        is_partial = number and not any((last / name).exists() for name in _MARKERS)
        if is_partial and not any((self.path / file.name).is_file() for file in last.iterdir()):
            return last
        return self.path / f"earlier-{number + 1}"

    def _keep(self, files: list[Path]) -> None:
        """Moves files one by one, because the directory may be a mount point, and is locked."""
        target = self.next_earlier()
        markers = [self.path / name for name in _MARKERS]
        for file in sorted(files, key=markers.__contains__):
            if file.is_dir():
                file.rmdir()
            else:
                kept = target / file.relative_to(self.path)
                kept.parent.mkdir(parents=True, exist_ok=True)
                file.rename(kept)

    def _previous_run_files(self) -> list[Path]:
        """Lists the directory's files, checking that all belong to one run and are deletable."""
        from maxwell.records.generated_file_detection import run_files

        for directory in (self.path, self.output):
            if directory.is_dir() and not os.access(directory, os.W_OK | os.X_OK):
                raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), str(directory))
        return run_files(self.path)

    def remove_unused(self) -> None:
        """Cleans up after a run that never started, leaving any previous run intact."""
        with suppress(OSError):
            if self._cleared and self.output.exists():
                if self.report.exists() or self.events.stat().st_size:
                    return
                self.output.rmdir()
                for file in (self.events, self.receipts, self.summary):
                    file.unlink(missing_ok=True)
            if self._created:
                self.path.rmdir()

    def release(self) -> None:
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None

    def __del__(self) -> None:
        self.release()

    def lock(self) -> None:
        """Locks the directory with `flock`, which leaves no lock file and is released on exit.

        Continues without a lock if the file system lacks support, as some network file systems do.
        """
        if self._lock is not None:
            return
        descriptor = os.open(self.path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            os.close(descriptor)
            if error.errno == errno.EWOULDBLOCK:
                raise ConfigError(
                    f"another run is writing to {self.path}",
                    code="MX1018",
                    hint="wait for that run to finish, or choose another directory with `--out`",
                ) from error
            return
        self._lock = descriptor


def last_earlier_number(directory: Path) -> int:
    """Returns the highest N of a directory's `earlier-N`, or 0."""
    matches = (EARLIER_RUN.fullmatch(entry.name) for entry in directory.iterdir())
    return max((int(match[1]) for match in matches if match), default=0)


def _cannot_write(path: Path, error: OSError) -> ConfigError:
    return ConfigError(
        f"failed to write run directory {path}: {error.strerror}",
        hint="choose a writable directory with `--out`",
    )


def _written_ns(path: Path) -> int | None:
    """Returns the mtime of the file that marks a run; None if there is no run."""
    for name in (REPORT_FILE, EVENTS_FILE, RACE_FILE, BATCH_FILE):
        try:
            status = (path / name).stat()
        except OSError:
            continue
        if status.st_size:
            return status.st_mtime_ns
    return None


def file_name(process: str) -> str:
    """Percent-encodes a process name as a file name. Distinct names never collide.

    >>> file_name("nextpnr-1"), file_name("../x"), file_name(".")
    ('nextpnr-1', '..%2Fx', '%2E')
    """
    safe = UNSAFE.sub(
        lambda match: "".join(
            # A name from the command line may not be valid UTF-8.
            f"%{byte:02X}"
            for byte in match[0].encode("utf-8", "surrogateescape")
        ),
        process,
    )
    if safe.strip(".") == "":
        safe = safe.replace(".", "%2E")
    return safe


def next_run_directory(parent: Path, name: str) -> RunDirectory:
    """Creates the first unused directory `parent/name-N`, replacing unsafe characters with `-`.

    Concurrent runs get distinct directories because `mkdir` is atomic.

    Raises:
        ConfigError: all numbers are in use, or the directory cannot be created.
    """
    stem = UNSAFE.sub("-", name).strip(".-") or "run"
    try:
        parent.mkdir(parents=True, exist_ok=True)
        used = {entry.name for entry in parent.iterdir()}
        for number in range(1, RUN_NUMBER_MAX + 1):
            path = parent / f"{stem}-{number}"
            if path.name in used:
                continue
            try:
                path.mkdir()
            except FileExistsError:
                continue
            return RunDirectory(path, made=True)
    except OSError as error:
        raise _cannot_write(parent, error) from error
    raise ConfigError(
        f"too many run directories: {parent / stem}-1 to -{RUN_NUMBER_MAX} already exist"
    )


def latest_run_directory(parent: Path) -> RunDirectory:
    """Returns the directory of the most recent run under `parent`, finished or not.

    Raises:
        ConfigError: `parent` contains no run.
    """
    try:
        found = [(_written_ns(entry), entry) for entry in parent.iterdir()]
    except OSError:
        found = []
    runs = [(written_ns, entry) for written_ns, entry in found if written_ns is not None]
    if not runs:
        raise ConfigError(
            f"no runs found in {parent}",
            hint="pass a run directory with `--run DIR`",
        )
    return RunDirectory(max(runs)[1])


def check_outside_runs(target: Path) -> None:
    """Checks that an export would neither replace nor join the files of a run or a node.

    Raises:
        ConfigError: MX1020 if it would.
    """
    real = Path(os.path.realpath(target))
    for entry in (real, *real.parents):
        is_own = entry.name in _OWN_DIRECTORIES or entry.suffix in _OWN_SUFFIXES
        is_own = is_own or bool(RACE_RECORDS.fullmatch(entry.name))
        if is_own and any(os.path.lexists(entry.parent / name) for name in _SIGNS):
            raise ConfigError(
                f"{target} belongs to the run or node in {entry.parent}",
                code="MX1020",
                hint="choose another path; nothing was changed",
            )
