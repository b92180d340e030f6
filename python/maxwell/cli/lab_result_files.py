"""Writes experiment results without overwriting unrelated files."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping
    from pathlib import Path


def prepare_directory(directory: Path, names: Iterable[str]) -> None:
    """Creates and checks the output directory before a long experiment starts.

    Raises:
        ConfigError: MX1020 if an unrelated file would be overwritten; MX1002 if the directory
            cannot be created.
    """
    from maxwell.records.generated_file_detection import check_files

    try:
        directory.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigError(
            f"failed to create directory {directory}: {error.strerror}",
            code="MX1002",
            hint="choose a writable directory",
        ) from error
    check_files(directory, names, what="cannot write the results")


def save_files(directory: Path, files: Mapping[str, bytes]) -> None:
    """Writes result files, and keeps earlier results in `earlier-N`.

    Raises:
        ConfigError: MX1020 if an unrelated file would be overwritten; MX1002 if a write fails.
    """
    from maxwell.records.run_directory import last_earlier_number
    from maxwell.util.user_file_io import write_file

    prepare_directory(directory, files)
    try:
        earlier = directory / f"earlier-{last_earlier_number(directory) + 1}"
        for name in files:
            if (path := directory / name).is_file() and path.stat().st_size:
                earlier.mkdir(exist_ok=True)
                (earlier / name).write_bytes(path.read_bytes())
        for name, data in files.items():
            write_file(directory / name, data)
    except OSError as error:
        raise ConfigError(
            f"failed to write to {directory}: {error.strerror}",
            code="MX1002",
            hint="choose a writable directory",
        ) from error


def results_json(data: object) -> str:
    """Returns the indented JSON that an experiment prints and saves."""
    import msgspec

    return msgspec.json.format(msgspec.json.encode(data), indent=2).decode() + "\n"
