"""Runs one command of a race on a node and follows its output."""

from __future__ import annotations

import asyncio
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.client import requests
from maxwell.client.submission import submission, with_caller_environment
from maxwell.errors import NodeError
from maxwell.records.log_files import STDERR, STDOUT
from maxwell.units import format_cost

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Sequence

    from maxwell.client.aio import AsyncNode, AsyncProcess
    from maxwell.client.submission import Terms
    from maxwell.records.api.models import Process

PAUSE_BID: Final = 2e-6
"""A bid far below the minimum price, so that the job gets no CPU time."""
URGENCY: Final = 0.5
HORIZON: Final = "2.5 J"
"""A running job holds up to about 10 J, so with this horizon it bids no more than other jobs."""
DRAIN_TIMEOUT_S: Final = 10.0
"""How long to wait for the rest of an exited job's output."""
_NOT_RUNNING: Final = ("MX2002", "MX2030", "MX2031")
"""Errors for a job that has exited, has not started or is on an unreachable node."""
_TERMINAL_VARIABLES: Final = {
    "PYTHONUNBUFFERED": "1",
    "TERM": "dumb",
    "PAGER": "cat",
    "GIT_PAGER": "cat",
}


class Job:
    """A submitted command. Its stdout is a terminal, so that programs flush every line.

    Attributes:
        status: the latest status that `refresh` or `update` stored.
    """

    def __init__(
        self,
        node: AsyncNode,
        process: AsyncProcess,
        status: Process,
        on_output: Callable[[int, bytes], None],
    ) -> None:
        self._node = node
        self._process = process
        self.status = status
        self._is_settled = False  # Whether `kill` has collected the final status and output.
        self._follower = asyncio.create_task(self._follow(on_output))

    @classmethod
    async def submit(
        cls,
        node: AsyncNode,
        argv: Sequence[str],
        terms: Terms,
        on_output: Callable[[int, bytes], None],
    ) -> Job:
        """Submits a command whose `env` adds to the environment that `maxwell submit` passes."""
        env = {**_TERMINAL_VARIABLES, **(terms.get("env") or {})}
        terms = with_caller_environment({**terms, "env": env, "tty": True}, node.address)
        work = submission(argv, terms, is_away=node.address.is_remote)
        work = replace(work, process={**(work.process or {}), "horizon": HORIZON})
        (process,) = await node.send(work)
        return cls(node, process, await process.info(), on_output)

    @property
    def has_exited(self) -> bool:
        """Whether the job has exited, or its cluster node is down."""
        return self.status.outcome is not None or self.status.state == "unknown"

    @property
    def metered_uj(self) -> int:
        """The energy of the job's CPU time and model calls, without rent."""
        return self.status.energy_uj + sum(model.energy_uj for model in self.status.models)

    @property
    def cost_microusd(self) -> int:
        return sum(model.cost_microusd for model in self.status.models)

    def update(self, status: Process) -> None:
        """Stores a status, unless it is older than the stored one."""
        if status.state == "unknown":  # The cluster has no usage figures for a failed node.
            self.status = replace(self.status, state="unknown")
        elif self.status.outcome is None and (
            status.outcome or status.used_uj >= self.status.used_uj
        ):
            used_uj = max(status.used_uj, self.status.used_uj)
            node = status.node or self.status.node  # Older nodes omit it from `wait`.
            self.status = replace(status, used_uj=used_uj, node=node)

    async def sleep(self, timeout_s: float, wake: asyncio.Future[None]) -> None:
        """Waits until `wake` is done, the job's output ends or the time is up."""
        events = [wake] if self._follower.done() else [wake, self._follower]
        await asyncio.wait(events, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)

    async def refresh(self) -> None:
        """Fetches the status. Once the job has exited, also waits for the rest of its output."""
        if not self.has_exited:
            with _ignore_not_running():
                self.update(await self._process.info())
        if self.has_exited:
            # A job on an unreachable node would otherwise resume unnoticed.
            await self.kill("its node was unreachable")
        if self._follower.done() and not self._follower.cancelled():
            self._follower.result()

    async def pause(self, reason: str) -> None:
        with _ignore_not_running():
            await self._node.ask(requests.bid(self._process.name, price=PAUSE_BID, reason=reason))

    async def resume(self) -> None:
        with _ignore_not_running():
            await self._process.bid(urgency=URGENCY)

    async def raise_limit(self, limit_microusd: int) -> None:
        with _ignore_not_running():
            await self._process.fund(spend_max=format_cost(limit_microusd, exact=True))

    async def terminate(self, reason: str) -> None:
        """Sends SIGTERM on the first call and SIGKILL on the second."""
        with _ignore_not_running():
            await self._process.kill(reason)

    async def kill(self, reason: str) -> None:
        """Kills the job without a grace period, and waits for its final status and output."""
        if self._is_settled:
            return
        if self.status.outcome is None:
            for _ in range(2):
                await self.terminate(reason)
        with _ignore_not_running():
            self.update(await self._process.wait())  # Also waits for a carried directory.
        await asyncio.wait([self._follower], timeout=DRAIN_TIMEOUT_S)
        self._is_settled = True
        await self.close()

    async def close(self) -> None:
        """Stops following the output."""
        self._follower.cancel()
        await asyncio.gather(self._follower, return_exceptions=True)

    async def _follow(self, on_output: Callable[[int, bytes], None]) -> None:
        with _ignore_not_running():
            async for stream, data in self._process.output():
                if stream in (STDOUT, STDERR):
                    on_output(stream, data)
                await asyncio.sleep(0)  # A flood of buffered output must not delay scheduling.


@contextmanager
def _ignore_not_running() -> Generator[None]:
    try:
        yield
    except NodeError as error:
        if error.code not in _NOT_RUNNING:
            raise
