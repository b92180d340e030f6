"""Starts the API process with its listening sockets and restarts it if it dies."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import threading
import time
from typing import TYPE_CHECKING, Final
from urllib.parse import quote

import msgspec

from maxwell.node.place import child_environment
from maxwell.serve.doors import Doors
from maxwell.serve.link import Link
from maxwell.serve.listen import BACKLOG
from maxwell.serve.state import CLUSTER_VARIABLE, TOKEN_VARIABLE, Card
from maxwell.serve.tokens import TOKEN_FILE, own_token
from maxwell.serve.uploads import CLUSTER_KEY_FILE, FOLDER, Uploads
from maxwell.serve.verbs import Question, Ready

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from maxwell.config import ProcessConfig
    from maxwell.serve.state import StateFolder

SWEEP_S: Final = 600
REVIVE_S: Final = 1.0
"""Minimum interval between restarts of the API process."""


class HttpChild:
    """Supervises the API process, which serves clients and reaches the engine over `link`.

    Args:
        state: the state directory.
        doors: the TCP listeners, a loopback port for the web UI, or None for no TCP listener.
        cluster: cluster settings, in the format of `maxwell.cluster.member.Joined`.

    Raises:
        ConfigError: MX1000 if a port is in use.
    """

    def __init__(
        self,
        state: StateFolder,
        doors: Doors | int | None,
        cluster: Mapping[str, object] | None = None,
    ) -> None:
        self._state = state
        self._cluster = cluster
        self._doors = doors if isinstance(doors, Doors) else Doors(doors)
        self._token = own_token(state.path / TOKEN_FILE)
        self._doors.open(state.path)
        self._socket = socket.socket(socket.AF_UNIX)
        self._socket.bind(str(state.socket))
        # No race: clients cannot connect before `listen`.
        state.socket.chmod(0o600)
        self._socket.listen(BACKLOG)
        self.uploads: Final = Uploads(state.path / FOLDER)
        if (state.path / CLUSTER_KEY_FILE).exists():
            self.uploads.migrate_pins()
        self._sweep_at_s = 0.0
        ours, theirs = socket.socketpair()
        self.link: Final[Link[Question]] = Link(ours, Question, holds=True)
        self._start(theirs)

    def _start(self, theirs: socket.socket) -> None:
        self._started_s = time.monotonic()
        doors = self._doors
        listening = [door for door in (self._socket, doors.page, doors.outside) if door is not None]
        config = {
            "link": theirs.fileno(),
            "socket": self._socket.fileno(),
            "tcp": None if doors.page is None else doors.page.fileno(),
            "outside": doors.setup,
            "logs": str(self._state.logs),
            "token": str(self._state.path / TOKEN_FILE),
        }
        joined: dict[str, str] = {}
        if self._cluster is not None:
            joined[CLUSTER_VARIABLE] = msgspec.json.encode(self._cluster).decode()
        self._process = subprocess.Popen(  # noqa: S603 - runs our own module
            [sys.executable, "-P", "-m", "maxwell.serve.web", msgspec.json.encode(config).decode()],
            pass_fds=[theirs.fileno(), *(door.fileno() for door in listening)],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            # Pass secrets in the environment, because command lines are world-readable.
            env={**child_environment(), TOKEN_VARIABLE: self._token, **joined},
            process_group=0,
        )
        theirs.close()

    def begin(self) -> str | None:
        """Publishes the connection file and returns the web UI's URL, including the token."""
        url = self._doors.url
        self.link.put(Ready(), at_once=True)
        self._state.write_card(Card(pid=os.getpid(), url=url, token=self._token))
        return f"{url}?token={quote(self._token, safe='')}" if url else None

    def keep(self, processes: Iterable[ProcessConfig]) -> None:
        """Deletes unused uploads, at most once every `SWEEP_S` seconds.

        `processes` lists all running, pending and restarting processes, and is read only when a
        sweep is due.
        """
        now_s = time.monotonic()
        if now_s < self._sweep_at_s:
            return
        self._sweep_at_s = now_s + SWEEP_S
        digests = self.uploads.digests_of(processes)
        # Deleting large files would block the engine loop.
        threading.Thread(target=self.uploads.keep, args=(digests,)).start()

    def flush(self) -> None:
        """Sends queued messages to the API process."""
        if self.link.wants_write:
            self.link.flush()

    @property
    def is_lost(self) -> bool:
        """Whether the API process has died and its restart delay has passed."""
        return not self.link.is_open and time.monotonic() - self._started_s >= REVIVE_S

    def revive(self) -> None:
        """Restarts the API process. Clients must reconnect."""
        self._process.kill()
        self._process.wait()
        self.link.close()
        ours, theirs = socket.socketpair()
        self.link.renew(ours)
        self._start(theirs)
        self.link.put(Ready(), at_once=True)

    def close(self) -> None:
        """Stops the API process, which notifies clients. Uncommitted messages are dropped."""
        self.link.flush()
        self.link.close()
        self._socket.close()
        self._doors.close()
        try:
            self._process.wait(timeout=5)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
