"""Compares the files of a batch's run directory with the list that its node signed.

The directory is untrusted. Only the regular files that a walk finds are opened, so neither a link
nor a path in the list can lead outside it.
"""

from __future__ import annotations

import os
import stat
from hashlib import sha256
from typing import TYPE_CHECKING, Final, Self

from maxwell.errors import BadReceipt, ConfigError
from maxwell.market.receipts.score_statement import SCORE_BYTES_MAX, SignedFile, read_score
from maxwell.records.export_files import (
    COMPARISON_PLOT_FILE,
    RESULTS_FILE,
    SCORE_FILE,
    SOLVED_PLOT_FILE,
)
from maxwell.records.run_directory import HISTORY_FILE, NODE_DIR, RECORDS_DIR, SAVED_DIR
from maxwell.util.printable_text import encodable

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence
    from pathlib import Path

    from maxwell.market.receipts.score_statement import ScoreStatement
    from maxwell.records.run_files import RunFiles

RECORDS_PATH: Final = f"{NODE_DIR}/{RECORDS_DIR}"
NODE_PATHS: Final = (f"{NODE_DIR}/logs", RECORDS_PATH)
COVERED_PATHS: Final = (
    HISTORY_FILE, RESULTS_FILE, SOLVED_PLOT_FILE, COMPARISON_PLOT_FILE, SAVED_DIR, *NODE_PATHS,
)  # fmt: skip
"""Every file at or below these paths must be signed, unless its name starts with a dot."""
MISMATCH_CODE: Final = "MX1613"
_CHUNK_BYTES: Final = 1 << 16


class ChangedFile(BadReceipt):
    """A file that is not as it was signed."""

    path: str = ""

    @classmethod
    def at(cls, path: str, problem: str) -> Self:
        """Returns the error for a path, whose `problem` completes a sentence."""
        error = cls(f"{encodable(path)} {problem}", code=MISMATCH_CODE)
        error.path = path
        return error


def read_score_file(files: RunFiles) -> ScoreStatement | None:
    """Verifies a run's statement with the key that it contains; returns None if it has none.

    Raises:
        BadReceipt: it is unreadable or invalid.
    """
    try:
        data = files.read(SCORE_FILE, SCORE_BYTES_MAX)
    except ConfigError as error:
        raise BadReceipt(error.message, code="MX1602") from error
    return None if data is None else read_score(data, what=SCORE_FILE)


def check_files(files: RunFiles, signed: Sequence[SignedFile], roots: Iterable[str]) -> None:
    """Raises `ChangedFile` for the first file below `roots` that was removed, added or changed."""
    found = set(files_below(files.path, roots))
    for file in signed:
        if file.path not in found:
            raise ChangedFile.at(file.path, "is missing")
    if added := found.difference(file.path for file in signed):
        raise ChangedFile.at(min(added), "was added after the score was signed")
    for file in signed:
        try:
            actual = describe_file(files, file.path, bytes_max=file.size)
        except (ConfigError, OSError) as error:
            raise ChangedFile.at(file.path, f"cannot be checked: {error}") from error
        if actual != file:
            raise ChangedFile.at(file.path, "has changed since the score was signed")


def files_below(directory: Path, roots: Iterable[str]) -> Iterator[str]:
    """Yields the regular files at or below some relative paths. Any other is a `ChangedFile`."""
    if (directory / NODE_DIR).is_symlink():
        raise ChangedFile.at(NODE_DIR, "is a symbolic link")
    pending = list(roots)
    while pending:
        path = pending.pop()
        try:
            mode = os.lstat(f"{directory}/{path}").st_mode
            names = os.listdir(f"{directory}/{path}") if stat.S_ISDIR(mode) else None
        except FileNotFoundError:
            continue
        except OSError as error:
            raise ChangedFile.at(path, f"cannot be read: {error.strerror}") from error
        if names is not None:
            # File managers add files such as `.DS_Store`, which nothing reads.
            pending += [f"{path}/{name}" for name in names if not name.startswith(".")]
        elif stat.S_ISREG(mode):
            yield path
        else:
            raise ChangedFile.at(path, "is not a regular file")


def describe_file(files: RunFiles, path: str, *, bytes_max: int | None = None) -> SignedFile:
    """Hashes a file, or raises `ConfigError` or `OSError`. Stops soon after `bytes_max`."""
    digest, size = sha256(), 0
    with files.require(path) as file:
        while chunk := file.read(_CHUNK_BYTES):
            digest.update(chunk)
            size += len(chunk)
            if bytes_max is not None and size > bytes_max:
                break
    return SignedFile(path, size, digest.digest())


def other_paths(directory: Path, checked: Iterable[str]) -> list[str]:
    """Returns the entries of a run directory and of its `node` that are not among `checked`."""
    paths: list[str] = []
    for prefix in ("", f"{NODE_DIR}/"):
        try:
            paths += sorted(prefix + name for name in os.listdir(directory / prefix))
        except OSError:
            continue
    omitted = {NODE_DIR, *checked}
    return [encodable(path) for path in paths if path not in omitted]
