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
from maxwell.records.folder import (
    EVENTS_FILE,
    OUTPUT_FOLDER,
    PRICES_FILE,
    PROCESSES_FILE,
    RECEIPTS_FILE,
    REPORT_FILE,
    SHEET_BEGIN,
    SUMMARY_FILE,
    file_name,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from pathlib import Path

HEAD_BYTES: Final = 4_096
"""Number of leading bytes read to identify a file."""
EVENT_BYTES_MAX: Final = 16 << 20
REPORT_BYTES_MAX: Final = 1 << 30
NAMED_MAX: Final = 3
"""Maximum number of files listed in an error message; the rest are only counted."""

_EVENTS_BEGIN: Final = re.compile(
    rb'\{"event":"run_started","t_ns":"0","schema":"maxwell\.events/[0-9]+"'
)
_SIGNED: Final = b"\xd2\x84\x4d\xa2\x01\x27\x04\x48"
"""Prefix of a node's COSE_Sign1 message: the tag, then the algorithm and key ID headers."""
_PICTURE: Final = b"<dc:title>Maxwell</dc:title>"
_TABLES: Final = (b"| leeches per scientist | kind | against |", b"| seed | guest | outcome |")
_FINDING: Final = re.compile(rb"\|  \|[^\n]+\|\n\| --- \|.+^Limits:$", re.DOTALL | re.MULTILINE)
_DRAFT: Final = re.compile(
    r"\.maxwell-[0-9]+-[0-9a-f]{8}|\.(report\.json|summary\.cbor)\.[0-9]+|\.prices\.svg\.partial"
)
"""Matches temporary files left by a run that was killed during a write."""


class _Named(msgspec.Struct):
    name: str


class _Report(msgspec.Struct):
    schema: str
    processes: list[_Named]


class _Started(msgspec.Struct):
    fleet: list[str]


class _Figures(msgspec.Struct):
    schema: str


class _NotOurs(Exception):
    """Raised, with the reason, for a file that Maxwell did not write."""


def run_files(folder: Path) -> list[Path]:
    """Lists a previous run's files and checks that the directory contains nothing else.

    Accepts finished, interrupted and killed runs, including those that left only empty files.

    Raises:
        ConfigError: MX1020 if the directory contains unrecognized files or files from two runs.
        OSError: the directory cannot be read.
    """
    strangers: dict[str, str] = {}
    found: list[Path] = []
    fleets: dict[str, set[str]] = {}
    for entry in sorted(folder.iterdir()):
        if entry.name == OUTPUT_FOLDER:
            continue
        try:
            fleet = _judge_of_run(entry)
        except _NotOurs as why:
            strangers[entry.name] = str(why)
            continue
        found.append(entry)
        if fleet is not None:
            fleets[entry.name] = fleet
    _check_together(folder, found, fleets, strangers)
    names = {
        f"{file_name(process)}.{stream}"
        for fleet in fleets.values()
        for process in fleet
        for stream in ("stdout", "stderr")
    }
    output = folder / OUTPUT_FOLDER
    if output.is_symlink() or (output.exists() and not output.is_dir()):
        strangers[OUTPUT_FOLDER] = "no folder of a run"
    elif output.is_dir():
        for entry in sorted(output.iterdir()):
            if entry.name in names and _is_regular(entry):
                found.append(entry)
            else:
                strangers[f"{OUTPUT_FOLDER}/{entry.name}"] = "of no process of the run"
    if strangers:
        refuse(folder, strangers, what="more than a run folder" if names else "not a run folder")
    return found


def check_files(folder: Path, names: Iterable[str], *, what: str) -> None:
    """Checks that writing the named files would not overwrite user files.

    Raises:
        ConfigError: MX1020 if one of them exists and Maxwell did not write it.
    """
    strangers: dict[str, str] = {}
    for name in names:
        path = folder / name
        try:
            # Special files, such as pipes, are written to and not replaced.
            if path.is_file() and path.stat().st_size:
                _JUDGES[name](path)
        except _NotOurs as why:
            strangers[name] = str(why)
        except OSError as error:
            strangers[name] = f"cannot be read: {error.strerror}"
    if strangers:
        refuse(folder, strangers, what=what)


def refuse(folder: Path, strangers: dict[str, str], *, what: str) -> NoReturn:
    """Raises an error that lists the unrecognized files in a directory.

    Raises:
        ConfigError: MX1020, always.
    """
    shown = [f"{name!r} ({why})" for name, why in list(strangers.items())[:NAMED_MAX]]
    more = len(strangers) - len(shown)
    listed = ", ".join(shown) + (f" and {more:,} more" if more else "")
    raise ConfigError(
        f"{what}: {folder} holds {listed}",
        code="MX1020",
        hint="nothing was changed; move your files away, or choose a new or empty folder with "
        "`--out`",
    )


def _check_together(
    folder: Path, found: list[Path], fleets: dict[str, set[str]], strangers: dict[str, str]
) -> None:
    """Adds to `strangers` the files that do not belong to the same run as the event log."""
    filled = [path.name for path in found if path.stat().st_size]
    if filled and not (folder / EVENTS_FILE).exists():
        strangers.update(dict.fromkeys(filled, "without the events of its run"))
    events, report = fleets.get(EVENTS_FILE), fleets.get(REPORT_FILE)
    if events and report is not None and events != report:
        strangers[REPORT_FILE] = f"of another run than {EVENTS_FILE}"


def _judge_of_run(path: Path) -> set[str] | None:
    """Validates a run file and returns the process names in it, or None if it lists none.

    Raises:
        _NotOurs: the file was not written by a run.
    """
    judge = _OF_A_RUN.get(path.name)
    if judge is None and not _DRAFT.fullmatch(path.name):
        raise _NotOurs("no file of a run")
    if path.is_symlink():
        raise _NotOurs("a link, which no run makes")
    if not _is_regular(path):
        raise _NotOurs("no regular file")
    # A run killed at startup leaves empty files.
    return judge(path) if judge is not None and path.stat().st_size else None


def _is_regular(path: Path) -> bool:
    return stat.S_ISREG(path.lstat().st_mode)


def _head(path: Path, size: int = HEAD_BYTES) -> bytes:
    with path.open("rb") as file:
        return file.read(size)


def _judge_events(path: Path) -> set[str] | None:
    if not _EVENTS_BEGIN.match(_head(path)):
        raise _NotOurs("its first event is no run's")
    with path.open("rb") as file:
        line = file.readline(EVENT_BYTES_MAX)
    try:
        return set(msgspec.json.decode(line, type=_Started).fleet)
    except msgspec.MsgspecError:
        # A partial first line means that the run was killed before any process started.
        if line.endswith(b"\n"):
            raise _NotOurs("its first event is damaged") from None
        return set()


def _judge_report(path: Path) -> set[str] | None:
    try:
        report = msgspec.json.decode(_head(path, REPORT_BYTES_MAX), type=_Report)
    except (msgspec.MsgspecError, ValueError):
        raise _NotOurs("no report of a run") from None
    if not report.schema.startswith("maxwell.report/"):
        raise _NotOurs(f"a report of schema {report.schema!r}")
    return {process.name for process in report.processes}


def _judge_figures(path: Path) -> None:
    try:
        figures = msgspec.json.decode(_head(path, REPORT_BYTES_MAX), type=_Figures)
    except (msgspec.MsgspecError, ValueError):
        raise _NotOurs("no figures of an experiment") from None
    if not figures.schema.startswith("maxwell.lab."):
        raise _NotOurs(f"figures of schema {figures.schema!r}")


def _judge_signed(path: Path) -> None:
    if _SIGNED not in _head(path, 24):
        raise _NotOurs("nothing that a node signed")


def _judge_picture(path: Path) -> None:
    if _PICTURE not in _head(path):
        raise _NotOurs("no picture of Maxwell's")


def _judge_sheet(path: Path) -> None:
    if not _head(path).startswith(SHEET_BEGIN):
        raise _NotOurs("no table of a run's processes")


def _judge_table(path: Path) -> None:
    head = _head(path)
    if not (head.startswith(_TABLES) or _FINDING.match(head)):
        raise _NotOurs("no table of an experiment")


_OF_A_RUN: Final[dict[str, Callable[[Path], set[str] | None]]] = {
    REPORT_FILE: _judge_report,
    EVENTS_FILE: _judge_events,
    PRICES_FILE: _judge_picture,
    PROCESSES_FILE: _judge_sheet,
    RECEIPTS_FILE: _judge_signed,
    SUMMARY_FILE: _judge_signed,
}
_JUDGES: Final[dict[str, Callable[[Path], set[str] | None]]] = {
    **_OF_A_RUN,
    "figures.json": _judge_figures,
    "table.md": _judge_table,
    "figure.svg": _judge_picture,
    "ratio.svg": _judge_picture,
    "purses.svg": _judge_picture,
}
