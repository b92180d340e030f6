"""Locates and locks a node's state directory.

The directory holds the Unix socket (`node.sock`), the web UI's URL and token (`node.json`), a lock
held while the daemon runs, and process logs (`logs`). The node of a run keeps its socket and its
credentials in a separate *runtime directory*, because its state is part of the run directory.
"""

from __future__ import annotations

import fcntl
import os
import stat
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.errors import ConfigError, NodeError
from maxwell.records.api.auth_token import TOKEN_FILE
from maxwell.records.run_directory import RECORDS_DIR

if TYPE_CHECKING:
    from collections.abc import Mapping

UPLOADS_DIR: Final = "uploads"

NODE_VARIABLE: Final = "MAXWELL_NODE"
"""Environment variable that selects a node by state directory, socket or URL."""
TOKEN_LENGTH_MAX: Final = 256
"""Maximum length of an API token. Grant tokens are always longer."""
GRANT_VARIABLE: Final = "MAXWELL_GRANT"
"""Environment variable with a grant token to pay with; see `maxwell grant`."""
TOKEN_VARIABLE: Final = "MAXWELL_TOKEN"  # noqa: S105 - the variable's name
CLUSTER_VARIABLE: Final = "MAXWELL_CLUSTER"
"""Environment variable that passes cluster settings to the API process."""
SOCKET_FILE: Final = "node.sock"
CONNECTION_FILE: Final = "node.json"
LOCK_FILE: Final = "node.lock"
LOGS_DIR: Final = "logs"
DATABASE_FILE: Final = "node.db"
FENCE_FILE: Final = "node.fence"
REDO_FILE: Final = "node.redo"
LATE_USAGE_DIR: Final = "late-usage"
RESERVE_FILE: Final = "node.reserve"
OWNERS_FILE: Final = "object-owners.db"
E2B_ENV_FILE: Final = "e2b.env"
CORE_POWER_FILE: Final = "core-power.json"
SCORE_MARK_FILE: Final = "has-score"
_KNOWN_ENTRIES: Final = {
    *(SOCKET_FILE, CONNECTION_FILE, f"{CONNECTION_FILE}.new", LOCK_FILE, LOGS_DIR, RECORDS_DIR),
    *(DATABASE_FILE, f"{DATABASE_FILE}-wal", f"{DATABASE_FILE}-shm", FENCE_FILE),
    *("token", "tls.crt", "tls.key", "uploads", "cluster.key", "cluster.lives", "jobs"),
    *("uploads.pins", "uploads.grants", "uploads.swept", "cluster.drained", CORE_POWER_FILE),
    *(REDO_FILE, RESERVE_FILE, LATE_USAGE_DIR, SCORE_MARK_FILE),
}
SOCKET_PATH_BYTES_MAX: Final = 107
"""Linux's limit on the length of a Unix socket path."""


class ConnectionInfo(msgspec.Struct, frozen=True, kw_only=True):
    """Connection details that a running daemon publishes for clients."""

    pid: int
    url: str
    """The web UI's URL, without the token."""
    token: str


def default_state_dir(environ: Mapping[str, str] | None = None) -> Path:
    """Returns the user's default state directory, following the XDG convention."""
    environ = os.environ if environ is None else environ
    state = environ.get("XDG_STATE_HOME", "")
    if os.path.isabs(state):
        return Path(state) / "maxwell/node"
    home = environ.get("HOME", "")
    if os.path.isabs(home) and (os.path.isdir(home) or _can_create(Path(home))):
        return Path(home) / ".local/state/maxwell/node"
    return Path("/tmp") / f"maxwell-node-{os.getuid()}"  # noqa: S108 - see `StateDirectory`


def fits_socket_address(path: str | Path) -> bool:
    """Returns whether a path is short enough for a Unix socket.

    A node does not bind a longer one through `/proc`: sandboxes find the sockets to hide by name.
    """
    return len(os.fsencode(path)) <= SOCKET_PATH_BYTES_MAX


def _can_create(home: Path) -> bool:
    """A node creates a missing home for its key, which must not change the default directory."""
    nearest = next(path for path in (home, *home.parents) if os.path.lexists(path))
    return os.path.isdir(nearest) and os.access(nearest, os.W_OK | os.X_OK)


class StateDirectory:
    """Creates a state directory with mode 0700 and locks it for one daemon.

    Args:
        runtime: for the node of a run, an existing private directory for its socket and tokens.

    Raises:
        ConfigError: MX1000 if it cannot be created, belongs to another user or has unrelated files.
        NodeError: MX2003 if a daemon is already using it.
    """

    def __init__(self, path: Path, runtime: Path | None = None) -> None:
        self.path: Final = path.absolute()
        self.runtime: Final = (runtime or path).absolute()
        self.is_of_run: Final = runtime is not None
        try:
            self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
            status = self.path.lstat()
            if not stat.S_ISDIR(status.st_mode) or status.st_uid != os.getuid():
                raise ConfigError(
                    f"state directory {self.path} is not a directory owned by the current user",
                    hint="choose another directory with --state",
                )
            others = set(os.listdir(self.path)) - _KNOWN_ENTRIES
            is_open = status.st_mode & 0o077
            if is_open and others and not (self.path / LOCK_FILE).exists():
                raise ConfigError(
                    f"state directory contains unrelated files: {self.path / min(others)}",
                    hint="choose a new directory with --state; the daemon makes its state "
                    "directory private",
                )
            # An existing directory may be world-readable; the socket and logs must be private.
            self.path.chmod(0o700)
            self._lock = os.open(
                self.path / LOCK_FILE, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600
            )
        except OSError as error:
            raise ConfigError(
                f"failed to create the state directory {self.path}: {error.strerror}",
                hint="choose another directory with --state",
            ) from error
        if not fits_socket_address(self.socket):
            os.close(self._lock)
            raise ConfigError(
                f"state directory path is too long for a Unix socket: {self.path}",
                hint="pass --state a path of at most "
                f"{SOCKET_PATH_BYTES_MAX - len(SOCKET_FILE) - 1} bytes",
            )
        try:
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            os.close(self._lock)
            raise NodeError(
                f"a node is already running in {self.path}",
                code="MX2003",
                hint="stop it first, or use another state directory; `maxwell ps` lists its jobs",
            ) from error
        for name in (SOCKET_FILE, CONNECTION_FILE):
            (self.runtime / name).unlink(missing_ok=True)

    @property
    def socket(self) -> Path:
        return self.runtime / SOCKET_FILE

    @property
    def token(self) -> Path:
        return self.runtime / TOKEN_FILE

    @property
    def database(self) -> Path:
        return self.path / DATABASE_FILE

    @property
    def records(self) -> Path:
        """Directory of audit events and receipts."""
        return self.path / RECORDS_DIR

    @property
    def has_score(self) -> bool:
        """Whether the node belongs to a run that is saved with a signed score."""
        return (self.path / SCORE_MARK_FILE).exists()

    @property
    def logs(self) -> Path:
        return self.path / LOGS_DIR

    def write_connection_info(self, info: ConnectionInfo) -> None:
        """Atomically publishes the daemon's connection details.

        Raises:
            ConfigError: MX1000 if the directory is unwritable, as on a full disk.
        """
        temp_path = self.runtime / f"{CONNECTION_FILE}.new"
        flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC
        try:
            with open(os.open(temp_path, flags, 0o600), "wb") as file:
                file.write(msgspec.json.encode(info))
            temp_path.replace(self.runtime / CONNECTION_FILE)
        except OSError as error:
            raise ConfigError(
                f"failed to write to the state directory {self.path}: {error.strerror}",
                hint="free some disk space, or choose another directory with --state",
            ) from error

    def close(self) -> None:
        """Removes the socket and the connection file, and releases the lock."""
        credentials = (TOKEN_FILE, E2B_ENV_FILE) if self.is_of_run else ()
        with suppress(OSError):
            # The directory may have been deleted and recreated by another daemon.
            if os.path.samestat(os.fstat(self._lock), (self.path / LOCK_FILE).stat()):
                for name in (SOCKET_FILE, CONNECTION_FILE, *credentials):
                    (self.runtime / name).unlink(missing_ok=True)
        os.close(self._lock)


def read_connection_info(directory: Path) -> ConnectionInfo | None:
    """Reads a state directory's connection file; returns None if missing or invalid."""
    try:
        return msgspec.json.decode((directory / CONNECTION_FILE).read_bytes(), type=ConnectionInfo)
    except OSError, msgspec.DecodeError:
        return None
