"""Tracks the cores, memory and GPUs that this node has free for more jobs.

A job occupies its cores from the moment the node claims it, except while it sleeps. Agents mostly
wait for model calls, so a node can hold many more of them than it has cores.

A job counts with all that it asked for while it is `claimed` or not yet measured, and from then on
with its `ProcessLoad`. Each change puts its name in `JobCache.uncounted`, for `_recount` to apply.
"""

from __future__ import annotations

from operator import add, sub
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.cluster.core.batch_pacing import BatchPacing

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from maxwell.cluster.core.job_cache import JobCache
    from maxwell.cluster.core.leases import LeaseManager
    from maxwell.cluster.core.state_schema import JobRow

JOBS_MAX: Final = 1_000
"""Maximum concurrent jobs per node."""
FREE_BYTES_MIN: Final = 64 << 20
"""The memory that must be free for a job that states no limit."""


class ProcessLoad(NamedTuple):
    """The measured use of one local process."""

    pid: int
    is_idle: bool
    memory_bytes: int
    gpus: int = 0
    """The cards that it holds or waits for."""


class Free(NamedTuple):
    """The unused part of a node."""

    cores: int
    unshared_cores: int
    """The cores that would be free even if every sleeping job woke up."""
    memory_bytes: int
    promised_bytes: int
    """The part of `memory_bytes` that jobs may still use within their limits."""


class _Use(NamedTuple):
    busy_cores: int = 0  # Those of processes that are awake.
    held_cores: int = 0  # Also counts those of sleeping jobs.
    memory_bytes: int = 0
    promised_bytes: int = 0  # The unused part of the jobs' memory limits.


class Capacity:
    """Combines this node's claimed jobs with the latest measurement of its processes.

    Attributes:
        claimed: the jobs that this node is claiming, and that have no attempt yet.
        busy_gpus: the number of cards that other runs, nodes or programs on the machine occupy.
        idle_headroom_mw: the power that is available to jobs while none runs.
        pacing: the room that the model provider and the machine have for the jobs of batches.
    """

    def __init__(self, cache: JobCache, leases: LeaseManager) -> None:
        self._cache, self._leases = cache, leases
        self.claimed: Final[dict[str, JobRow]] = {}
        self.busy_gpus = 0
        self.idle_headroom_mw = 0
        self.pacing: Final = BatchPacing(self._jobs)
        self._loads: dict[str, ProcessLoad] = {}
        self._exited: dict[str, int] = {}  # The IDs of exited processes whose attempts remain.
        self._available_bytes: int | None = None
        self._uses: dict[str, _Use] = {}  # By process name. `_total` is always their sum.
        self._total, self._counted_cores = _Use(), 0

    def on_sample(self, loads: Mapping[str, ProcessLoad], available_bytes: int) -> None:
        """Records the use of every live process, pinned or not, and the machine's free memory."""
        self._cache.uncounted.update(name for name, _ in self._loads.items() ^ loads.items())
        self._loads, self._available_bytes = dict(loads), available_bytes
        self._exited = {n: pid for n, pid in self._exited.items() if n in self._cache.attempts}
        self._recount()

    def on_process_sample(self, name: str, load: ProcessLoad, available_bytes: int) -> None:
        """Like `on_sample`, for one process."""
        self._loads[name] = load
        self._available_bytes = available_bytes
        self._cache.uncounted.add(name)

    def on_process_exit(self, name: str, pid: int) -> None:
        """Frees a process's cores and memory while its results and bill are still being sent."""
        self._loads.pop(name, None)
        self._cache.uncounted.add(name)
        if name in self._cache.attempts:
            self._exited[name] = pid

    @property
    def is_full(self) -> bool:
        """Whether the node takes no further job, because it has `JOBS_MAX` or a problem."""
        jobs = len(self._cache.attempts) + len(self.claimed)
        return jobs >= JOBS_MAX or bool(self._leases.metrics.problem)

    @property
    def cores(self) -> int:
        return max(1, self._leases.metrics.cells)

    def free(self) -> Free:
        """Returns what the node's jobs and pinned processes leave unused."""
        self._recount()
        busy, held, used_bytes, promised_bytes = self._total
        for row in self.claimed.values():
            cores = row.cores or self.cores
            busy, held = busy + cores, held + cores
            promised_bytes += row.memory_bytes
        free_bytes = self._leases.metrics.memory_bytes - used_bytes
        if self._available_bytes is not None:
            free_bytes = min(free_bytes, self._available_bytes)
        return Free(self.cores - busy, self.cores - held, free_bytes, promised_bytes)

    def _recount(self) -> None:
        """Updates the total for the processes that have changed."""
        names = self._cache.uncounted
        if self._counted_cores != self.cores:  # A job may ask for all cores.
            self._counted_cores = self.cores
            names.update(self._uses)
        while names:
            use = self._use_of(name := names.pop())
            change = map(sub, use, self._uses.pop(name, _Use()), strict=True)
            self._total = _Use(*map(add, self._total, change, strict=True))
            if any(use):
                self._uses[name] = use

    def _use_of(self, name: str) -> _Use:
        load, attempts = self._loads.get(name), self._cache.attempts
        used_bytes = load.memory_bytes if load else 0
        if (row := self._active_row(name)) is None:
            # It has exited, or is no cluster job. The latter takes one core while it is awake.
            cores = int(load is not None and not (load.is_idle or name in attempts))
            return _Use(cores, cores, used_bytes)
        cores = row.cores or self.cores
        if load is None or load.pid != attempts[name].pid:  # It has not been measured yet.
            return _Use(cores, cores, used_bytes, row.memory_bytes)
        promised_bytes = max(0, row.memory_bytes - used_bytes)
        return _Use(0 if load.is_idle else cores, cores, used_bytes, promised_bytes)

    def free_gpus(self) -> int:
        """Returns the number of cards that no job holds or has claimed, asleep or not."""
        if not (total := self._leases.metrics.gpus):
            return 0
        taken = {name: load.gpus for name, load in self._loads.items()}
        taken |= {row.name: row.gpus for row in self._jobs()}
        return max(0, total - self.busy_gpus - sum(taken.values()))

    def fits(self, cores: int, memory_bytes: int, free: Free) -> bool:
        """Returns whether a job fits. Its `memory_bytes` is its memory limit, or 0 if it has none.

        A limit is only an upper bound, and could be more than a node ever has free. The first job
        with a limit therefore needs at most half of the node's memory, or none on an empty node.
        """
        total_bytes = self._leases.metrics.memory_bytes
        if cores and free.cores < cores:
            return False
        if not total_bytes:
            return True
        if not memory_bytes or not (self._loads or any(self._jobs())):
            return free.memory_bytes >= FREE_BYTES_MIN
        if not any(row.memory_bytes for row in self._jobs()):
            memory_bytes = min(memory_bytes, total_bytes // 2)
        return free.memory_bytes - free.promised_bytes >= memory_bytes

    def _jobs(self) -> Iterator[JobRow]:
        yield from self.claimed.values()
        yield from filter(None, map(self._active_row, self._cache.attempts))

    def _active_row(self, name: str) -> JobRow | None:
        attempt = self._cache.attempts.get(name)
        is_active = attempt and attempt.is_active and self._exited.get(name) != attempt.pid
        return self._cache.rows.get(name) if is_active else None
