"""Starts the API process with its listening sockets and restarts it if it dies.

While 64 MiB of replies are unsent, the engine takes no further requests. It restarts the API
process only if that process then reads nothing for a minute or falls 2 GiB behind, and logs why. A
reply above 1 GiB is replaced by an error.
"""

from __future__ import annotations

import logging
import os
import socket
import subprocess
import sys
import threading
from contextlib import suppress
from typing import TYPE_CHECKING, Final
from urllib.parse import quote

import msgspec

from maxwell.energy.core_power import CORE_POWER_VARIABLE, default_core_power
from maxwell.engine.core.temp_dirs import child_environment
from maxwell.errors import ConfigError
from maxwell.node.http.bind_address import BACKLOG
from maxwell.node.http.key_port import KeyPort
from maxwell.node.http.listeners import Listeners
from maxwell.node.rpc.channel import RpcChannel
from maxwell.node.rpc.messages import Ready, RpcRequest
from maxwell.node.storage.grant_files import free_grant_files
from maxwell.node.storage.uploads import CLUSTER_KEY_FILE, UploadStore
from maxwell.node.storage.work_directories import WorkDirectories
from maxwell.records.api.auth_token import load_or_create_token
from maxwell.records.api.state_dir import (
    CLUSTER_VARIABLE,
    E2B_ENV_FILE,
    TOKEN_VARIABLE,
    UPLOADS_DIR,
    ConnectionInfo,
)
from maxwell.util.child_process import wait_or_kill
from maxwell.util.clock import SYSTEM_CLOCK
from maxwell.util.file_trees.directory_quota import WORK_DIRECTORIES_DIR
from maxwell.util.user_file_io import put_file

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping

    from maxwell.config import ProcessConfig
    from maxwell.records.api.state_dir import StateDirectory
    from maxwell.util.clock import Clock

SWEEP_INTERVAL_S: Final = 600
RESTART_DELAY_S: Final = 1.0
"""Minimum interval between restarts of the API process."""
STALL_TIMEOUT_S: Final = 60
"""How long the API process may read nothing from a congested channel."""

_log = logging.getLogger(__name__)


class ApiProcess:
    """Supervises the API process, which serves clients and reaches the engine over `channel`.

    Args:
        listeners: the TCP listeners, a loopback port for the web UI, or None for no TCP listener.
        cluster: cluster settings, in the format of `maxwell.cluster.core.config.ClusterConfig`.

    Raises:
        ConfigError: MX1000 if a port is in use.
    """

    def __init__(
        self,
        state: StateDirectory,
        listeners: Listeners | int | None,
        cluster: Mapping[str, object] | None = None,
        clock: Clock = SYSTEM_CLOCK,
    ) -> None:
        self._clock = clock
        self._state = state
        self._cluster = cluster
        self._listeners = listeners if isinstance(listeners, Listeners) else Listeners(listeners)
        self._token = load_or_create_token(state.token)
        self._listeners.open(state.path)
        self._write_e2b_variables()
        self._socket = socket.socket(socket.AF_UNIX)
        self._socket.bind(str(state.socket))
        # No race: clients cannot connect before `listen`.
        state.socket.chmod(0o600)
        self._socket.listen(BACKLOG)
        self.uploads: Final = UploadStore(state.path / UPLOADS_DIR, clock)
        if (state.path / CLUSTER_KEY_FILE).exists():
            self.uploads.migrate_pins()
        self._sweep_at_s = 0.0
        parent_end, child_end = socket.socketpair()
        self.channel: Final[RpcChannel[RpcRequest]] = RpcChannel(parent_end, RpcRequest, holds=True)
        self._start(child_end)

    def _write_e2b_variables(self) -> None:
        path = self._state.runtime / E2B_ENV_FILE
        if not (url := self._listeners.e2b_url):
            path.unlink(missing_ok=True)
            return
        from maxwell.node.e2b.keys import client_variables, issue_key

        text = client_variables(url, issue_key(self._token)).encode()
        with suppress(OSError):
            if path.read_bytes() == text:
                return  # A node must start on a full disk.
        try:
            put_file(path, text, secret=True)
        except OSError as error:
            raise ConfigError(f"failed to write {path}: {error.strerror}") from error

    def _start(self, child_end: socket.socket) -> None:
        self._started_s = self._progressed_s = self._clock.monotonic_s()
        listeners = self._listeners
        keys = KeyPort(self._state.path).bound  # Calls must not be refused once the node is ready.
        listening = [
            listener
            for listener in (
                self._socket,
                listeners.loopback,
                listeners.remote,
                listeners.e2b,
                keys,
            )
            if listener is not None
        ]
        config = {
            "link": child_end.fileno(),
            "socket": self._socket.fileno(),
            "tcp": None if listeners.loopback is None else listeners.loopback.fileno(),
            "outside": listeners.remote_config,
            "e2b": listeners.e2b_config,
            "keys": keys and keys.fileno(),
            "logs": str(self._state.logs),
            "token": str(self._state.token),
        }
        # Pass secrets in the environment, because command lines are world-readable.
        environ = {**child_environment(), TOKEN_VARIABLE: self._token}
        # The API process prices rewards such as `pays = "2x"`, so it needs the node's core power.
        environ[CORE_POWER_VARIABLE] = f"{default_core_power().power_mw} mW"
        if self._cluster is not None:
            environ[CLUSTER_VARIABLE] = msgspec.json.encode(self._cluster).decode()
        self._process = subprocess.Popen(  # noqa: S603 - runs our own module
            [
                sys.executable,
                "-P",
                "-m",
                "maxwell.cli.api_server_main",
                msgspec.json.encode(config).decode(),
            ],
            pass_fds=[child_end.fileno(), *(listener.fileno() for listener in listening)],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            env=environ,
            process_group=0,
        )
        child_end.close()
        if keys is not None:
            keys.close()

    def announce_ready(self) -> str | None:
        """Publishes the connection file and returns the web UI's URL, including the token."""
        url = self._listeners.url
        self.channel.put(Ready(), force=True)
        self._state.write_connection_info(
            ConnectionInfo(pid=os.getpid(), url=url, token=self._token)
        )
        return f"{url}?token={quote(self._token, safe='')}" if url else None

    def sweep_uploads(self, processes: Iterable[ProcessConfig]) -> None:
        """Deletes unused uploads, at most once every `SWEEP_INTERVAL_S` seconds.

        `processes` lists all running, pending and restarting processes, and is read only when a
        sweep is due.
        """
        now_s = self._clock.monotonic_s()
        if now_s < self._sweep_at_s:
            return
        self._sweep_at_s = now_s + SWEEP_INTERVAL_S
        processes = list(processes)
        digests = self.uploads.digests_of(processes)
        directories = WorkDirectories(self._state.path / WORK_DIRECTORIES_DIR, self._clock)
        in_use = {process.directory_id for process in processes}
        # Deleting large files would block the engine loop.
        with suppress(RuntimeError):  # At the process limit, the next sweep does the work.
            threading.Thread(target=self.uploads.sweep, args=(digests,)).start()
            threading.Thread(target=_sweep_vm_files, args=(directories, in_use)).start()

    def free_grants(self, grant_ids: Collection[str]) -> None:
        """Deletes the files of grants that have ended, in the background."""
        with suppress(RuntimeError):  # At the process limit, they expire as unused files do.
            arguments = (self._state.path, grant_ids, self._clock)
            threading.Thread(target=free_grant_files, args=arguments).start()

    def flush(self) -> None:
        """Sends queued messages to the API process, and disconnects it if it has stalled."""
        channel, now_s = self.channel, self._clock.monotonic_s()
        sent_bytes = channel.sent_bytes
        if channel.wants_write:
            channel.flush()
        if not channel.is_congested or channel.sent_bytes > sent_bytes:
            self._progressed_s = now_s
        elif channel.is_open and now_s - self._progressed_s >= STALL_TIMEOUT_S:
            channel.abandon(f"it is congested, and nothing was read for {STALL_TIMEOUT_S} s")

    @property
    def needs_restart(self) -> bool:
        """Whether the API process has disconnected and is due for a restart."""
        return (
            not self.channel.is_open
            and self._clock.monotonic_s() - self._started_s >= RESTART_DELAY_S
        )

    def restart(self) -> None:
        """Restarts the API process. Clients must reconnect."""
        self._process.kill()
        _log.warning("restarting the API process, whose status was %d", self._process.wait())
        self.channel.close()
        parent_end, child_end = socket.socketpair()
        self.channel.reconnect(parent_end)
        self._start(child_end)
        self.channel.put(Ready(), force=True)

    def close(self) -> None:
        """Stops the API process, which notifies clients. Uncommitted messages are dropped."""
        self.channel.flush()
        self.channel.close()
        self._socket.close()
        self._listeners.close()
        wait_or_kill(self._process, timeout_s=5)


def _sweep_vm_files(directories: WorkDirectories, in_use: set[str]) -> None:
    """Expires kept disks, and the uploaded directories that no job or kept disk needs."""
    from maxwell.runtimes.vm.kept_disks import expire_disks, kept_disks

    expire_disks()
    directories.sweep(in_use | {disk.owner.upload for disk in kept_disks()})
