"""File locations inside the node image, and the records that its services exchange there."""

from __future__ import annotations

from pathlib import Path
from typing import Final, Literal, NamedTuple, Self

import msgspec

from maxwell.errors import MaxwellError
from maxwell.util.printable_text import encodable
from maxwell.util.user_file_io import put_file, read_file

USER: Final = "maxwell"
CONFIG_FILE: Final = "maxwell.toml"
RECORD_BYTES_MAX: Final = 8 << 20
"""Twice the size limit of the configuration file, from which the largest record is derived."""

SchedulerChoice = Literal["auto", "kernel", "freezer"]


class Layout(NamedTuple):
    """The paths that the image's units set up, below `root`."""

    root: Path = Path("/")

    @property
    def config(self) -> Path:
        return self.root / "boot" / CONFIG_FILE

    @property
    def state_partition(self) -> Path:
        return self.root / "var"

    @property
    def state(self) -> Path:
        """The daemon's state directory."""
        return self.root / "var/lib/maxwell"

    @property
    def last_boot(self) -> Path:
        """The previous boot's settings. Only root can read or change this file."""
        return self.root / "var/lib/maxwell-setup/last-boot.json"

    @property
    def ssh_host_key(self) -> Path:
        """The SSH server's private key. Only root can read or change this file."""
        return self.last_boot.with_name("ssh_host_ed25519_key")

    @property
    def ssh_directory(self) -> Path:
        """The SSH server's files for this boot. Only root can open this directory."""
        return self.root / "run/maxwell-ssh"

    @property
    def systemd_directory(self) -> Path:
        """The configuration of systemd's services for this boot."""
        return self.root / "run/systemd"

    @property
    def setup_directory(self) -> Path:
        """The output of boot setup. Only root can write to this directory."""
        return self.root / "run/maxwell-setup"

    @property
    def settings(self) -> Path:
        return self.setup_directory / "settings.json"

    @property
    def host_status(self) -> Path:
        return self.setup_directory / "host.json"

    @property
    def setup_failure(self) -> Path:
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
    warnings: tuple[Problem, ...] = ()
    limit: str = ""
    """The power cap or budget for display; empty if there is none."""
    cluster: str = ""
    """The cluster's URLs without credentials; empty for a standalone node."""
    listen: str = ""
    """The API's address as in a URL; empty for all addresses."""


class HostSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The validated settings of the network, SSH and the serial console."""

    ssh_keys: tuple[str, ...] = ()
    console: str = "ttyS0"
    interface: str = ""
    """A name or a MAC address; empty for all wired ports."""
    addresses: tuple[str, ...] = ()
    """Static addresses with their prefix lengths; empty for DHCP."""
    gateways: tuple[str, ...] = ()
    dns: tuple[str, ...] = ()
    ntp: tuple[str, ...] = ()
    network_files: dict[str, str] = {}
    """The text of the operator's networkd files, by name."""


class Problem(msgspec.Struct, frozen=True):
    """An error to show on the console."""

    code: str
    message: str
    hint: str = ""


class HostStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The result of applying `HostSettings`, for the console."""

    ssh_fingerprint: str
    """Empty if SSH is off."""
    console: str
    addresses: tuple[str, ...]
    is_previous: bool
    """Whether the last valid configuration applies instead of the current one."""
    problems: tuple[Problem, ...]


class Failure(msgspec.Struct, frozen=True):
    """The errors that stopped a service."""

    problems: tuple[Problem, ...]

    @classmethod
    def from_exception(cls, error: Exception) -> Self:
        """Describes an exception, including the related errors of a `MaxwellError`."""
        if not isinstance(error, MaxwellError):
            return cls((Problem("MX1900", f"{type(error).__name__}: {error}"),))
        errors = (error, *error.more)
        return cls(tuple(Problem(e.code, encodable(e.message), e.hint or "") for e in errors))


def read_record[Record](path: Path, kind: type[Record]) -> Record | None:
    """Returns the record in a JSON file, or None if the file is missing or invalid."""
    try:
        return msgspec.json.decode(read_file(path, RECORD_BYTES_MAX), type=kind)
    except OSError, ValueError, msgspec.MsgspecError:
        return None


def write_record(path: Path, record: msgspec.Struct) -> None:
    """Atomically writes a record with mode 0600 and flushes it to disk."""
    put_file(path, msgspec.json.encode(record), secret=True)
