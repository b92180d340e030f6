"""Keeps track of the gateway's workers and of the jobs that each of them serves.

Every worker accepts connections from the same listener, and hands those of other workers' jobs
over through the engine. A job stays with its worker unless that worker crashes.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Final

from maxwell.gateway.engine.supervision.worker_scaling import WORKERS_MAX, WorkerScaling
from maxwell.gateway.shared.billing_ipc import (
    NO_JOB,
    Close,
    Elsewhere,
    Granted,
    Handover,
    Load,
    Retire,
    Sync,
)
from maxwell.gateway.shared.environment import job_prefix
from maxwell.records.gateway_load import GatewayLoad

if TYPE_CHECKING:
    import socket
    from collections.abc import Callable

    from maxwell.gateway.engine.supervision.worker_handle import WorkerHandle
    from maxwell.gateway.shared.billing_ipc import Setup, ToGateway, ToOwner
    from maxwell.util.clock import Clock


class WorkerPool:
    """Routes messages between jobs and workers.

    Args:
        spawn: starts another worker; returns None if that fails.

    Attributes:
        serving: the workers that can take jobs, oldest first.
        running: all workers, by the descriptor of their control connection.
        unplaced: the jobs whose worker has crashed.
    """

    def __init__(self, clock: Clock, spawn: Callable[[], WorkerHandle | None]) -> None:
        self._clock = clock
        self._spawn = spawn
        self._homes: dict[int, WorkerHandle] = {}  # The worker of each job.
        self._prefixes: dict[int, str] = {}  # The start of each job's keys, which identifies it.
        self._handovers: list[tuple[int, Handover, socket.socket]] = []
        self._exited_cpu_ns = 0
        self.scaling: Final = WorkerScaling(min(WORKERS_MAX, len(os.sched_getaffinity(0))))
        self.serving: Final[list[WorkerHandle]] = []
        self.running: Final[dict[int, WorkerHandle]] = {}
        self.unplaced: Final[set[int]] = set()

    @property
    def cpu_ns(self) -> int:
        return self._exited_cpu_ns + sum(worker.cpu_ns for worker in self.running.values())

    @property
    def has_handovers(self) -> bool:
        return bool(self._handovers)

    def load(self) -> GatewayLoad:
        now, loads = self._clock.monotonic_s(), [worker.load for worker in self.running.values()]
        return GatewayLoad(
            workers=len(loads),
            workers_max=self.scaling.workers_max,
            busy_percent=max((load.at(now).busy_percent for load in loads), default=0),
            waiting_requests=sum(load.at(now).waiting_requests for load in loads),
            longest_wait_ms=max((load.at(now).longest_wait_ms for load in loads), default=0),
            is_saturated=any(load.is_saturated(now) for load in loads),
        )

    def add_worker(self, worker: WorkerHandle) -> None:
        """Takes in a new worker, and tells it about the other workers' jobs."""
        self.serving.append(worker)
        self.running[worker.control.fileno()] = worker
        for number, prefix in self._prefixes.items():
            if number in self._homes:
                worker.send(number, Elsewhere(prefix))

    def place(self, number: int, setup: Setup, listener: socket.socket | None) -> None:
        """Gives a job to a serving worker, or to a new one if they are all full."""
        self.unplaced.discard(number)
        now = self._clock.monotonic_s()
        if self.scaling.needs_worker(self.serving, now):
            if (added := self._spawn()) is None:
                self.scaling.on_failure(now)
            else:
                self.add_worker(added)
        home = self.scaling.place(self.serving, now)
        self._homes[number] = home
        home.load.job_count += 1
        home.send(number, setup, listener)
        if number not in self._prefixes:
            self._prefixes[number] = "" if setup.is_key_restored else job_prefix(setup.key)
        for worker in self.running.values():
            if worker is not home:
                worker.send(number, Elsewhere(self._prefixes[number]))

    def forget(self, number: int) -> None:
        self._leave(number)
        self._prefixes.pop(number, None)
        self.unplaced.discard(number)

    def send(self, number: int, message: ToGateway) -> None:
        """Sends a job's message, unless it has no worker. Every worker learns of its end."""
        if isinstance(message, Close):
            self._prefixes.pop(number, None)
            for worker in self.running.values():
                worker.send(number, message)
        elif (home := self._homes.get(number)) is not None:
            home.send(number, message)

    def read(self, worker: WorkerHandle) -> list[tuple[int, ToOwner | None]]:
        """Handles a worker's own messages, and returns those of jobs. None means that it exited."""
        if (messages := worker.read()) is None:
            return [(number, None) for number in self._on_exit(worker)]
        for_jobs, now = list[tuple[int, "ToOwner | None"]](), self._clock.monotonic_s()
        for number, message in messages:
            if isinstance(message, Sync):
                worker.send(number, Granted(message.id, "granted"))
            elif isinstance(message, Load):
                worker.load.record(message, now)
                if (spare := self.scaling.spare(self.serving, now)) is not None:
                    self.serving.remove(spare)
                    spare.send(NO_JOB, Retire())
            elif isinstance(message, Handover):
                if (client := worker.control.take_attachment()) is not None:
                    self._handovers.append((number, message, client))
            elif self._homes.get(number) is worker:  # Otherwise, the job has ended.
                for_jobs.append((number, message))
        return for_jobs

    def forward_handovers(self) -> None:
        """Passes connections on to their jobs' workers. Place the jobs first."""
        handovers, self._handovers = self._handovers, []
        for number, message, client in handovers:
            if home := self._homes.get(number) or next(iter(self.serving), None):
                home.send(number if number in self._homes else NO_JOB, message, client, gives=True)
            else:
                client.close()

    def abandon(self) -> None:
        """Leaves the workers to read their last replies, because the engine has failed."""
        for worker in self.running.values():
            worker.disconnect()
        self.running.clear()
        self.serving.clear()
        self._homes.clear()

    def close(self) -> None:
        """Kills the workers."""
        for worker in list(self.running.values()):
            self._on_exit(worker)
        self.forward_handovers()

    def _leave(self, number: int) -> None:
        if (home := self._homes.pop(number, None)) is not None:
            home.load.job_count -= 1

    def _on_exit(self, worker: WorkerHandle) -> list[int]:
        """Removes a worker, and returns its jobs."""
        del self.running[worker.control.fileno()]
        self._exited_cpu_ns += worker.reap()
        if worker in self.serving:
            self.serving.remove(worker)
        if worker.load.reported_at is None:
            self.scaling.on_failure(self._clock.monotonic_s())
        jobs = [number for number, home in self._homes.items() if home is worker]
        for number in jobs:
            self._leave(number)
        self.unplaced.update(jobs)
        return jobs
