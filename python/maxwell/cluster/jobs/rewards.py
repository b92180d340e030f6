"""Pays each result once across the cluster, whichever node runs the job.

A reward's owner is the first node that registered the reward in the cluster store. The owner keeps
the set of paid results. The executing node sends a job's output to the home node. The home node
asks the owner to verify the output, then pays from the local sponsor's funds. Each step is
idempotent and is committed before the next, so a crash can lose a payment but cannot repeat one.

Prediction and proof rewards are settled through host calls instead of output, so only the owner
accepts jobs for them.
"""

from __future__ import annotations

import asyncio
import secrets
from collections import deque
from contextlib import suppress
from itertools import islice
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from maxwell.cluster.jobs.error_boundary import log
from maxwell.errors import MaxwellError, NodeError
from maxwell.node.rpc import messages
from maxwell.node.rpc import reward_messages as rpc
from maxwell.node.services.reward_funding import NODE_PREFIX

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.cluster.jobs.member_interface import MemberContext
    from maxwell.cluster.transport.jetstream import ClusterStore
    from maxwell.node.http.engine_client import EngineClient
    from maxwell.records.api import models as api

PAY_PATH: Final = "/v1/cluster/results/pay"
VERIFY_PATH: Final = "/v1/cluster/results/verify"
BATCH_BYTES_MAX: Final = 256 << 10
BATCH_LINES_MAX: Final = 2_000
PROCESS_BYTES_MAX: Final = 8 << 20
NODE_BYTES_MAX: Final = 64 << 20
"""Output is dropped while this much awaits verification."""
RETRY_S: Final = 600.0
"""A process's pending output is dropped if a required node is unreachable for this long."""
FLUSH_TIMEOUT_S: Final = 10.0
REGISTER_TIMEOUT_S: Final = 3.0
_LINE_OVERHEAD_BYTES: Final = 128
_verdicts_decoder: Final = msgspec.json.Decoder(rpc.Verdicts)


class _Backlog:
    """A process's output that awaits verification."""

    def __init__(self) -> None:
        self.lines: deque[tuple[str, str]] = deque()
        self.size_bytes = 0
        self.has_overflowed = False

    def take_batch(self) -> list[tuple[str, str]]:
        batch = list(islice(self.lines, BATCH_LINES_MAX))
        while len(msgspec.json.encode(batch)) > BATCH_BYTES_MAX:
            del batch[len(batch) // 2 :]
        for _ in batch:
            self.lines.popleft()
        self.size_bytes -= _size_bytes(batch)
        return batch


class ClusterRewards:
    """Routes results between the executing node, the home node and the reward's owner."""

    def __init__(self, member: MemberContext, engine: EngineClient) -> None:
        self._member, self._engine = member, engine
        self._owners: dict[str, str] = {}
        self._is_registered = False
        self._backlogs: dict[int, _Backlog] = {}
        self._tasks: dict[int, asyncio.Task[None]] = {}
        engine.on_result_lines = self._enqueue

    async def register(self, store: ClusterStore) -> None:
        """Looks up the owner of each configured reward, and becomes the owner if there is none."""
        local = self._member.name
        with suppress(MaxwellError):  # The node is stopping.
            listing = await self._engine.request(rpc.ListRewards(), rpc.RewardList)
            fingerprints = {name: info.fingerprint for name, info in listing.rewards.items()}
            await self._member.rows.wait_until(lambda: self._member.is_connected)
            for name, fingerprint in (fingerprints | listing.pinned).items():
                owner = local
                if fingerprint:
                    stored = await store.get_or_create(f"reward.{fingerprint}", local.encode())
                    owner = stored.decode()
                self._owners[name] = owner
                request = rpc.SetRewardOwner(name, "" if owner == local else owner)
                await self._engine.request(request, rpc.Verdicts)
        self._is_registered = True
        self._member.rows.wake()

    async def wait_registered(self) -> None:
        """Waits briefly for `register`, so that a submission just after joining is not rejected."""
        await self._member.rows.wait_until(
            lambda: self._is_registered, timeout_s=REGISTER_TIMEOUT_S
        )

    async def streams_of(self, rewards: Sequence[str]) -> tuple[str, ...] | None:
        """Returns the output streams that `rewards` read, or None if the job must run here."""
        configured = await self._configured() if rewards else {}
        names = {NODE_PREFIX + name for name in rewards}
        if names - configured.keys():
            return None
        return tuple(sorted({stream for name in names for stream in configured[name].streams}))

    async def final_status(self, process: api.Process) -> api.Process:
        """Returns an exited process's status, after waiting briefly for pending reward payments."""
        if (task := self._tasks.get(process.pid)) is not None:
            await asyncio.wait([task], timeout=FLUSH_TIMEOUT_S)
        with suppress(MaxwellError):  # The node is stopping.
            request = messages.GetProcess(process.name)
            found = (await self._engine.request(request, messages.ProcessList)).processes[0]
            if found.pid == process.pid:
                return found
        return process

    async def verify(self, request: rpc.VerifyResults) -> rpc.Verdicts:
        """Verifies results as the reward's owner."""
        return await self._engine.request(request, rpc.Verdicts)

    async def pay_job(self, request: rpc.VerifyResults) -> rpc.Verdicts:
        """Pays for the results of a job that was submitted here and runs on a peer."""
        reconciler = self._member.reconciler
        for row in self._member.jobs.values():
            if row.id == request.job and reconciler.holder_of(row.home) == self._member.name:
                return await self._pay(request, reconciler.account_of(row), 0)
        raise NodeError("job not found on its home node", code="MX2002")

    async def _pay(self, request: rpc.VerifyResults, account: str, pid: int) -> rpc.Verdicts:
        info = (await self._configured()).get(request.reward)
        if info is None:
            return rpc.Verdicts(is_open=False)
        request, owner = replace(request, limit=info.payable), self._owners.get(request.reward, "")
        if owner == self._member.name:
            verdicts = await self.verify(request)
        else:
            verdicts = await self._post(owner, VERIFY_PATH, request)
        if not verdicts.results:
            return replace(verdicts, is_open=info.payable > 0)
        payment = rpc.PayResults(request.job, request.batch, request.reward, verdicts, account, pid)
        return await self._engine.request(payment, rpc.Verdicts)

    def _enqueue(self, output: rpc.ResultLines) -> None:
        backlog = self._backlogs.get(output.pid)
        if backlog is None:
            backlog = self._backlogs[output.pid] = _Backlog()
            source = replace(output, lines=[])
            self._tasks[output.pid] = asyncio.ensure_future(self._forward(source, backlog))
        total_bytes = sum(other.size_bytes for other in self._backlogs.values())
        if backlog.size_bytes < PROCESS_BYTES_MAX and total_bytes < NODE_BYTES_MAX:
            backlog.lines += output.lines
            backlog.size_bytes += _size_bytes(output.lines)
        elif not backlog.has_overflowed:
            backlog.has_overflowed = True
            log(f"dropping results of process {output.pid}: the verification queue is full")

    async def _forward(self, source: rpc.ResultLines, backlog: _Backlog) -> None:
        rewards = list(source.rewards)
        try:
            while backlog.lines and rewards:
                lines = backlog.take_batch()
                rewards = [name for name in rewards if await self._claim(source, name, lines)]
            if not rewards:
                await self._engine.request(rpc.CloseRewards(source.pid), rpc.Verdicts)
        except MaxwellError as error:
            log(f"dropping results of process {source.pid}: {error.message}")
        finally:
            del self._backlogs[source.pid], self._tasks[source.pid]

    async def _claim(
        self, source: rpc.ResultLines, reward: str, lines: list[tuple[str, str]]
    ) -> bool:
        """Submits output lines for payment, and returns whether the reward accepts more results."""
        job = source.job or f"{self._member.name} {source.pid}"
        while lines:
            request = rpc.VerifyResults(job, secrets.token_hex(8), reward, lines)
            paid = await self._send(source, request)
            if source.home and paid.results:
                await self._engine.request(rpc.AdvanceEarnings(source.pid, paid), rpc.Verdicts)
            if not paid.is_open:
                return False
            lines = lines[paid.consumed :]
        return True

    async def _send(self, source: rpc.ResultLines, request: rpc.VerifyResults) -> rpc.Verdicts:
        deadline_s = self._member.clock.monotonic_s() + RETRY_S
        while True:
            try:
                if source.home:
                    holder = self._member.reconciler.holder_of(source.home)
                    return await self._post(holder, PAY_PATH, request)
                return await self._pay(request, source.account, source.pid)
            except NodeError:
                if self._member.clock.monotonic_s() > deadline_s or self._engine.ended.is_set():
                    raise
                await asyncio.sleep(1)

    async def _post(self, node: str, path: str, request: rpc.VerifyResults) -> rpc.Verdicts:
        if not (node and self._member.is_connected):
            raise NodeError("this node has not joined the cluster", code="MX2030")
        body = msgspec.json.encode(request)
        response = await self._member.relay.request(node, "POST", path, body)
        return _verdicts_decoder.decode(response.body)

    async def _configured(self) -> dict[str, rpc.RewardInfo]:
        return (await self._engine.request(rpc.ListRewards(), rpc.RewardList)).rewards


def _size_bytes(lines: Sequence[tuple[str, str]]) -> int:
    return sum(len(line) + _LINE_OVERHEAD_BYTES for _, line in lines)
