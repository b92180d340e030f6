"""Gives the jobs whose provider this node cannot reach to peers that can.

1. A job *stalls* when one of its model calls gets no response. Its endpoint is then suspected, so
   this node and its peers probe it; see `provider_probes`.
2. A reply or a successful probe ends the stall. Otherwise, a job that waits becomes *overdue*.
3. An overdue job moves to a peer whose probe has succeeded, if this node's still fails.

A stalled job that fails instead of waiting is repeated on such a peer; see `successor`.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.cluster.core.provider_reach import caller_of, probe_of
from maxwell.cluster.jobs.provider_probes import INTERVAL_S, TIMEOUT_S
from maxwell.cluster.jobs.providers import endpoint_of
from maxwell.records.model_bill import error_status
from maxwell.util.ticks import until_tick_s

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from maxwell.cluster.core.state_schema import Endpoint, JobRow
    from maxwell.cluster.jobs.member_interface import MemberContext
    from maxwell.cluster.jobs.provider_probes import ProviderProbes
    from maxwell.records.api.models import Process
    from maxwell.records.model_bill import ModelBill

UNPAID_WAIT_MS: Final = 10_000
"""How long a job that no model has answered yet waits before it is overdue."""
PAID_WAIT_MS: Final = 300_000
"""How long a job that a model has answered waits for its node to recover. It would pay again."""
_PROBES_TIMEOUT_S: Final = 2 * (INTERVAL_S + TIMEOUT_S)
"""The time for a probe here, and then for one on each peer."""


class _Stall(NamedTuple):
    """The time for which a process has had no reply, since a call to `endpoint` failed."""

    endpoint: Endpoint
    replies: int
    """The number of replies before that. A different count shows that the stall is over."""
    since_ms: int
    is_judge_only: bool
    """Whether the command had finished unhindered, so that its work stands."""


class StrandedJobs:
    """Watches the model calls of this node's cluster jobs."""

    def __init__(self, member: MemberContext, probes: ProviderProbes) -> None:
        self._member = member
        self._reconciler = member.reconciler
        self._probes = probes
        self._stalls: dict[int, _Stall] = {}
        """By process ID."""
        self._overdue: dict[str, _Stall] = {}
        """By job name, as of the latest sample."""

    def on_sample(self, processes: Iterable[Process]) -> None:
        """Updates the stalls of the running jobs, and finds those that are overdue."""
        self._overdue = {}
        for process in processes:
            if not (process.models or process.call_wait):
                continue
            row = self._running_row(process)
            if row is None or (stall := self._update_stall(row, process)) is None:
                continue
            if process.judging and not stall.is_judge_only:
                continue  # Its command was hindered too, so `successor` repeats the whole job.
            wait_ms = PAID_WAIT_MS if stall.replies else UNPAID_WAIT_MS
            is_waiting = process.call_wait is not None or process.state == "blocked"
            is_overdue = self._member.now_ms() - stall.since_ms >= wait_ms
            if is_waiting and is_overdue and row.is_movable and not process.paused:
                self._overdue[row.name] = stall

    async def run(self) -> None:
        """Moves the overdue jobs, until cancelled."""
        while True:
            await asyncio.sleep(until_tick_s(INTERVAL_S))
            for endpoint in dict.fromkeys(stall.endpoint for stall in self._overdue.values()):
                # A peer may merely have been the first to notice the end of an outage.
                if self._possible_moves(endpoint) and await self._probes.fails(endpoint):
                    for name, target in self._possible_moves(endpoint).items():
                        self._reconciler.migrate(name, target)
                    self._member.rows.wake()

    async def successor(self, row: JobRow, failed: Process) -> str:
        """Returns the node that should repeat a failed job, if this node's connection is why."""
        stall = self._update_stall(row, failed)
        if stall is None or stall.is_judge_only or row.restart == "never":
            return ""
        await self._member.rows.wait_until(
            lambda: self._are_probes_conclusive(row, stall.endpoint), timeout_s=_PROBES_TIMEOUT_S
        )
        endpoint = stall.endpoint
        if self._peer_that_reaches(row, endpoint) and await self._probes.fails(endpoint):
            return self._peer_that_reaches(row, endpoint)  # It may have changed during the probe.
        return ""

    def forget(self, exited: Process) -> None:
        self._stalls.pop(exited.pid, None)
        self._overdue.pop(exited.name, None)

    def _running_row(self, process: Process) -> JobRow | None:
        attempt = self._reconciler.attempts.get(process.name)
        if attempt is None or not attempt.is_active or attempt.pid != process.pid:
            return None
        return self._member.jobs.get(process.name)

    def _update_stall(self, row: JobRow, process: Process) -> _Stall | None:
        """Updates and returns a process's stall, which a reply or a successful probe ends."""
        replies = sum(bill.calls - bill.failed for bill in process.models)
        stall = self._stalls.pop(process.pid, None)
        if not (stall and stall.replies == replies and self._probes.is_suspected(stall.endpoint)):
            stall = self._new_stall(row, process, replies)
        if stall is not None:
            self._stalls[process.pid] = stall
            self._probes.suspect(stall.endpoint, caller_of(row))
        return stall

    def _new_stall(self, row: JobRow, process: Process, replies: int) -> _Stall | None:
        """Returns a stall that begins now, if the process's latest call has got no response."""
        provider = _awaited_provider(process) or _failing_provider(process.models)
        if not provider:
            return None
        endpoint = endpoint_of(provider, self._member.env.submission_of(row))
        if endpoint is None:
            return None
        judging = process.judging
        is_judge_only = bool(judging and not _failing_provider(judging.command_models))
        return _Stall(endpoint, replies, self._member.now_ms(), is_judge_only)

    def _possible_moves(self, endpoint: Endpoint) -> dict[str, str]:
        """Returns a node for each overdue job of an endpoint that some peer can take."""
        moves: dict[str, str] = {}
        for name, stall in self._overdue.items():
            row = self._member.jobs.get(name)
            if row is None or stall.endpoint != endpoint:
                continue
            if target := self._peer_that_reaches(row, endpoint):
                moves[name] = target
        return moves

    def _peer_that_reaches(self, row: JobRow, endpoint: Endpoint) -> str:
        return self._reconciler.assignment.node_that_reaches(row, endpoint)

    def _are_probes_conclusive(self, row: JobRow, endpoint: Endpoint) -> bool:
        """Returns whether the endpoint works here, works on a peer, or is down for all nodes."""
        if self._reconciler.leases.is_shutting_down or not self._probes.is_suspected(endpoint):
            return True
        probes = (
            probe_of(node, endpoint)
            for node in self._reconciler.nodes.values()
            if node.is_up and not node.is_outdated and endpoint.is_known_to(node)
        )
        is_down_for_all = all(probe is not None and probe.error for probe in probes)
        return is_down_for_all or bool(self._peer_that_reaches(row, endpoint))


def _awaited_provider(process: Process) -> str:
    """Returns the provider for the end of whose outage a job's calls are held, if any."""
    wait = process.call_wait
    return wait.limit.provider if wait and wait.limit.binding == "overload" else ""


def _failing_provider(models: Sequence[ModelBill]) -> str:
    """Returns a provider that a job's latest call may not have reached, if any."""
    has_calls = any(bill.calls or bill.refused or bill.uncounted for bill in models)
    for bill in models:
        lacks_response = bill.last_error and error_status(bill.last_error) is None
        if lacks_response or not has_calls:  # A call that will be sent again is not counted yet.
            return bill.provider
    return ""
