"""Measures this node's load for heartbeats and placement, and notices a hung engine."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.cluster.core.capacity import ProcessLoad
from maxwell.cluster.core.sleepers import Sleepers
from maxwell.cluster.jobs.error_boundary import log
from maxwell.cluster.jobs.kept_results import STORE_FULL
from maxwell.cluster.jobs.pauses import store_pause
from maxwell.errors import MaxwellError
from maxwell.node.rpc import messages
from maxwell.node.rpc.batch_messages import BatchRoom
from maxwell.util.ticks import until_tick_s

if TYPE_CHECKING:
    from maxwell.cluster.core.config import ClusterConfig
    from maxwell.cluster.core.state_schema import NodeRow
    from maxwell.cluster.jobs.host import MemberHost
    from maxwell.cluster.jobs.member_interface import MemberContext
    from maxwell.node.http.engine_client import EngineClient
    from maxwell.records.api import models as api

METRICS_INTERVAL_S: Final = 2.0
VM_SEARCH_MS: Final = 30_000
"""Interval between searches of `PATH` on a node that lacks the programs for VMs."""
ANSWER_MS_MAX: Final = 1_000
"""Heartbeats and new jobs wait while the engine has left a request unanswered for this long."""
SAMPLE_INTERVAL_S: Final = 0.25
SAMPLE_S_PER_PROCESS: Final = 0.002
"""Lengthens the interval on a node with many processes, which bounds the cost of listing them."""
QUIET_S_PER_PROCESS: Final = 0.02
"""Lengthens it further, until a process starts or exits, while no job waits for a sample."""
FIRST_SLEEP_DELAYS_S: Final = (0.005, 0.005, 0.01, 0.02, 0.04, 0.04, 0.08, 0.16)
"""The intervals between the checks of a new job that is expected to sleep."""


class EngineMonitor:
    """Polls the engine. A sleeping job frees its cores, so it also watches which jobs sleep."""

    def __init__(
        self, member: MemberContext, engine: EngineClient, host: MemberHost, config: ClusterConfig
    ) -> None:
        self._host = host
        self._member, self._engine, self._config = member, engine, config
        self._asked_ms: int | None = None  # When the unanswered request was sent, if any.
        self._search_at_ms = 0
        self.silent_providers: tuple[str, ...] = ()
        """See `NodeInfo`."""
        self._exited: set[int] = set()
        """The processes that have exited since the latest listing was requested."""
        self._has_processes = asyncio.Event()
        self._sleepers = Sleepers(lambda name: member.jobs.get(name))
        self._expected_sleepers = asyncio.Queue[str]()

    def is_responsive(self) -> bool:
        return self._asked_ms is None or self._member.now_ms() - self._asked_ms < ANSWER_MS_MAX

    def on_change(self, change: api.Change) -> None:
        self._has_processes.set()
        if change.change in ("paused", "resumed"):
            store_pause(self._member, change.process)
        elif change.change == "started":
            name = change.process.name
            if name in self._member.jobs and self._sleepers.expects_sleep(change.process):
                self._expected_sleepers.put_nowait(name)
        elif change.change == "ended":
            self._exited.add(change.process.pid)
            self._member.reconciler.capacity.on_process_exit(
                change.process.name, change.process.pid
            )
            self._member.rows.wake()

    async def poll_metrics(self) -> None:
        """Refreshes the figures of the next heartbeat, until cancelled."""
        reconciler = self._member.reconciler
        reconciler.metrics = replace(reconciler.metrics, memory_bytes=self._host.memory_bytes())
        while True:
            self._asked_ms = self._member.now_ms()
            await self.refresh()
            self._asked_ms = None
            await asyncio.sleep(until_tick_s(METRICS_INTERVAL_S))

    async def refresh(self) -> None:
        """Reads the engine's status, and tells peers at once if the node's abilities changed."""
        try:
            info = await self._engine.request(messages.GetNode(), messages.NodeInfo)
        except MaxwellError:
            return
        reconciler, node = self._member.reconciler, info.node
        reconciler.health.on_report(node.problem, self._member.now_ms(), can_commit=info.can_commit)
        self.silent_providers = info.silent_providers
        if info.is_shutting_down:  # The wait for the last model replies can take an hour.
            reconciler.leases.is_draining = True
            reconciler.leases.is_shutting_down = True
            reconciler.request_heartbeat()
            self._member.rows.wake()
        reconciler.capacity.busy_gpus = sum(card.state == "busy" for card in node.gpus)
        peak_mw = min(self._config.full_mw, node.power_cap_mw or self._config.full_mw)
        reconciler.capacity.idle_headroom_mw = peak_mw - self._config.idle_mw
        before, problem = reconciler.metrics, reconciler.health.problem
        problem = problem or (STORE_FULL if self._member.results.store.is_full else "")
        reconciler.metrics = replace(self._with_metrics(before, info), problem=problem)
        if (node.cells, node.usable_gpus, problem) != (before.cells, before.gpus, before.problem):
            reconciler.request_heartbeat()
        if problem != before.problem:
            log(f"taking no new jobs: {problem}" if problem else "taking jobs again")
            self._member.rows.wake()

    async def poll_processes(self) -> None:
        """Samples the local processes, until cancelled.

        A waiting job may start as soon as a sample shows room, so samples are frequent while the
        node is full or paces a batch. Otherwise, the loop rests longer, unless a process changes.
        """
        processes: list[api.Process] = []
        while True:
            self._has_processes.clear()
            self._exited.clear()
            with suppress(MaxwellError):
                request = messages.ListProcesses(batches=False)
                processes = (await self._engine.request(request, messages.ProcessList)).processes
            self._member.local_jobs.early_saves.on_sample(processes)
            self._member.local_jobs.stranded.on_sample(processes)
            self._sleepers.on_sample(processes)
            loads = {
                p.name: self._load_of(p)
                for p in processes
                if p.outcome is None and p.pid not in self._exited
            }
            self._member.reconciler.capacity.on_sample(loads, self._host.available_memory_bytes())
            is_paced = await self._poll_batch_room()
            self._member.rows.wake()
            if not processes or (self._has_room() and not is_paced):
                quiet_s = min(METRICS_INTERVAL_S, QUIET_S_PER_PROCESS * len(processes))
                try:
                    async with asyncio.timeout(quiet_s or until_tick_s(METRICS_INTERVAL_S)):
                        await self._has_processes.wait()
                except TimeoutError:
                    if not processes:
                        continue
            await asyncio.sleep(max(SAMPLE_INTERVAL_S, SAMPLE_S_PER_PROCESS * len(processes)))

    async def watch_starts(self) -> None:
        """Checks new jobs that are expected to sleep between the samples, until cancelled."""
        async with asyncio.TaskGroup() as checks:
            while True:
                name = await self._expected_sleepers.get()
                checks.create_task(self._free_cores_once_asleep(name))

    async def _free_cores_once_asleep(self, name: str) -> None:
        request = messages.GetProcess(name, suggests=False, reads_meter=True)
        for delay_s in FIRST_SLEEP_DELAYS_S:
            await asyncio.sleep(delay_s)
            if self._has_room():
                continue
            try:
                (process,) = (await self._engine.request(request, messages.ProcessList)).processes
            except MaxwellError:
                return
            if process.outcome is not None or process.pid in self._exited:
                return
            if self._sleepers.is_idle(process):
                self._member.reconciler.capacity.on_process_sample(
                    name, self._load_of(process), self._host.available_memory_bytes()
                )
                self._member.rows.wake()
                return

    def _load_of(self, process: api.Process) -> ProcessLoad:
        gpus = len(process.gpus)
        if not gpus and process.gpus_awaited <= self._member.reconciler.metrics.gpus:
            gpus = process.gpus_awaited
        return ProcessLoad(process.pid, self._sleepers.is_idle(process), process.memory_bytes, gpus)

    def _has_room(self) -> bool:
        capacity, queue = self._member.reconciler.capacity, self._member.reconciler.queue
        return capacity.fits(1, 0, capacity.free()) and not (queue.held or queue.skipped)

    async def _poll_batch_room(self) -> bool:
        """Returns whether the provider or the machine decides when some batch's jobs start."""
        pacing = self._member.reconciler.capacity.pacing
        room = BatchRoom()
        if question := pacing.question():
            with suppress(MaxwellError):
                room = await self._engine.request(question, BatchRoom)
        pacing.on_answer(room)
        batches = question.batches.values() if question else ()
        return pacing.is_holding or any(jobs.expects_calls for jobs in batches)

    def _with_metrics(self, before: NodeRow, info: messages.NodeInfo) -> NodeRow:
        node, headroom_mw = info.node, self._config.full_mw - info.cpu_power_mw
        if node.power_cap_mw is not None:
            headroom_mw = min(headroom_mw, node.power_cap_mw - node.power_mw)
        if is_search_due := self._member.now_ms() >= self._search_at_ms:
            self._search_at_ms = self._member.now_ms() + VM_SEARCH_MS
        return replace(
            before,
            cells=node.cells,
            gpus=node.usable_gpus,
            price_ppm=max(1_000_000, node.price_ppm),
            headroom_mw=max(0, headroom_mw),
            power_mw=node.power_mw,
            runs_vms=before.runs_vms or (is_search_due and self._host.runs_vms()),
        )
