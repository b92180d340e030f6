"""Labels process states and outcomes, and describes an exit in one line.

The stored values are part of the report, event and API formats and never change. The daemon
inserts `LABELS` into the web UI when it serves the page.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Protocol

if TYPE_CHECKING:
    from collections.abc import Iterable

    from maxwell.records.api.models import Process
    from maxwell.records.rate_limits import RateLimit
    from maxwell.records.run_metrics import ProcessRecord

CAUSE_WORDS: Final = {
    "wrong_answer": "wrong answer",
    "signal": "ended by a signal",
    "trap": "trapped",
    "start_failed": "could not be started",
    "budget_exhausted": "ran out of credits",
    "energy_max": "reached --energy-max",
    "spend_max": "reached --spend-max",
    "loop": "stopped in a loop",
    "memory_max": "reached the memory limit",
    "host_memory": "killed by the host for lack of memory",
    "processes_max": "reached the limit on processes",
    "output_max": "reached the 64 MiB limit on standard output",
    "output_lost": "the answer could not be stored",
    "timeout": "timed out",
    "kill_requested": "killed or interrupted",
    "grant_ended": "the grant ended",
    "node_shutdown": "the node shut down",
    "node_lost": "the node was lost",
    "supervisor_lost": "the supervisor was lost",
    "vm_failed": "the VM failed",
    "restore_failed": "could not be restored",
    "judge_failed": "the judge gave no verdict",
    "results_missing": "the results are missing",
}

NOTICE_AGE_MS: Final = 1_000
"""Any job may wait this long to start."""
AWAITING_REPLIES: Final = (
    "waiting for the replies to model calls in flight, to bill their true cost"
)
DETAIL_INDENT: Final = "  "
"""Starts the lines of a bill that only `--verbose` shows."""

LABELS: Final = {
    "born": "starting",
    # A runnable process alternates between `ready` and `running` many times per second.
    "ready": "running",
    "blocked": "sleeping",
    "broke": "outbid",
    "dead": "exited",
    "trapped": "crashed",
    "out_of_memory": "out of memory",
    "deadline": "stopped",
}
"""Labels for states and outcomes. Values that are not listed are displayed as stored."""


class ExitInfo(Protocol):
    """The exit fields of a process record or snapshot. All are None until the process exits."""

    @property
    def outcome(self) -> str | None: ...
    @property
    def cause(self) -> str | None: ...
    @property
    def reason(self) -> str | None: ...
    @property
    def exit_code(self) -> int | None: ...


def state_label(state: str, *, paused: bool = False) -> str:
    """Returns the label for a stored process state.

    >>> state_label("ready"), state_label("blocked"), state_label("broke")
    ('running', 'sleeping', 'outbid')
    """
    return "paused" if paused and state in {"broke", "pending"} else LABELS.get(state, state)


def active_label(process: Process) -> str:
    """Returns the label for the state of a process that has not exited."""
    has_reason = process.call_wait is not None or (process.reason and not process.batch)
    if has_reason and process.state == "blocked" and not process.paused:
        return "waiting"
    return state_label(process.state, paused=process.paused)


def wait_notices(processes: Iterable[Process]) -> dict[str, str]:
    """Returns a sentence for each reason for which jobs wait, unless their state shows it."""
    from maxwell.config.batches import split_member_name
    from maxwell.records.batch_holds import HOLD_REASONS
    from maxwell.records.pick import AWAITS_RESULTS
    from maxwell.records.rate_limits import limit_text
    from maxwell.views.rate_limit_format import queue_text, sized_limit_text

    names: dict[str, list[str]] = {}  # The waiting jobs and batches, by reason.
    batch_sizes: dict[tuple[str, str], int] = {}  # By reason and the name of a waiting batch.
    limits: dict[str, RateLimit] = {}  # The rate limit behind a reason, if it has one.
    for job in processes:
        if job.outcome or job.paused or job.paused_by_user or job.awaits_gpus:
            continue
        reasons = {job.reason: job.age_ms} if job.reason else {}  # With the time waited for each.
        reasons.pop(HOLD_REASONS["cores"], None)  # No warning: most batches wait for cores.
        reasons.pop(AWAITS_RESULTS, None)  # Likewise, every pick waits for results.
        if (wait := job.call_wait) is not None:
            limit = wait.limit
            reason = f"waiting for {limit_text(limit.binding, limit.provider, limit.model)}"
            reasons[reason], limits[reason] = limit.longest_wait_ms, limit
        for reason, waited_ms in reasons.items():
            if waited_ms >= NOTICE_AGE_MS:
                names.setdefault(reason, []).append(job.name)
                if job.batch:
                    batch_sizes[reason, job.name] = job.batch.count

    def is_in_waiting_batch(name: str, reason: str) -> bool:
        batch, index = split_member_name(name)
        return 0 < index <= batch_sizes.get((reason, batch), 0)

    notices: dict[str, str] = {}
    for reason, waiting in names.items():  # A batch stands for its jobs.
        first, *rest = (name for name in waiting if not is_in_waiting_batch(name, reason))
        text = reason
        if (limit := limits.get(reason)) is not None:
            text = f"waiting for {sized_limit_text(limit)}: {queue_text(limit)}"
        notices[reason] = (
            f"{first} and {len(rest):,} more are {text}" if rest else f"{first} is {text}"
        )
    return notices


def shown_lines(bill: Iterable[str], verbosity: int) -> list[str]:
    """Returns the lines of a bill, without its details unless they were requested."""
    return [line for line in bill if verbosity or not line.startswith(DETAIL_INDENT)]


def model_error_suffix(process: Process | ProcessRecord) -> str:
    """Returns a clause with the model error from which a failed job or task did not recover."""
    from maxwell.records.model_bill import unrecovered_error

    has_failed = process.outcome != "finished" or process.exit_code
    if batch := getattr(process, "batch", None):
        has_failed = batch.failed
    error = unrecovered_error(process.models) if has_failed else ""
    return error and f"; last model error: {error}"


def outcome_label(process: ExitInfo) -> str:
    """Returns a label such as `failed (exit 1)`, or an empty string if the process is active."""
    outcome, code = process.outcome or "", process.exit_code
    never_ran = outcome == "trapped" and process.cause == "start_failed"
    if never_ran or (outcome == "finished" and code):
        return f"failed (exit {code})" if code else "failed"
    return "stopped" if process.cause == "loop" else LABELS.get(outcome, outcome)


def shown_reason(process: ExitInfo) -> str:
    """Returns the exit reason, unless the label of a finished process already says everything."""
    is_plain = process.outcome == "finished" and process.cause != "wrong_answer"
    return "" if is_plain else process.reason or ""


def exit_text(process: ExitInfo, *, after: str = "") -> str:
    """Describes an exit in one line, such as `killed after 2 s: received SIGTERM`.

    A bankrupt process is described as `stopped`, because the reason names the exhausted budget.

    Args:
        after: the formatted run time, if it should be included.
    """
    reason = shown_reason(process)
    label = "stopped" if process.outcome == "bankrupt" and reason else outcome_label(process)
    return label + (f" after {after}" if after else "") + (f": {reason}" if reason else "")
