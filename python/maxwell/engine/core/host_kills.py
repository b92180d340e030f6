"""Keeps a task from being scored as wrong when the host has killed one of its processes.

The victim may be the command, one of its children, its VM, a sandbox or its judge. A task that
succeeds anyway is solved. Any other ends with the cause `host_memory`, which its batch repeats.
That cause never becomes a `Judging.command`.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final

from maxwell.records.exit_status import ExitStatus
from maxwell.runtimes.command.kernel_files import read_kernel_file, write_kernel_file

if TYPE_CHECKING:
    from maxwell.engine.core.process_state import ProcessEntry

_SIGKILL_CODE: Final = 137
COMMAND_KILLED: Final = ExitStatus(
    "killed", "host_memory", "the host killed it for lack of memory", _SIGKILL_CODE
)
JUDGE_KILLED: Final = ExitStatus(
    "killed", "host_memory", "the host killed its judge for lack of memory", _SIGKILL_CODE
)
STOPPED_FOR_MEMORY: Final = ExitStatus("killed", "signal", "killed by SIGKILL", _SIGKILL_CODE)
"""For a process that the node kills in the kernel's place; see `group_kill_guard`."""
_CONSEQUENCES: Final = frozenset(
    {"exited", "signal", "timeout", "vm_failed", "results_missing", "wrong_answer", "judge_failed"}
)
"""The causes with which a job may fail because it has lost a process."""
_OOM_SCORE_INCREASE: Final = 250
"""Linux then counts a task as larger than it is by a quarter of all memory."""
_OOM_SCORE_MAX: Final = 999
"""1,000 identifies `exec` commands."""


def prefer_as_victim(entry: ProcessEntry, pid: int) -> None:
    """Has the OOM killer choose a task, which can run again, even if the node is larger."""
    if not (entry.owner or entry).is_batch_job:
        return
    path = f"/proc/{pid}/oom_score_adj"
    with suppress(OSError, ValueError):
        score = int(read_kernel_file(path)) + _OOM_SCORE_INCREASE
        write_kernel_file(path, str(min(score, _OOM_SCORE_MAX)))


def record_host_kill(entry: ProcessEntry) -> None:
    """Marks the task that a process or a sandbox belongs to, if any."""
    task = entry.owner or entry
    if task.is_batch_job:
        task.launch.lacked_memory = True


def is_killed_outright(entry: ProcessEntry, status: ExitStatus) -> bool:
    """Returns whether the command itself was the victim, so that it is not worth a judge."""
    if not entry.launch.lacked_memory or entry.job.is_judge:
        return False
    return status.cause in _CONSEQUENCES and status.exit_code == _SIGKILL_CODE


def blamed_on_host(entry: ProcessEntry, status: ExitStatus) -> ExitStatus:
    """Replaces a job's final status if it is a failure that the host may have caused."""
    has_succeeded = status.cause == "exited" and not status.exit_code
    if has_succeeded or status.cause not in _CONSEQUENCES:
        return status
    if command_lacked_memory(entry):
        return COMMAND_KILLED
    return JUDGE_KILLED if entry.launch.lacked_memory else status


def command_lacked_memory(entry: ProcessEntry) -> bool:
    """Returns whether the host has killed a process of a job before any judge started."""
    return entry.job.command_lacked_memory if entry.job.is_judge else entry.launch.lacked_memory
