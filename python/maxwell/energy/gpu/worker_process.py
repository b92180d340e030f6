"""Starts and kills the worker without ever waiting for it."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import threading
from contextlib import suppress
from typing import Final

import msgspec

from maxwell.energy.gpu.inventory import Card, Inventory
from maxwell.energy.gpu.readings import POLL_NS, Sample

_DECODER: Final[msgspec.json.Decoder[Inventory | Card | Sample]] = msgspec.json.Decoder(
    Inventory | Card | Sample
)


class WorkerProcess:
    """One worker. It dies with the thread that creates it."""

    def __init__(self) -> None:
        self._socket, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs:
            try:
                self._child = subprocess.Popen(  # noqa: S603
                    [
                        sys.executable,
                        "-P",
                        "-m",
                        "maxwell.energy.gpu.worker_main",
                        str(os.getpid()),
                    ],
                    stdin=theirs.fileno(),
                    # A worker stuck in the driver must not keep the caller's pipes open.
                    stdout=subprocess.DEVNULL,
                    stderr=subprocess.DEVNULL,
                    start_new_session=True,
                )
            except OSError:
                self._socket.close()
                raise
        self._socket.settimeout(POLL_NS / 2e9)
        self._watched: frozenset[str] = frozenset()

    @property
    def reaped(self) -> bool:
        return self._child.returncode is not None

    def watch(self, uuids: frozenset[str]) -> None:
        if uuids != self._watched:
            with suppress(OSError):
                self._socket.send(msgspec.json.encode(uuids), socket.MSG_NOSIGNAL)
                self._watched = uuids

    def receive(self) -> Inventory | Card | Sample | None:
        """Waits briefly for a message. Raises OSError if the worker has exited."""
        try:
            return _DECODER.decode(self._socket.recv(1 << 16))
        except TimeoutError:
            return None
        except msgspec.DecodeError:
            raise OSError("the process that reads it exited") from None

    def kill(self) -> None:
        """Sends SIGKILL, which has no effect until an uninterruptible driver call returns."""
        self._socket.close()
        self._child.kill()
        threading.Thread(target=self._child.wait, name="gpu-reaper", daemon=True).start()
