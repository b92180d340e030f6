"""Decides when a spending limit stops a process.

A command is told to stop while it still has a *shutdown reserve*, a part of its limit that pays for
its exit. A job that its account refills has a *default budget* unless it sets `energy_max`. A job
with `on_broke = "pause"` pauses instead of ending, and pays rent from its *pause reserve*.

While a command runs, `stop_status` says whether to stop it. A limit can also end it indirectly, as
when it fails on a refused model call, so `apply_limits` decides after each exit if one is to blame.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.engine.core.job_funds import SHUTDOWN_DIVISOR
from maxwell.records.exit_status import ExitStatus
from maxwell.records.judging import NOT_SCORED
from maxwell.records.model_bill import total
from maxwell.units import format_energy

if TYPE_CHECKING:
    from maxwell.config import AssignedJob, NodeConfig, ProcessConfig
    from maxwell.engine.core.journal import Journal
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.market.ledger import Ledger

GRACE_NS: Final = 5_000_000_000
"""Time between SIGTERM and SIGKILL."""


def without_reserve(credits: int, held: int) -> int:
    """Returns an account's `credits`, less a tenth of what it had before calls took `held`."""
    return max(0, credits - (credits + held) // SHUTDOWN_DIVISOR)


def has_daily_limit(ledger: Ledger, config: AssignedJob) -> bool:
    """Returns whether a job that starts now has a payer with a daily limit, on any node."""
    return config.has_home_limit if config.home_account else ledger.has_daily_limit(config.account)


def may_soften(ledger: Ledger, config: ProcessConfig) -> bool:
    """Returns whether a job has a hard dollar limit, and would be accepted with `--soft-limit`."""
    if config.has_soft_limit or not config.limits_cost or config.energy_max_uj is not None:
        return False
    has_grant = config.account in ledger.grants
    return not (has_grant or config.sandbox or has_daily_limit(ledger, config))


def out_of_funds(reason: str) -> ExitStatus:
    """Returns the exit status of a process whose balance or account has run out."""
    return ExitStatus("bankrupt", "budget_exhausted", reason)


def budget_used(budget_uj: int, reserve_uj: int) -> ExitStatus:
    """Returns the exit status of a command that has only its shutdown reserve left."""
    return out_of_funds(
        f"used {format_energy(budget_uj - reserve_uj)} of its {format_energy(budget_uj)} budget "
        "(the rest is reserved for shutdown)"
    )


def taxes_erasure(entry: ProcessEntry, node: NodeConfig) -> bool:
    return node.command_erasure_tax or entry.capabilities.always_taxed


def energy_exhausted(entry: ProcessEntry) -> ExitStatus | None:
    """Returns the exit status if the job has used up its `energy_max`."""
    limit_uj = entry.config.energy_max_uj
    if limit_uj is None:
        return None
    reserve_uj = entry.funds.shutdown_reserve(limit_uj) if entry.capabilities.graceful_stop else 0
    return _at_limit(entry, limit_uj) if _counted_uj(entry) >= limit_uj - reserve_uj else None


def _counted_uj(entry: ProcessEntry) -> int:
    return entry.bill.usage.used_uj + entry.bill.borrowed_uj


def _at_limit(entry: ProcessEntry, limit_uj: int) -> ExitStatus:
    used_uj = _counted_uj(entry)
    text = f"used {format_energy(used_uj)} of its {format_energy(limit_uj)} energy limit"
    if entry.capabilities.graceful_stop and used_uj < limit_uj:
        text += " (the rest is reserved for shutdown)"
    return ExitStatus("bankrupt", "energy_max", text)


def owner_exhausted(ledger: Ledger, job: ProcessEntry | None) -> ExitStatus | None:
    """Returns the exit status of a sandbox that has used up the fixed funds of a pausable job.

    Any other job ends at that point, and its sandboxes with it.
    """
    if job is None or job.config.on_broke != "pause" or job.config.funding.is_refilled:
        return None
    if not job.is_alive or job.funds.balance(ledger) > job.sandboxes.bill().local_uj:
        return None
    return out_of_funds("its job's funds are used up")


def has_spent_default_budget(entry: ProcessEntry) -> bool:
    """Returns whether a process has only the shutdown reserve left of a default budget."""
    if (budget_uj := entry.config.funding.budget_uj) is None:
        return False
    return entry.funds.budget_used_uj >= budget_uj - entry.funds.shutdown_reserve(budget_uj)


def has_spent_own_funds(entry: ProcessEntry) -> bool:
    """Returns whether a process that has run out of credits got all that its options allow."""
    if entry.config.funding.is_refilled:
        return has_spent_default_budget(entry)
    has_short_grant = entry.funds.reduced_funds_uj and entry.job.continuation is None
    return entry.placed and not has_short_grant


def stop_status(entry: ProcessEntry, now_ns: int) -> ExitStatus | None:
    """Returns the exit status of a running command if a limit requires it to stop."""
    if status := energy_exhausted(entry):
        return status
    if (status := entry.judge.answer_failure) and status.cause == "output_max":
        return status
    # `maxwell fund` extends a default budget, so a pausable job pauses at the end of it.
    if entry.config.on_broke != "pause" and has_spent_default_budget(entry):
        return out_of_funds(
            f"used {format_energy(entry.funds.budget_used_uj)} of its default budget of "
            f"{format_energy(entry.config.funding.budget_uj or 0)} "
            "(the rest is reserved for shutdown)"
        )
    if (sandbox := entry.config.sandbox) and (sandbox.owner or sandbox.stays):
        return None  # Its calls are refused, but its files are still needed.
    return None if entry.calls is None else entry.calls.stop_status(now_ns)


def warn_of_default_budget(entry: ProcessEntry, journal: Journal, now_ns: int) -> None:
    """Mentions a command's default budget once, when it has used a tenth of it."""
    budget_uj = None if entry.config.energy_max_uj else entry.config.funding.budget_uj
    if budget_uj is None or 10 * entry.funds.budget_used_uj < budget_uj:
        return
    text = "it has used a tenth of its default budget"
    if not entry.funds.is_budget_announced:
        entry.funds.is_budget_announced = True
        text += f" of {format_energy(budget_uj)}; --energy-max replaces that budget"
        entry.warnings.append(text)
        journal.warn_about(now_ns, entry.name, text)


def pause_reserve_spent(credits: int) -> ExitStatus:
    """Returns the exit status of a paused job whose rent has used up its reserve."""
    return out_of_funds(
        f"its pause reserve of {format_energy(credits)} ran out before it was funded"
    )


def _has_spent_pause_reserve(entry: ProcessEntry) -> bool:
    return (
        entry.funds.pause_reserve_credits > 0
        and entry.slot is not None
        and entry.slot.rent_unpaid > 0
    )


def _cut_reply_status(entry: ProcessEntry) -> ExitStatus | None:
    """Returns the status of a command that has exited with 0, if a limit cut one of its replies.

    A job with a judge is left to its verdict, and a batch applies this rule to its tasks itself.
    A *harness* is a job with several conversations, each of which is one *sample*.
    """
    config = entry.config
    if config.judge or entry.is_batch_job or config.is_key or config.sandbox:
        return None
    if not any(model.truncated for model in entry.bill.models + entry.sandboxes.bill().models):
        return None
    bill, conversations = total(entry.bill.usage.models), entry.job.conversations
    is_harness = conversations is not None and conversations.last_number > 1
    has_ended_a_sample = bill.may_have_reached(config.conversation_spend_max_microusd)
    if is_harness and has_ended_a_sample and not bill.may_have_reached(config.spend_max_microusd):
        return None  # That limit exists to end one conversation while the job continues.
    from maxwell.records.judge_rules import cut_reply_status

    return cut_reply_status(config, bill)


def apply_limits(ledger: Ledger, entry: ProcessEntry, status: ExitStatus) -> ExitStatus:
    """Returns the exit status, changed to `bankrupt` if a spending limit caused the exit.

    Also sets `entry.limit_reached`, which forbids a restart, even if the status stays. Call this
    after closing the process's model gateway and before recording its final charges in the ledger.
    """
    calls, limit_uj = entry.calls, entry.config.energy_max_uj
    overrun = None if calls is None else calls.overrun_status
    refusal = None if calls is None else calls.refusal
    entry.limit_reached = bool(overrun or energy_exhausted(entry))
    if status.outcome == "bankrupt" and entry.kill_status is not None:
        # The command ran out of credits during its grace period.
        return entry.kill_status
    if status.outcome not in {"finished", "bankrupt"}:
        return status
    if entry.gpu is not None and status == entry.gpu.cut_off and not entry.limit_reached:
        return status  # Its cards could not be read, so its bill is below the limit.
    if calls is not None and (held := calls.hold.status):
        entry.limit_reached = True
        return replace(held, unsupported=status.unsupported)
    if calls is not None and refusal is not None and refusal.is_final:
        # A job that handled one oversized call may still have most of its limit.
        entry.limit_reached |= bool(status.exit_code) or calls.is_exhausted
    is_exhausted = calls is not None and calls.is_exhausted
    # The first limit that explains the exit replaces its status.
    if overrun:  # A call has cost more than a hard limit allowed.
        limit = overrun
    elif calls is not None and (loop := calls.refused_loop.final_status(status)):
        # A job with other conversations that has failed by itself keeps its restart policy.
        entry.limit_reached |= status.cause == "loop" or not calls.refused_loop.has_others
        limit = loop
    elif refusal and (status.exit_code or (is_exhausted and status.cause == refusal.status.cause)):
        limit = refusal.status  # It failed, or was stopped, after a call was refused for funds.
    elif entry.sandboxes.refusal and entry.config.batch_name and status.exit_code == NOT_SCORED:
        # A harness takes the refusal for an outage, but a repeat would spend the limit again.
        entry.limit_reached, limit = True, entry.sandboxes.refusal
    elif (
        status.outcome == "bankrupt"
        and limit_uj is not None
        and (entry.limit_reached or entry.funds.refill_max(ledger) == 0)
    ):
        entry.limit_reached, limit = True, _at_limit(entry, limit_uj)
    elif status.outcome == "bankrupt" and _has_spent_pause_reserve(entry):
        limit = pause_reserve_spent(entry.funds.pause_reserve_credits)
    elif status.is_clean and (cut := _cut_reply_status(entry)):
        limit = cut
    else:
        if calls is not None and status.outcome == "finished" and not status.exit_code:
            calls.on_success()
        if entry.limit_reached and (entry.config.restart == "always" or entry.job.replicates_usage):
            entry.warnings.append("it reached its lifetime limit and will not be restarted")
        return status
    return replace(limit, unsupported=status.unsupported)
