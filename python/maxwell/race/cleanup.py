"""Removes the jobs and the account of a race whose controller has died.

A watchdog on the controller's machine runs this module. It uses only the public API, so it works
with nodes of every release.
"""

from __future__ import annotations

import asyncio
import errno
import hashlib
import json
import os
import socket
import sys
import time
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.client.aio import AsyncNode
from maxwell.engine.core.temp_dirs import child_environment
from maxwell.errors import NodeError
from maxwell.race.footprint import Footprint
from maxwell.race.funding import close_account
from maxwell.records.api.node_address import Address
from maxwell.util.watchdog import Watchdog

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator

KILL_REASON: Final = "its race lost its controller"
RETRY_TIMEOUT_S: Final = 600.0
"""How long the watchdog keeps trying to reach the node."""
SWEEP_INTERVAL_S: Final = 1.0
LOCK_TIMEOUT_S: Final = 30.0
_POLL_INTERVAL_S: Final = 0.1
_TASK_VARIABLE: Final = "MAXWELL_RACE_CLEANUP"
"""Passes the node's token, which other users could read on a command line."""


@asynccontextmanager
async def watch_race(node: AsyncNode, footprint: Footprint) -> AsyncGenerator[None]:
    """Cleans up after the race if this process dies, or loses the network, within the block.

    Raises:
        NodeError: another race on this machine uses the same names and account.
    """
    task = json.dumps([node.address, msgspec.to_builtins(footprint)])
    environ = {**child_environment(), _TASK_VARIABLE: task}
    async with _locked(node.address, footprint) as lock_fd:
        watchdog = Watchdog([sys.executable, "-P", "-m", __name__], environ, [lock_fd])
    try:
        yield
    except NodeError as error:
        if error.code in ("MX2001", NodeError.default_code) and not node.address.socket:
            watchdog.trigger()
        raise
    finally:
        watchdog.dismiss()


async def clean_up_after(node: AsyncNode, footprint: Footprint) -> str | None:
    """Waits for an earlier race's watchdog, and does its work if it died with the race.

    Returns a warning if the race's account is still open.

    Raises:
        NodeError: that race is still running on this machine, or its jobs cannot be killed.
    """
    async with _locked(node.address, footprint):
        return await _sweep(node, footprint)


@asynccontextmanager
async def _locked(address: Address, footprint: Footprint) -> AsyncGenerator[int]:
    """Locks a race's names, so that a watchdog never kills the jobs of the next race.

    The lock is an abstract socket, which leaves no file and lasts while any process has it open.
    """
    deadline_s = time.monotonic() + LOCK_TIMEOUT_S
    with socket.socket(socket.AF_UNIX) as lock:
        while True:
            try:
                lock.bind(_lock_name(address, footprint))
                break
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise
            if time.monotonic() > deadline_s:
                raise NodeError(
                    f"race {footprint.prefix!r} is still running or stopping its jobs",
                    code="MX2005",
                    hint="wait for it to end, or choose another --name",
                )
            await asyncio.sleep(_POLL_INTERVAL_S)
        yield lock.fileno()


def _lock_name(address: Address, footprint: Footprint) -> str:
    node = os.path.realpath(address.socket) if address.socket else address.url
    key = json.dumps([os.getuid(), node, footprint.account, footprint.prefix])
    return f"\0maxwell-race-{hashlib.sha256(key.encode()).hexdigest()}"


def _may_exist(address: Address) -> bool:
    """Returns False for a local node whose state directory was removed."""
    return not address.socket or os.path.isdir(os.path.dirname(address.socket))


async def _sweep(node: AsyncNode, footprint: Footprint) -> str | None:
    """Kills the race's jobs and closes its account; returns a warning if that stays open."""
    kills = [_kill(node, job.name) for job in await node.processes() if footprint.includes(job)]
    for error in await asyncio.gather(*kills, return_exceptions=True):
        if error is not None:
            raise error
    return await close_account(node, footprint.account) if footprint.owns_account else None


async def _kill(node: AsyncNode, name: str) -> None:
    job = node.process(name)
    # The second request skips the grace period. `wait` also waits for a carried directory.
    for request in (lambda: job.kill(KILL_REASON), lambda: job.kill(KILL_REASON), job.wait):
        try:
            await request()
        except NodeError as error:
            if error.code != "MX2002":
                raise


async def _clean_up(address: Address, footprint: Footprint) -> None:
    """Sweeps until that succeeds twice, because a submission may still have been in flight."""
    successes = 0
    async with asyncio.timeout(RETRY_TIMEOUT_S), AsyncNode(address) as node:
        while _may_exist(address):
            with suppress(NodeError):
                successes += await _sweep(node, footprint) is None
            if successes == 2:
                return
            await asyncio.sleep(SWEEP_INTERVAL_S)


if __name__ == "__main__":
    _task = msgspec.convert(json.loads(os.environ[_TASK_VARIABLE]), tuple[Address, Footprint])
    asyncio.run(_clean_up(*_task))
