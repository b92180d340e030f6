"""File locations inside the node image, and the records that its services exchange there."""

from __future__ import annotations

from pathlib import Path
from typing import Final, Literal, NamedTuple, Self, TypeVar

import msgspec

from maxwell.errors import MaxwellError
from maxwell.util.user_file_io import put_file, read_file

USER: Final = "maxwell"
CONFIG_FILE: Final = "maxwell.toml"
RECORD_BYTES_MAX: Final = 8 << 20
"""Twice the size limit of the configuration file, from which the largest record is derived."""

Record = TypeVar("Record")
SchedulerChoice = Literal["auto", "kernel", "freezer"]


class Layout(NamedTuple):
    """The paths that the image's units set up, below `root`."""

    root: Path = Path("/")

    @property
    def config(self) -> Path:
        """The operator's configuration file."""
        return self.root / "boot" / CONFIG_FILE

    @property
    def state_partition(self) -> Path:
        """The mount point of the state partition."""
        return self.root / "var"

    @property
    def state(self) -> Path:
        """The daemon's state directory."""
        return self.root / "var/lib/maxwell"

    @property
    def last_boot(self) -> Path:
        """The previous boot's name, limit and cluster. Only root can change this file."""
        return self.root / "var/lib/maxwell-setup/last-boot.json"

    @property
    def setup_directory(self) -> Path:
        """The output of boot setup. Only root can write to this directory."""
        return self.root / "run/maxwell-setup"

    @property
    def settings(self) -> Path:
        """The `Settings` of this boot."""
        return self.setup_directory / "settings.json"

    @property
    def setup_failure(self) -> Path:
        """The `Failure` that stopped boot setup."""
        return self.setup_directory / "failure.json"

    @property
    def daemon_failure(self) -> Path:
        """The `Failure` that last stopped the daemon."""
        return self.root / "run/maxwell/failure.json"

    @property
    def scheduler_failure(self) -> Path:
        """The `Failure` that made the node fall back to the freezer."""
        return self.root / "run/maxwell/scheduler-failure.json"


class Settings(msgspec.Struct, frozen=True, kw_only=True):
    """The validated configuration of one boot."""

    name: str
    port: int
    scheduler: SchedulerChoice
    options: tuple[str, ...]
    """Arguments for `maxwell up`, except `--scheduler`."""
    environment: dict[str, str]
    token: str = ""
    """The API token from the configuration file; empty to use a generated one."""
    show_token: bool = False
    limit: str = ""
    """The power cap or budget for display; empty if there is none."""
    cluster: str = ""
    """The cluster's URLs without credentials; empty for a standalone node."""


class Problem(msgspec.Struct, frozen=True):
    """An error to show on the console."""

    code: str
    message: str
    hint: str = ""


class Failure(msgspec.Struct, frozen=True):
    """The errors that stopped a service."""

    problems: tuple[Problem, ...]

    @classmethod
    def from_exception(cls, error: Exception) -> Self:
        """Describes an exception, including the related errors of a `MaxwellError`."""
        if not isinstance(error, MaxwellError):
            return cls((Problem("MX1900", f"{type(error).__name__}: {error}"),))
        errors = (error, *error.more)
        return cls(tuple(Problem(e.code, _encodable(e.message), e.hint or "") for e in errors))


def read_record(path: Path, kind: type[Record]) -> Record | None:
    """Returns the record in a JSON file, or None if the file is missing or invalid."""
    try:
        return msgspec.json.decode(read_file(path, RECORD_BYTES_MAX), type=kind)
    except (OSError, ValueError, msgspec.MsgspecError):
        return None


def write_record(path: Path, record: msgspec.Struct) -> None:
    """Atomically writes a record with mode 0600 and flushes it to disk."""
    put_file(path, msgspec.json.encode(record), secret=True)


def _encodable(text: str) -> str:
    return text.encode(errors="backslashreplace").decode()
