"""Identifies files written by Maxwell, so that user files are never overwritten.

`--out DIR` accepts any directory, so a name such as `report.json` proves nothing. Files are
recognized by content: the schema of a JSON report, the first event of a log, the COSE header of
receipts, or the creator metadata of a chart. Files in `output/` must be named after a process of
the same run.
"""

from __future__ import annotations

import re
import stat
from typing import TYPE_CHECKING, Final, NoReturn

import msgspec

from maxwell.errors import ConfigError
from maxwell.records.run_directory import (
    CSV_COLUMNS,
    CURVE_COLUMNS,
    CURVES_FILE,
    EARLIER_RUN,
    EVENTS_FILE,
    JOURNAL_FILE,
    JOURNAL_HEADER,
    OUTPUT_DIR,
    PRICES_FILE,
    PROCESSES_FILE,
    RACE_FILE,
    RACE_PLOT_FILE,
    RACE_RECORDS,
    RECEIPTS_FILE,
    REPORT_FILE,
    SUMMARY_FILE,
    TRIAL_COLUMNS,
    TRIALS_FILE,
    file_name,
)
from maxwell.records.run_marks import IGNORE_ALL, IGNORE_FILE
from maxwell.records.segments import SEAL_FILE, list_segments, segment_name

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from pathlib import Path

HEAD_BYTES: Final = 4_096
"""Number of leading bytes read to identify a file."""
EVENT_BYTES_MAX: Final = 16 << 20
REPORT_BYTES_MAX: Final = 1 << 30
LISTED_FILES_MAX: Final = 3
"""Maximum number of files listed in an error message; the rest are only counted."""

_EVENTS_PREFIX: Final = re.compile(
    rb'\{"event":"run_started","t_ns":"0","schema":"maxwell\.events/[0-9]+"'
)
_COSE_PREFIX: Final = b"\xd2\x84\x4d\xa2\x01\x27\x04\x48"
"""Prefix of a node's COSE_Sign1 message: the tag, then the algorithm and key ID headers."""
_SVG_MARKER: Final = b"<dc:title>Maxwell</dc:title>"
_TABLES: Final = (b"| leeches per scientist | kind | against |", b"| seed | guest | outcome |")
_FINDING: Final = re.compile(rb"\|  \|[^\n]+\|\n\| --- \|.+^Limits:$", re.DOTALL | re.MULTILINE)
"""Matches a Markdown table whose first heading is empty, and a later line `Limits:`."""
_TRANSCRIPTS_DIR: Final = "transcripts"
_TRANSCRIPT_NAME: Final = re.compile(r"[0-9]+\.log")
_TRANSCRIPT_START: Final = re.compile(rb"\x01.{4}\x94|\x00.{4}the transcript|\Z", re.DOTALL)
"""A frame with a record or a note, or nothing."""
_TEMP_FILE: Final = re.compile(
    r"\.maxwell-[0-9]+-[0-9a-f]{8}|\.(report\.json|summary\.cbor)\.[0-9]+|\.prices\.svg\.partial"
)
"""Matches temporary files left by a run that was killed during a write."""


class _ProcessName(msgspec.Struct):
    name: str


class _Document(msgspec.Struct):
    schema: str


class _Report(_Document):
    processes: list[_ProcessName]


class _Race(_Document):
    trials: list[_ProcessName]


class _RunStartedEvent(msgspec.Struct):
    fleet: list[str]


class _UnrecognizedFile(Exception):
    """Raised, with the reason, for a file that Maxwell did not write."""


def run_files(directory: Path) -> list[Path]:
    """Lists a previous run's files and checks that the directory contains nothing else.

    Accepts finished, interrupted and killed runs, including those that left only empty files.

    Raises:
        ConfigError: MX1020 if the directory contains unrecognized files or files from two runs.
        OSError: the directory cannot be read.
    """
    unrecognized: dict[str, str] = {}
    found: list[Path] = []
    fleets: dict[str, set[str]] = {}  # The process names that a file lists, by the file's name.
    for entry in sorted(directory.iterdir()):
        is_earlier = EARLIER_RUN.fullmatch(entry.name) and stat.S_ISDIR(entry.lstat().st_mode)
        if entry.name == OUTPUT_DIR or is_earlier:
            continue
        try:
            if RACE_RECORDS.fullmatch(entry.name) and (directory / RACE_FILE).exists():
                found += _race_records(entry)
                continue
            if entry.name == _TRANSCRIPTS_DIR and (directory / EVENTS_FILE).exists():
                found += _transcripts(entry)
                continue
            fleet = _check_run_file(entry)
        except _UnrecognizedFile as why:
            unrecognized[entry.name] = str(why)
            continue
        found.append(entry)
        if fleet is not None:
            fleets[entry.name] = fleet
    _check_same_run(directory, found, fleets, unrecognized)
    names = {
        f"{file_name(process)}.{stream}"
        for fleet in fleets.values()
        for process in fleet
        for stream in ("stdout", "stderr")
    }
    output = directory / OUTPUT_DIR
    if output.is_symlink() or (output.exists() and not output.is_dir()):
        unrecognized[OUTPUT_DIR] = "not a directory created by a run"
    elif output.is_dir():
        for entry in sorted(output.iterdir()):
            if entry.name in names and _is_regular(entry):
                found.append(entry)
            else:
                unrecognized[f"{OUTPUT_DIR}/{entry.name}"] = (
                    "not the output of a process in this run"
                )
    if unrecognized:
        raise_unrecognized(
            directory,
            unrecognized,
            what="unexpected files in run directory" if names else "not a run directory",
        )
    return found


def check_files(directory: Path, names: Iterable[str], *, what: str) -> None:
    """Checks that writing the named files would not overwrite user files.

    Raises:
        ConfigError: MX1020 if one of them exists and Maxwell did not write it.
    """
    unrecognized: dict[str, str] = {}
    for name in names:
        path = directory / name
        try:
            # Special files, such as pipes, are written to and not replaced.
            if path.is_file() and path.stat().st_size:
                _FILE_CHECKS[name](path)
        except _UnrecognizedFile as why:
            unrecognized[name] = str(why)
        except OSError as error:
            unrecognized[name] = f"cannot be read: {error.strerror}"
    if unrecognized:
        raise_unrecognized(directory, unrecognized, what=what)


def raise_unrecognized(directory: Path, unrecognized: dict[str, str], *, what: str) -> NoReturn:
    """Raises the `ConfigError` MX1020, which lists the unrecognized files in a directory."""
    shown = [f"{name!r} ({why})" for name, why in list(unrecognized.items())[:LISTED_FILES_MAX]]
    more = len(unrecognized) - len(shown)
    listed = ", ".join(shown) + (f" and {more:,} more" if more else "")
    raise ConfigError(
        f"{what}: {directory} contains {listed}",
        code="MX1020",
        hint="move these files, or choose a new or empty directory with `--out`; nothing was "
        "changed",
    )


def _check_same_run(
    directory: Path, found: list[Path], fleets: dict[str, set[str]], unrecognized: dict[str, str]
) -> None:
    """Adds to `unrecognized` the files that do not belong to the same run as the event log."""
    non_empty = [path.name for path in found if path.stat().st_size]
    if non_empty and not (directory / EVENTS_FILE).exists() and RACE_FILE not in fleets:
        unrecognized.update(dict.fromkeys(non_empty, "the run's event log is missing"))
    events, report = fleets.get(EVENTS_FILE), fleets.get(REPORT_FILE)
    if events and report is not None and events != report:
        unrecognized[REPORT_FILE] = f"from a different run than {EVENTS_FILE}"


def _check_run_file(path: Path) -> set[str] | None:
    """Validates a run file and returns the process names in it, or None if it lists none.

    Raises:
        _UnrecognizedFile: the file was not written by a run.
    """
    check = _RUN_FILE_CHECKS.get(path.name)
    if check is None and not _TEMP_FILE.fullmatch(path.name):
        raise _UnrecognizedFile("not created by a run")
    if path.is_symlink():
        raise _UnrecognizedFile("a symbolic link")
    if not _is_regular(path):
        raise _UnrecognizedFile("not a regular file")
    # A run killed at startup leaves empty files.
    return check(path) if check is not None and path.stat().st_size else None


def _race_records(records: Path) -> list[Path]:
    """Lists the audit log of a race, with each directory after its contents.

    Raises:
        _UnrecognizedFile: it contains anything else.
    """
    segments = [records / segment_name(number) for number in list_segments(records)]
    names = (EVENTS_FILE, RECEIPTS_FILE, SEAL_FILE)
    known = {*segments, *(segment / name for segment in segments for name in names)}
    paths = [*sorted(records.rglob("*"), reverse=True), records]
    if not records.is_dir() or any(path.is_symlink() for path in paths) or set(paths[:-1]) - known:
        raise _UnrecognizedFile("not the records of a race")
    return paths


def _transcripts(directory: Path) -> list[Path]:
    """Lists a run's transcripts, and then their directory.

    Raises:
        _UnrecognizedFile: it contains anything else.
    """
    if directory.is_symlink() or not directory.is_dir():
        raise _UnrecognizedFile("not a directory created by a run")
    paths = sorted(directory.iterdir())
    for path in paths:
        if path.name == IGNORE_FILE and _is_regular(path) and _head(path) == IGNORE_ALL:
            continue
        is_log = _TRANSCRIPT_NAME.fullmatch(path.name) and _is_regular(path)
        if not (is_log and _TRANSCRIPT_START.match(_head(path))):
            raise _UnrecognizedFile(f"{path.name!r} is not a transcript")
    return [*paths, directory]


def _is_regular(path: Path) -> bool:
    return stat.S_ISREG(path.lstat().st_mode)


def _head(path: Path, size: int = HEAD_BYTES) -> bytes:
    with path.open("rb") as file:
        return file.read(size)


def _check_events(path: Path) -> set[str] | None:
    if not _EVENTS_PREFIX.match(_head(path)):
        raise _UnrecognizedFile("not a Maxwell event log")
    with path.open("rb") as file:
        line = file.readline(EVENT_BYTES_MAX)
    try:
        return set(msgspec.json.decode(line, type=_RunStartedEvent).fleet)
    except msgspec.MsgspecError:
        # A partial first line means that the run was killed before any process started.
        if line.endswith(b"\n"):
            raise _UnrecognizedFile("the first event is corrupt") from None
        return set()


def _read_json[T: _Document](path: Path, type_: type[T], what: str, *, kind: str, prefix: str) -> T:
    """Decodes a file whose schema starts with `prefix`. `what` and `kind` name it in errors."""
    try:
        document = msgspec.json.decode(_head(path, REPORT_BYTES_MAX), type=type_)
    except msgspec.MsgspecError, ValueError:
        raise _UnrecognizedFile(f"not {what}") from None
    if not document.schema.startswith(prefix):
        raise _UnrecognizedFile(f"unknown {kind} schema {document.schema!r}")
    return document


def _check_report(path: Path) -> set[str] | None:
    report = _read_json(path, _Report, "a Maxwell report", kind="report", prefix="maxwell.report/")
    return {process.name for process in report.processes}


def _check_race(path: Path) -> set[str] | None:
    race = _read_json(path, _Race, "the result of a race", kind="race", prefix="maxwell.race/")
    return {trial.name + suffix for trial in race.trials for suffix in ("", "-judge")}


def _check_lab_results(path: Path) -> None:
    _read_json(path, _Document, "experiment results", kind="results", prefix="maxwell.lab.")


def _check_signed(path: Path) -> None:
    if _COSE_PREFIX not in _head(path, 24):
        raise _UnrecognizedFile("not a signed Maxwell file")


def _check_svg(path: Path) -> None:
    if _SVG_MARKER not in _head(path):
        raise _UnrecognizedFile("not a Maxwell chart")


def _check_csv(path: Path) -> None:
    columns = {TRIALS_FILE: TRIAL_COLUMNS, CURVES_FILE: CURVE_COLUMNS}.get(path.name, CSV_COLUMNS)
    if not _head(path).startswith(",".join(columns).encode("utf-8-sig")):
        kind = "process" if path.name == PROCESSES_FILE else "race"
        raise _UnrecognizedFile(f"not a Maxwell {kind} table")


def _check_journal(path: Path) -> None:
    if not JOURNAL_HEADER.startswith(_head(path, len(JOURNAL_HEADER))):
        raise _UnrecognizedFile("not the journal of a race")


def _check_table(path: Path) -> None:
    head = _head(path)
    if not (head.startswith(_TABLES) or _FINDING.match(head)):
        raise _UnrecognizedFile("not an experiment table")


_RUN_FILE_CHECKS: Final[dict[str, Callable[[Path], set[str] | None]]] = {
    REPORT_FILE: _check_report,
    EVENTS_FILE: _check_events,
    PRICES_FILE: _check_svg,
    RACE_FILE: _check_race,
    RACE_PLOT_FILE: _check_svg,
    JOURNAL_FILE: _check_journal,
    TRIALS_FILE: _check_csv,
    CURVES_FILE: _check_csv,
    PROCESSES_FILE: _check_csv,
    RECEIPTS_FILE: _check_signed,
    SUMMARY_FILE: _check_signed,
}
_FILE_CHECKS: Final[dict[str, Callable[[Path], set[str] | None]]] = {
    **_RUN_FILE_CHECKS,
    "figures.json": _check_lab_results,
    "table.md": _check_table,
    "figure.svg": _check_svg,
    "ratio.svg": _check_svg,
    "purses.svg": _check_svg,
}
