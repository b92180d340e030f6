"""Runs a bundle's NATS server beside its node, and restarts it when it fails."""

from __future__ import annotations

import json
import logging
import re
import subprocess
import threading
from concurrent.futures import Future
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from maxwell.cluster.transport.bundle import CA_FILE, SETTINGS_FILE, Bundle, Machine
from maxwell.cluster.transport.local_nats_server import find_server, spawn_server
from maxwell.errors import NodeError
from maxwell.util.child_process import wait_or_kill
from maxwell.util.ip_classification import is_loopback
from maxwell.util.user_file_io import put_file

if TYPE_CHECKING:
    from pathlib import Path

LOG_BYTES_MAX: Final = 8 << 20
_DISK_FULL: Final = re.compile(r"no space left|quota exceeded|will be DISABLED", re.IGNORECASE)
"""After these errors, a server stores nothing until it restarts."""
_log = logging.getLogger(__name__)


class BundleServer:
    """Supervises the server of `machine`, whose data is in the node's state directory."""

    def __init__(self, bundle: Bundle, machine: Machine, state: Path) -> None:
        self._bundle, self._machine, self._program = bundle, machine, find_server()
        self._log = state.absolute() / "nats.log"
        self._store = self._log.with_name("nats") / f"{bundle.manifest.cluster_id}-{machine.name}"
        self._process: subprocess.Popen[bytes] | None = None
        self._startup_error = Future[str]()
        self._closed = threading.Event()

    def start(self) -> None:
        """Waits until the server listens. Raises MX2030 if it fails, unless the disk is full."""
        # The kernel kills the server when the thread that started it exits.
        threading.Thread(target=self._supervise, name="nats-server", daemon=True).start()
        if (error := self._startup_error.result()) and not _DISK_FULL.search(error):
            raise NodeError(
                f"the NATS server failed to start: {error}",
                code="MX2030",
                hint=f"see {self._log}; `maxwell cluster init NAME=HOST:PORT` changes the port",
            )

    def close(self) -> None:
        """Stops the server, which first hands over what it leads."""
        self._closed.set()
        if self._process is not None:
            self._process.terminate()
            wait_or_kill(self._process, timeout_s=10)

    def _supervise(self) -> None:
        while not self._closed.is_set():
            try:
                reason = self._run()
            except (OSError, ValueError) as error:
                reason = str(error)
            if not self._startup_error.done():
                self._startup_error.set_result(reason)
            if not self._closed.wait(15 if _DISK_FULL.search(reason) else 2):
                _log.warning("restarting the NATS server: %s", reason)

    def _run(self) -> str:
        """Runs the server once, and returns why it stopped."""
        self._store.mkdir(mode=0o700, parents=True, exist_ok=True)
        put_file(path := self._store / SETTINGS_FILE, self._configuration().encode(), secret=True)
        line = ""
        with spawn_server(self._program, path, subprocess.PIPE, self._bundle.path) as process:
            self._process = process
            for data in process.stdout or ():
                with suppress(OSError), self._log.open("ab") as log:
                    if log.write(data) and log.tell() > LOG_BYTES_MAX:
                        self._log.replace(f"{self._log}.1")
                line = data.decode(errors="replace").strip()
                if _DISK_FULL.search(line) or "[FTL]" in line:
                    process.kill()
                    return line
                last = "Listening for route" if self._bundle.is_replicated else "Server is ready"
                if last in line and not self._startup_error.done():
                    self._startup_error.set_result("")
        return f"exit status {process.returncode}" + (f": {line}" if process.returncode > 0 else "")

    def _configuration(self) -> str:
        own = self._machine
        bound = own if is_loopback(own.host) else Machine("", "0.0.0.0", own.port)  # noqa: S104
        settings: dict[str, object] = {
            "server_name": own.name,  # JetStream restores the replicas of a name that it knows.
            "listen": bound.address(),
            "client_advertise": own.address(),
            "store_dir": str(self._store),
        }
        if self._bundle.is_replicated:
            settings["cluster"] = {
                "name": "maxwell",
                "listen": bound.address(1),
                "advertise": own.address(1),
                "routes": [f"nats://{s.address(1)}" for s in self._bundle.manifest.servers],
                "tls": {"cert_file": "server.pem", "key_file": "server.pem", "ca_file": CA_FILE},
                # A lost machine closes no connection, and its replacement needs its name.
                "ping_interval": "5s",
            }
        lines = (f"{k}: {json.dumps(v, ensure_ascii=False)}\n" for k, v in settings.items())
        return "".join(lines) + (self._bundle.path / SETTINGS_FILE).read_text()
