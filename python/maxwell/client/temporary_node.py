"""Runs `maxwell up` in a child process, for `maxwell.local_node()`, batches and races.

Leaving the `with` block stops the node. If this process dies instead, there are three cases:

- By default, the node dies with it, and a `Watchdog` process removes the state directory.
- With `rescue`, the watchdog runs that command first. The node lives until the watchdog's end of a
  pipe closes, so the command can still use it.
- With a kept `state`, there is no watchdog, and the node gets SIGTERM.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from maxwell.client.sync import SyncNode
from maxwell.engine.core.temp_dirs import child_environment
from maxwell.errors import ConfigError, NodeError
from maxwell.records.api.node_address import Address
from maxwell.records.api.state_dir import (
    CONNECTION_FILE,
    LOCK_FILE,
    SOCKET_FILE,
    fits_socket_address,
    read_connection_info,
)
from maxwell.records.run_directory import RECORDS_DIR
from maxwell.util.child_process import wait_or_kill
from maxwell.util.watchdog import Watchdog

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from maxwell.client.aio import AsyncNode

MAIN_MODULE: Final = "maxwell.cli.local_node_main"
START_TIMEOUT_S: Final = 600
"""Startup timeout, long enough to calibrate a new machine."""
STOP_TIMEOUT_S: Final = 30
KEPT_STOP_TIMEOUT_S: Final = 660
"""A node whose state is kept must first end its sandboxes, for which it allows ten minutes."""
_POLL_INTERVAL_S: Final = 0.01
LOG_FILE: Final = "up.log"
_PREFIX: Final = "maxwell-private-"
_REMOVE_SCRIPT: Final = (
    'state=$1; shift; [ $# = 0 ] && sleep 1 || "$@" "$state"; rm -rf -- "$state"'
)
"""Runs the rescue command, or else gives the node a second to die, and then removes its state."""


class LocalNode:
    """A sync and async context manager that runs `maxwell up` with the given options.

    Args:
        rescue: a command that runs if this process dies, with the state directory as its last
            argument. The node lives until the command exits or calls `stop_orphan`.
        rescue_fds: descriptors that stay open until then.
        state: an existing state directory to use and keep, instead of a temporary one. The node
            then has no terminal, and shuts down gracefully if this process dies.
        runtime: the runtime directory of a run's node; see `StateDirectory`.

    Attributes:
        records: a new directory that receives a copy of the node's audit log after it stops.
    """

    def __init__(
        self,
        options: list[str],
        rescue: Sequence[str] = (),
        rescue_fds: Sequence[int] = (),
        *,
        state: Path | None = None,
        runtime: Path | None = None,
    ) -> None:
        self._state = state
        self._runtime = runtime
        self._rescue = rescue
        self._rescue_fds = rescue_fds
        self._options = options
        self.records: Path | None = None
        self._child: subprocess.Popen[bytes] | None = None
        self._directory = Path()
        self._watchdog: Watchdog | None = None
        self._sync: SyncNode | None = None
        self._async: AsyncNode | None = None

    def __enter__(self) -> SyncNode:
        for _ in self._start():
            time.sleep(_POLL_INTERVAL_S)
        self._sync = SyncNode(self._address())
        return self._sync

    def __exit__(self, *_: object) -> None:
        if self._sync is not None:
            self._sync.close()
        self._stop()

    async def __aenter__(self) -> AsyncNode:
        import asyncio

        from maxwell.client.aio import AsyncNode  # aiohttp would slow the start of every run.

        try:
            for _ in self._start():
                await asyncio.sleep(_POLL_INTERVAL_S)
        except asyncio.CancelledError:
            self._stop()
            raise
        self._async = AsyncNode(self._address())
        return self._async

    async def __aexit__(self, *_: object) -> None:
        import asyncio

        if self._async is not None:
            await self._async.close()
        await asyncio.to_thread(self._stop)

    def kill(self) -> None:
        """Ends the node as a crash would."""
        if self._child is not None:
            self._child.kill()

    def detach(self) -> None:
        """Asks a node with a kept `state` to shut down, and lets it take as long as it needs."""
        child, self._child = self._child, None
        if child is not None:
            child.terminate()
            threading.Thread(target=child.wait, daemon=True).start()

    def _address(self) -> Address:
        return Address(socket=str((self._runtime or self._directory) / SOCKET_FILE))

    def _start(self) -> Iterator[None]:
        """Starts the daemon and yields until it is ready; raises `NodeError` on failure."""
        temp_env = {} if _has_short_temp_dir() else {"TMPDIR": "/tmp"}  # noqa: S108 - uses mkdtemp
        parent = temp_env.get("TMPDIR")
        self._directory = self._state or Path(tempfile.mkdtemp(prefix=_PREFIX, dir=parent))
        runtime = self._runtime or self._directory
        (runtime / CONNECTION_FILE).unlink(missing_ok=True)
        script = ["/bin/sh", "-c", _REMOVE_SCRIPT, "sh", str(self._directory), *self._rescue]
        reader, writer = os.pipe()  # The watchdog keeps the only writer.
        with open(writer, "wb"):
            if self._state is None:
                self._watchdog = Watchdog(script, child_environment(), [writer, *self._rescue_fds])
        is_kept = self._state is not None
        # The node ends with its owner: a PID, gracefully with `:TERM`, or for `-` the pipe.
        parent_pid = f"{os.getpid()}:TERM" if is_kept else str(os.getpid())
        owner = "-" if self._rescue else parent_pid
        options = ["--state", str(self._directory), "--no-web-ui", *self._options]
        if self._runtime is not None:
            options += ["--runtime", str(runtime)]
        with open(reader, "rb") as pipe, (runtime / LOG_FILE).open("wb") as log:
            self._child = subprocess.Popen(  # noqa: S603 - runs our own module
                [sys.executable, "-P", "-m", MAIN_MODULE, owner, *options],
                stdin=pipe if self._rescue else subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=log,
                env=child_environment() | temp_env,
                process_group=None if is_kept else 0,
                start_new_session=is_kept,
            )
        deadline = time.monotonic() + START_TIMEOUT_S
        try:
            while read_connection_info(runtime) is None:
                if self._child.poll() is not None or time.monotonic() > deadline:
                    output = (runtime / LOG_FILE).read_text("utf-8", "replace").strip()
                    raise NodeError(
                        f"failed to start the temporary node: {output or 'no output'}",
                        hint="run `maxwell up` in a terminal to diagnose the failure",
                    )
                yield
        except BaseException:
            self._stop()
            raise

    def _stop(self) -> None:
        child, self._child = self._child, None
        if child is None:
            return
        child.terminate()
        wait_or_kill(child, STOP_TIMEOUT_S if self._state is None else KEPT_STOP_TIMEOUT_S)
        _copy_records(self._directory, self.records)
        if self._watchdog is not None:
            shutil.rmtree(self._directory, ignore_errors=True)
            self._watchdog.dismiss()


def _has_short_temp_dir() -> bool:
    """Returns whether `TMPDIR` leaves room for the node's sockets, of which this is the longest."""
    return fits_socket_address(Path(tempfile.gettempdir(), f"{_PREFIX}XXXXXXXX", SOCKET_FILE))


def stop_orphan(state: Path, records: Path | None) -> None:
    """Stops the temporary node of a dead process, and copies its audit log to `records`."""
    deadline_s = time.monotonic() + STOP_TIMEOUT_S
    is_signalled = False
    with suppress(OSError), (state / LOCK_FILE).open("rb") as lock:
        while time.monotonic() < deadline_s:
            with suppress(BlockingIOError):  # The node holds this lock until it has exited.
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            if not is_signalled and (info := read_connection_info(state)):
                os.kill(info.pid, signal.SIGTERM)
                is_signalled = True
            time.sleep(_POLL_INTERVAL_S)
    _copy_records(state, records)


def _copy_records(state: Path, records: Path | None) -> None:
    if records is not None:
        with suppress(OSError):  # `maxwell audit` reports an incomplete copy.
            shutil.copytree(state / RECORDS_DIR, records, dirs_exist_ok=True)


def sandbox_options(hosts: Sequence[str]) -> list[str]:
    """Returns the options of `maxwell up` that serve sandboxes on a free port."""
    return ["--e2b=0", *(f"--tenant-host={host}" for host in hosts)]


def local_node(
    *,
    config: str | os.PathLike[str] | None = None,
    power: str | None = None,
    budget: str | None = None,
    model_power: str | None = None,
    cells: int | None = None,
    scheduler: str | None = None,
    sandboxes: bool = False,
    allow_hosts: Sequence[str] = (),
    image_cache_max: str | None = None,
) -> LocalNode:
    """Returns a temporary node that runs for the duration of a `with` or `async with` block.

        with maxwell.local_node() as node:
            print(node.submit("agent.wasm", funds="5 J").wait().outcome)

    It keeps no results afterwards. For a batch, use `maxwell.run_batch`, which saves them.

    Args:
        config: a node's configuration file, as for `maxwell up`. The other arguments override it.
        power: the power cap, such as `12 W`.
        budget: a fixed energy budget, instead of a power cap.
        model_power: a cap on the estimated average power of model calls, such as `2 kW`.
        cells: the number of cores that run workloads.
        scheduler: `freezer` (the default) or `kernel`; see `maxwell up --scheduler`.
        sandboxes: whether jobs get E2B's API, as with `maxwell run --sandboxes`. Sandboxes end
            with the block, and `maxwell recover` lists the disks of paused and staying ones.
        allow_hosts: the hosts that sandboxes and builds may connect to, each as `"NAME[:PORT]"`.
        image_cache_max: the disk space for VM images, such as `50 GiB`.
    """
    if allow_hosts and not sandboxes:
        raise ConfigError("allow_hosts requires sandboxes=True", code="MX1009")
    if isinstance(allow_hosts, str):
        raise ConfigError("allow_hosts: expected a list of hosts", code="MX1006")
    settings = {
        "--power": power,
        "--budget": budget,
        "--model-power": model_power,
        "--cells": cells,
        "--scheduler": scheduler,
        "--image-cache-max": image_cache_max,
    }
    options = [[name, str(value)] for name, value in settings.items() if value is not None]
    if config is not None:
        options.append([str(Path(config).absolute())])
    if sandboxes:
        options.append(["--cancel-batches", *sandbox_options(allow_hosts)])
    return LocalNode([word for pair in options for word in pair])
