"""Decides how many more of a batch's jobs this machine has the memory and the cores for.

A periodic survey reads the available memory and the usage of every task. It sets aside what the
running tasks of all batches have yet to allocate. Between surveys, each start takes its estimate
from the rest, so the cost of a start does not grow with the number of running tasks.

A batch without a job on this machine may always start one, so every batch makes progress.

Running tasks are never paused or killed for room, because their model calls are already paid for.
The load average is not used: it includes other programs and omits frozen jobs.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Protocol

from maxwell.batch.core.task_needs import ASSUMED_BYTES, ASSUMED_SMALL_BYTES, TaskNeeds
from maxwell.node.services.batches.task_usage import peak_bytes, usage_of

if TYPE_CHECKING:
    from maxwell.config import ProcessConfig
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.process_table import ProcessTable
    from maxwell.util.clock import Clock

_SURVEY_INTERVAL_S: Final = 0.09
"""Just under an epoch, which is also the shortest interval between a supervisor's samples."""
_SURVEY_S_PER_PROCESS: Final = 0.0002
"""Lengthens the interval on a large node, which bounds the share of time that surveys take."""
_RECOUNT_S_PER_TASK: Final = 0.0005
"""Does the same for the checks between surveys of whether busy tasks have fallen asleep."""
_RESERVE_DIVISOR: Final = 16
_RESERVE_BYTES_MIN: Final = 64 << 20
_RESERVE_BYTES_MAX: Final = 1 << 30
"""The reserve is for the node's own growth, and for the cached files that programs execute."""
_OVERHEAD_BYTES: Final = 1 << 20
"""An allowance for a task's supervisor and kernel memory, which its samples omit."""
_FORGET_AFTER_S: Final = 60.0
"""A node is not told when another node's batch ends. This bounds the batches that it remembers."""
_STARTING_S: Final = 0.25
"""For this long after a start, a busy task is likely to fall asleep or exit within an epoch."""


class MachineReadings(Protocol):
    """The part of `DaemonHost` that measures the machine."""

    clock: Clock

    def available_memory_bytes(self) -> int: ...

    def bytes_until_group_kill(self) -> int | None: ...

    def usable_cores(self, cells: int) -> int: ...


class _BatchLoad:
    """The tasks of one batch on this machine, by process number, which a judge inherits."""

    def __init__(
        self, config: ProcessConfig, now_s: float, *, is_pinned_list: bool = False
    ) -> None:
        assumed_bytes = ASSUMED_BYTES if is_pinned_list or config.vm else ASSUMED_SMALL_BYTES
        assumed_bytes = min(assumed_bytes, config.memory_max_bytes) if config.command else 0
        self.needs: Final = TaskNeeds(assumed_bytes, now_s)  # Learns from the tasks so far.
        self.task_bytes = assumed_bytes  # The estimated peak of one task.
        self.tasks: dict[int, int] = {}
        """The bytes that are set aside for each task."""
        self.busy: set[int] = set()  # The tasks that are starting, have a core or wait for one.
        self.long_judges: set[int] = set()  # The tasks for which `needs.is_long_judge` holds.
        self.recount_due_s = now_s  # When `busy` may next be checked between surveys.
        self.has_time_limit: Final = config.deadline_ns is not None
        self.command_peaks_bytes: Final[dict[int, int]] = {}
        """The peaks of the commands whose judges are running."""
        self.seen_s = now_s  # When it last had a task here; see `_FORGET_AFTER_S`.
        self.started_s = now_s  # When its latest task started.


class MachineRoom:
    """Follows the tasks of all batches on this node, whether it or the cluster starts them."""

    def __init__(self, processes: ProcessTable, host: MachineReadings, cells: int) -> None:
        self._processes = processes
        self._host = host
        self._cores = host.usable_cores(cells)
        self._loads: dict[str, _BatchLoad] = {}
        self._survey_due_s = 0.0
        self._usable_bytes = 0
        """The memory that is available, or that tasks hold."""
        self._spare_bytes = 0
        """The part that is neither held, set aside nor in the reserve. It may be negative."""

    # Questions. `refresh` must precede them.

    def starts_within_memory(self, batch: str) -> int:
        load = self._loads.get(batch)
        task_bytes = ASSUMED_BYTES if load is None else load.task_bytes
        starts = self._spare_bytes // (task_bytes + _OVERHEAD_BYTES)
        return max(starts, 0 if self.task_count(batch) else 1)

    def starts_within_cores(self, batch: str) -> int:
        """Returns how many more of a batch's tasks can start before its own jobs wait for cores."""
        if (load := self._loads.get(batch)) is None:
            return self._cores
        busy_max = load.needs.busy_tasks_max(
            self._cores,
            has_time_limit=load.has_time_limit,
            long_judges=len(load.long_judges & load.busy),
            asleep=max(0, len(load.tasks) - len(load.busy)),
        )
        if len(load.busy) >= busy_max and self._now_s() >= load.recount_due_s:
            load.busy = set(filter(self._is_busy, load.busy))
            load.recount_due_s = self._now_s() + _RECOUNT_S_PER_TASK * len(load.busy)
        return max(0, busy_max - len(load.busy))

    def task_count(self, batch: str) -> int:
        load = self._loads.get(batch)
        return 0 if load is None else len(load.tasks)

    def has_just_started(self, batch: str) -> bool:
        load = self._loads.get(batch)
        return load is not None and self._now_s() < load.started_s + _STARTING_S

    def _is_long_judge(self, load: _BatchLoad, task: ProcessEntry) -> bool:
        if task.job.judged_exit is None or not task.is_alive:
            return False
        return load.needs.is_long_judge(self._processes.slot(task).cpu_ns)

    def _is_busy(self, number: int) -> bool:
        task = self._processes.by_number.get(number)
        return task is not None and usage_of(self._processes, task).is_busy

    # Events.

    def forget(self, batch: str) -> None:
        """Discards the estimates of an earlier run or batch with this name."""
        self._loads.pop(batch, None)

    def on_start(self, task: ProcessEntry, *, has_task_list: bool) -> None:
        """Counts a pinned task before the next survey finds it."""
        load = self._load_of(task, is_pinned_list=has_task_list)
        load.tasks[task.number] = load.task_bytes + _OVERHEAD_BYTES
        load.busy.add(task.number)
        load.started_s = self._now_s()
        self._spare_bytes -= load.tasks[task.number]

    def on_exit(self, task: ProcessEntry) -> None:
        """Learns from the exit of a task's command or judge."""
        load = self._load_of(task)
        peak = load.command_peaks_bytes.pop(task.number, 0)
        if task.slot is not None:
            peak = max(peak, peak_bytes(task, task.slot))
        if task.judge.is_next:  # The task goes on as its judge, and keeps its room.
            load.command_peaks_bytes[task.number] = peak
            return
        if task.judge.has_verdict and task.slot is not None:
            load.needs.add_verdict(task.slot.cpu_ns)
        if task.launch.lacked_memory or task.job.command_lacked_memory:
            tasks = sum(len(other.tasks) for other in self._loads.values())
            load.needs.add_killed(peak, self._usable_bytes // max(1, tasks))
            self._survey_due_s = 0.0
        elif task.slot is not None:
            earlier = task.job.earlier_usage
            load.needs.add_ended(peak, task.slot.cpu_ns + (earlier.cpu_ns if earlier else 0))
            if peak <= load.task_bytes:
                # Free only what was set aside. The last survey may already have counted the rest.
                self._spare_bytes += load.tasks.get(task.number, 0)
        load.tasks.pop(task.number, None)
        load.busy.discard(task.number)

    def _load_of(self, task: ProcessEntry, *, is_pinned_list: bool = False) -> _BatchLoad:
        name = task.config.batch_name
        if name not in self._loads:
            self._loads[name] = _BatchLoad(
                task.config, self._now_s(), is_pinned_list=is_pinned_list
            )
        self._loads[name].seen_s = self._now_s()
        return self._loads[name]

    def _now_s(self) -> float:
        return self._host.clock.monotonic_s()

    # Surveys.

    def refresh(self) -> None:
        """Surveys the machine, if that is due."""
        now_s = self._now_s()
        if now_s < self._survey_due_s:
            return
        current = self._processes.current
        self._survey_due_s = now_s + max(_SURVEY_INTERVAL_S, _SURVEY_S_PER_PROCESS * len(current))
        self._usable_bytes = self._spare_bytes = self._host.available_memory_bytes()
        batches: dict[str, list[ProcessEntry]] = {name: [] for name in self._loads}
        for entry in current.values():
            if entry.is_batch_job:
                batches.setdefault(entry.config.batch_name, []).append(entry)
        for name, tasks in batches.items():
            load = self._load_of(tasks[0]) if tasks else self._loads[name]
            self._survey_batch(load, tasks)
            if now_s > load.seen_s + _FORGET_AFTER_S:
                self.forget(name)
        reserve_bytes = max(_RESERVE_BYTES_MIN, self._usable_bytes // _RESERVE_DIVISOR)
        self._spare_bytes -= min(reserve_bytes, _RESERVE_BYTES_MAX)

    def _survey_batch(self, load: _BatchLoad, tasks: list[ProcessEntry]) -> None:
        """Updates a batch's estimate, and sets aside what its tasks have yet to allocate."""
        usages = {task.number: usage_of(self._processes, task) for task in tasks}
        load.tasks.clear()
        load.busy = {number for number, usage in usages.items() if usage.is_busy}
        load.long_judges = {task.number for task in tasks if self._is_long_judge(load, task)}
        running = sum(task.placed for task in tasks)
        load.needs.advance(self._now_s(), running=running, busy=len(load.busy))
        peaks = [
            max(usage.peak_bytes, load.command_peaks_bytes.get(number, 0))
            for number, usage in usages.items()
        ]
        load.task_bytes = load.needs.memory_bytes(peaks)
        for number, usage in usages.items():
            self._usable_bytes += usage.memory_bytes
            load.tasks[number] = max(0, load.task_bytes - usage.memory_bytes)
            self._spare_bytes -= load.tasks[number]
