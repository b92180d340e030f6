"""Counts the jobs that a cluster has run, whose nodes may be broken or down.

A job whose node is down counts as failed, so that the batch can go on and finish. That result is
*provisional*, and `correct` replaces it once the node has returned or was removed.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.batch.core.fair_chance import ANSWERS
from maxwell.batch.core.node_tallies import count_job, may_be_to_blame
from maxwell.batch.core.rerun_plan import continued
from maxwell.batch.core.results import NOT_RUN, ProvisionalResult, has_succeeded
from maxwell.batch.core.verdicts import blocker_of, failure_of, is_clean_exit, was_answered

if TYPE_CHECKING:
    from maxwell.batch.core.batch import Batch
    from maxwell.config import ProcessConfig
    from maxwell.records.api.models import Process
    from maxwell.records.task_results import TaskResult

_KEY_CAUSES: Final = frozenset({"provider_key", "provider_credit"})
_NODE_TESTS: Final = ANSWERS | {"start_failed", "judge_failed", "vm_failed"}
"""The causes that say anything about the node that ran a job."""
_EARLY_MS: Final = 10_000


def count_exit(
    batch: Batch, index: int, exited: Process, used_nodes: list[str], provisional_id: str = ""
) -> None:
    """Ends the attempt of an active task.

    Args:
        batch: the task's batch.
        index: the task.
        exited: the status of its job, over all restarts.
        used_nodes: the nodes that are up and have had jobs of the batch.
        provisional_id: the job's ID, if a node's return can change its status.
    """
    if provisional_id and batch.results.is_recorded():
        _mark_provisional(batch, index, provisional_id, exited)
    else:  # The warnings of a provisional result would not remain true.
        batch.cursor.add_warnings(exited, batch.template)
    batch.add_process(index, exited)
    is_attempt = batch.result(index).judged_next is None
    blames_node = is_attempt and _count_on_node(batch, exited, used_nodes)
    batch.end_attempt(index, exited, blames_node=blames_node)


def _mark_provisional(batch: Batch, index: int, job_id: str, exited: Process) -> None:
    counted = replace(exited, what="", quoted="", warnings=())
    before = batch.results.get(index)
    batch.results.set_provisional(index, ProvisionalResult(job_id, counted, before))
    batch.cursor.provisional += 1
    if exited.cause == "node_lost":
        batch.cursor.silent[index] = str(exited.node)


def _count_on_node(batch: Batch, exited: Process, used_nodes: list[str]) -> bool:
    """Adds a job to its node's tally, and returns whether that node may have made it fail."""
    if not exited.node:
        return False
    tallies = batch.cursor.nodes
    failure = failure_of(batch.template, exited)
    if failure is not None and failure.cause in _KEY_CAUSES:  # Each node has its own key.
        count_job(tallies, exited.node, failed=True, is_early=True)
        failing = {node for node, tally in tallies.items() if tally.early_in_row}
        return not failing.issuperset(used_nodes)
    if exited.cause not in _NODE_TESTS or blocker_of(exited):
        return False
    is_early = _is_early(batch.config, exited)
    count_job(tallies, exited.node, failed=not is_clean_exit(exited), is_early=is_early)
    return may_be_to_blame(tallies, exited.node, used_nodes)


def _is_early(config: ProcessConfig, exited: Process) -> bool:
    """Returns whether a job got no model reply and, unless it has a dollar limit, ended soon."""
    if was_answered(exited):
        return False
    return config.limits_cost or exited.age_ms < _EARLY_MS


def awaits_correction(batch: Batch, index: int, job_id: str) -> bool:
    """Returns whether a task's result is the provisional one of this job."""
    provisional = batch.results.provisional(index)
    if provisional is None or provisional.job_id != job_id:
        return False
    return batch.results.get(index) is not None


def correct(batch: Batch, index: int, exited: Process | None) -> None:
    """Replaces a result that `awaits_correction`. Without `exited`, the counted status stands.

    The job is not among the latest, so it neither extends nor ends a run of failures.
    """
    cursor = batch.cursor
    provisional = batch.results.provisional(index)
    assert provisional is not None, "BUG: the result is final"
    before = replace(provisional.before or NOT_RUN, outcome="queued")
    cursor.reopen(index, provisional.counted, before, batch.result(index))
    batch.replace_result(index, batch.result(index), before)
    batch.results.set_provisional(index, None)

    exited = exited or provisional.counted
    batch.add_process(index, exited)
    cursor.add_warnings(exited, batch.template)
    batch.record_attempt(index, exited)
    result = batch.result(index)
    if result.outcome == "failed" and provisional.continued_by and not batch.has_finished:
        cursor.remove_failure(index, exited, result)
        batch.replace_result(
            index, result, continued(batch.config, result, provisional.continued_by)
        )
        result = batch.result(index)
        cursor.count(index, exited, result)
    if cursor.turn_of(index) > cursor.last_index and result.outcome != "succeeded":
        _unskip(batch, index, exited, result)
    elif result.outcome == "queued" or cursor.pick is not None:
        batch.reload_queue()
    if cursor.curve:  # Only a batch with a task list plots solved tasks against cost.
        cursor.add_curve_point(result.history[-1].step)
    if not cursor.provisional:
        cursor.refill_failed_indexes(
            earlier
            for earlier in cursor.taken_indexes()
            if earlier not in cursor.active and not has_succeeded(batch.results, earlier)
        )


def _unskip(batch: Batch, index: int, exited: Process, result: TaskResult) -> None:
    """Queues a corrected task after `last_index`, which a retry of release 0.4.0 had skipped."""
    if result.outcome == "queued":
        batch.cursor.requeued -= 1
    else:
        batch.cursor.remove_failure(index, exited, result)
    batch.cursor.skipped -= 1
    batch.replace_result(index, result, replace(result, outcome="queued"))
