"""Builds client-facing status and explanations for active and exited processes.

`process_status` turns a `ProcessEntry` into the API's `Process`, and `exited_process` into what a
daemon keeps after the exit. `explain_process` writes the text of `maxwell why` from either.
"""

from __future__ import annotations

import re
import shlex
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from maxwell.engine.core.judged_exits import judging_of
from maxwell.engine.core.process_reports import (
    current_warnings,
    process_record,
    process_view,
    total_record,
    with_sandboxes,
)
from maxwell.engine.core.process_waits import waiting_reason
from maxwell.engine.core.spending_limits import has_spent_default_budget
from maxwell.engine.drivers.model_calls.key_driver import NO_WORKLOAD
from maxwell.market.rent import rent_per_second
from maxwell.records.api.abridged_text import (
    BRIEF_BYTES_MAX,
    TEXT_BYTES_MAX,
    abridge,
    abridge_arguments,
)
from maxwell.records.api.models import Network, Process, PublishedPort, Sandbox
from maxwell.records.api.sandbox_label import LABEL, describe_sandbox, without_token
from maxwell.records.api.state_dir import UPLOADS_DIR
from maxwell.records.judging import KeptAttempt
from maxwell.records.preload_bill import add_preload_bills
from maxwell.records.run_metrics import ProcessRecord
from maxwell.units import PPM, format_bytes, format_cost
from maxwell.views.event_log_replay import ProcessHistory, Sample
from maxwell.views.status_text import active_label

if TYPE_CHECKING:
    from maxwell.config import ProcessConfig
    from maxwell.config.schema import SandboxConfig
    from maxwell.energy import NodeReading
    from maxwell.engine.core.process_state import ProcessEntry

_UPLOAD_DIRECTORY: Final = re.compile(rf"(?s)\A.*/{UPLOADS_DIR}/[0-9a-f]{{64}}/(?!.*/)")
"""A module is shown without the path that it has in the store of uploads."""

KEY_COMMAND = "(model key)"
"""The `what` of a model key's process."""
TEXT_WIDTH = 100
RESERVE_PPM = 1_000_000
"""The node's minimum price."""


class ExitedProcess(msgspec.Struct, frozen=True):
    """The retained record of an exited process."""

    process: Process
    record: ProcessRecord
    history: ProcessHistory
    bid_reasons: tuple[str, ...] = ()
    is_superseded: bool = False
    """Whether a grant's job has taken over its name."""
    earlier: ProcessRecord | None = None
    """The usage of a VM before the daemon restarted, which `record` excludes."""
    exited_ns: int = 0
    """The node's steady time at the exit; 0 until `ExitHistory` has seen the record."""
    kept: KeptAttempt | None = None
    """See `Job.kept`."""

    @property
    def total(self) -> ProcessRecord:
        """The record to show on the process's bill."""
        total = total_record(self.record, self.earlier)
        # Earlier releases stored reasons of several megabytes.
        return replace(total, reason=abridge(total.reason, TEXT_BYTES_MAX))


def command_line(config: ProcessConfig, bytes_max: int) -> tuple[str, str]:
    """Returns a job's command line for its status: plain (`what`), and `quoted` for a shell."""
    if config.is_key:
        return KEY_COMMAND, KEY_COMMAND
    if config.sandbox and LABEL in config.sandbox.labels and config.command[1:] == ("idle",):
        text = describe_sandbox(config.sandbox.labels[LABEL], config.sandbox.owner)
        return abridge(text, bytes_max), abridge(shlex.join(config.command), bytes_max)
    if config.index:
        bytes_max = min(bytes_max, BRIEF_BYTES_MAX)
    argv = config.command or (_UPLOAD_DIRECTORY.sub("", config.module), *config.args)
    kept = abridge_arguments(argv, bytes_max)
    return abridge(" ".join(kept), bytes_max), abridge(shlex.join(kept), bytes_max)


def process_status(entry: ProcessEntry, bytes_max: int = TEXT_BYTES_MAX) -> Process:
    """Returns a process's status as an API model, with a command line of at most `bytes_max`."""
    config, view, slot = entry.config, process_view(entry), entry.slot
    what, quoted = command_line(config, bytes_max)
    seconds = view.bankrupt_in_s
    now_ns, usage, sandboxes = entry.seen_ns, entry.bill.usage, entry.sandboxes.bill()
    status = Process(
        name=config.name,
        pid=entry.number,
        account=config.account,
        state=view.state,
        kind="command" if config.command or config.is_key else "module",
        what=what,
        quoted=quoted,
        submitted_at=datetime.fromtimestamp(entry.job.registered_s, UTC).isoformat(
            timespec="seconds"
        ),
        age_ms=max(0, now_ns - entry.registered_ns) // 1_000_000,
        balance_credits=view.balance_credits if entry.exit_status is None else 0,
        paid_credits=view.paid_credits + entry.bill.remote_call_credits + sandboxes.paid_credits,
        earned_credits=view.earned_credits,
        energy_uj=view.energy_uj + sandboxes.energy_uj,
        power_mw=view.power_mw,
        # Prefer the configured bid: the cell applies a new one only when it next runs.
        bid_ppm=config.bid_ppm or view.bid_ppm,
        price_ppm=view.price_ppm,
        is_in_batch=bool(config.batch_name) or msgspec.UNSET,
        memory_bytes=0 if slot is None else slot.memory_bytes,
        results=view.results,
        bankrupt_in_ms=None if seconds is None else int(seconds * 1_000),
        outcome=view.outcome,
        cause=view.cause,
        reason=view.reason,
        exit_code=None if entry.exit_status is None else entry.exit_status.exit_code,
        restarts=entry.job.restarts,
        restart=config.restart,
        attempts=entry.job.attempts,
        holder=config.holder,
        bits_q32=entry.earnings.bits_q32,
        used_uj=usage.used_uj,
        rent_credits=0 if slot is None else slot.rent,
        preload_bill=entry.bill.preload,
        models=usage.models,
        spend_max_microusd=config.spend_max_microusd,
        has_soft_limit=config.has_soft_limit,
        discounts=config.discounts,
        has_transcripts=config.has_transcripts,
        energy_max_uj=config.energy_max_uj,
        default_budget_uj=config.funding.budget_uj,
        paused=view.paused,
        paused_by_user=entry.job.is_paused_by_user,
        pause_reserve_credits=entry.funds.pause_reserve_credits,
        limit_reached=entry.limit_reached,
        warnings=current_warnings(entry),
        fleet_warnings=entry.job.fleet_warnings,
        directory_id=config.directory_id,
    )
    if entry.call_status.wait and entry.calls is not None and entry.exit_status is None:
        status = replace(status, call_wait=entry.calls.wait)
    if entry.calls is not None and entry.calls.loop is not None and entry.exit_status is None:
        status = replace(status, loop=entry.calls.loop)
    if (judging := judging_of(entry)) is not None:
        status = replace(status, judging=judging)
    if entry.is_batch_job and entry.job.kept is None:
        status = _with_command_facts(status, entry)
    if (ended := entry.exit_status) is not None and ended.error:
        status = replace(
            status, error=ended.error, error_kind=ended.error_kind, missing_file=ended.missing_file
        )
    if config.gpus:
        is_queued = entry.waits.for_gpus and entry.exit_status is None and not entry.awaits_resume
        status = replace(
            status, gpus_awaited=config.gpus if is_queued else 0, gpus=entry.cards.uuids
        )
    if entry.gpu is not None:
        status = replace(status, gpu=entry.gpu.bill)
    if entry.endpoints.ports:
        status = replace(
            status, ports=tuple(PublishedPort(*one) for one in entry.endpoints.ports.items())
        )
    if config.sandbox and entry.exit_status is None and entry.job.kill_reason is None:
        status = replace(status, sandbox=_sandbox_status(entry, config.sandbox))
        status = without_token(status)
    if (vm := entry.vm) is not None:
        status = replace(status, image=vm.image, vm_backend=vm.backend)
        if entry.exit_status is None:
            status = replace(status, vm_state=vm.state, checkpoint_bytes=vm.checkpoint_bytes)
    if (earlier := entry.job.earlier_usage) is None:
        return status
    earlier = with_sandboxes(earlier)
    return replace(
        status,
        age_ms=status.age_ms + (earlier.died_ns - earlier.born_ns) // 1_000_000,
        paid_credits=status.paid_credits + earlier.paid_credits,
        earned_credits=status.earned_credits + earlier.earned_credits,
        energy_uj=status.energy_uj + earlier.energy_uj,
        results=status.results + earlier.results,
        bits_q32=status.bits_q32 + earlier.bits_q32,
        preload_bill=add_preload_bills(status.preload_bill, earlier.preload_bill),
    )


def _with_command_facts(status: Process, entry: ProcessEntry) -> Process:
    """Tells a batch if the command used up its budget itself, or met a *setback* from outside."""
    command = entry.job.judged_exit or entry.judge.unjudged_exit or entry.exit_status
    if command is None:
        return status
    # Rent in a pause may have taken the budget, unless the end of the budget caused that pause.
    is_own_doing = command.setback != "paused" or entry.config.on_broke == "pause"
    if command.cause == "budget_exhausted" and is_own_doing and has_spent_default_budget(entry):
        return replace(status, has_spent_default_budget=True)
    return replace(status, setback=command.setback) if command.setback else status


def _sandbox_status(entry: ProcessEntry, sandbox: SandboxConfig) -> Sandbox:
    config = entry.config
    return Sandbox(
        labels=sandbox.labels,
        expires_unix_ms=int(sandbox.expires_s * 1_000),
        on_timeout=sandbox.on_timeout,
        timeout_ms=sandbox.timeout_ns // 1_000_000,
        is_timed_out=sandbox.is_timed_out,
        cores=config.cores,
        memory_max_bytes=config.memory_max_bytes,
        disk_max_bytes=config.disk_max_bytes,
        allow_hosts=config.allow_hosts,
        network=Network(allow_out=sandbox.allow_out, deny_out=sandbox.deny_out),
        owner=sandbox.owner,
        stays=sandbox.stays,
        is_stopping=entry.is_stopping or entry.kill_status is not None,
        stop_reason=entry.job.stop_reason,
    )


def exited_process(entry: ProcessEntry) -> ExitedProcess:
    status, record, earlier = process_status(entry), process_record(entry), entry.job.earlier_usage
    return ExitedProcess(
        status, record, _history(entry), entry.job.bid_reasons, earlier=earlier, kept=entry.job.kept
    )


def explain_process(
    process: ExitedProcess | ProcessEntry, before: ExitedProcess | None = None
) -> str:
    """Explains a process's exit or present state. `before` is its previous attempt, if any."""
    from rich.console import Console

    from maxwell.views.exit_explanation import explain_record
    from maxwell.views.explain_linux_process import describe_model_calls
    from maxwell.views.explain_text import explanation_view

    source = process if isinstance(process, ExitedProcess) else process.job
    reasons = "".join(f"  {reason}\n" for reason in source.bid_reasons)
    bids = reasons and f"Latest bid changes:\n{reasons}"
    if not isinstance(process, ExitedProcess):
        previous = "" if before is None else _previous_attempt_text(before, process)
        return _active_text(process) + previous + bids
    if (record := process.total).module_digest == NO_WORKLOAD.digest:
        title = f"{record.name} is a grant's key that is not in use: {record.reason}"
        return "\n".join([title, *describe_model_calls(record), ""])
    explanation = explain_record(process.total, process.history)
    console = Console(width=TEXT_WIDTH, color_system=None, force_terminal=False)
    with console.capture() as captured:
        console.print(explanation_view(explanation, width=TEXT_WIDTH, is_on_node=True))
    continued = (
        "The totals include its judge or earlier boots of the node, but the samples and their "
        "times cover only the last part.\n"
    )
    paused = "It ended during a `maxwell pause`, which stops neither rent nor time limits.\n"
    ran_out = process.process.paused_by_user and process.record.outcome in {"bankrupt", "deadline"}
    notes = continued * (process.earlier is not None) + paused * ran_out
    return captured.get() + notes + bids


def explain_kept_attempt(kept: KeptAttempt, attempt: ExitedProcess | None) -> str:
    """Describes the attempt of a job that runs only a judge. `attempt` is its record, if any."""
    from maxwell.views.explain_linux_process import describe_model_calls
    from maxwell.views.number_format import joules

    lines = [
        f"This job is only the judge of attempt {kept.number}, and the figures above are its own.",
        f"That attempt had already used {joules(kept.energy_uj)} and "
        f"{format_cost(kept.cost_microusd)}, which count against its limits.",
    ]
    if attempt is not None and attempt.kept is None:
        lines += describe_model_calls(attempt.total)
    return "\n".join(lines) + "\n"


def format_bill(exited: ExitedProcess, reading: NodeReading) -> str:
    """Returns the bill of an exited process, as `maxwell run` prints it."""
    from maxwell.views.exit_summary import accuracy_text, bill_lines

    accuracy = accuracy_text(reading.provenance, reading.interval_uj, reading.metered_uj)
    # A node checks conservation at every settlement and exits if it fails.
    return "\n".join(bill_lines(exited.total, accuracy, is_conserved=True)) + "\n"


def _previous_attempt_text(before: ExitedProcess, entry: ProcessEntry) -> str:
    from maxwell.views.process_list_format import job_status_text

    noun = "time" if entry.job.restarts == 1 else "times"
    return (
        f"Restarted {entry.job.restarts:,} {noun}. Previous attempt: "
        f"{job_status_text(before.process)}\n"
    )


def _active_text(entry: ProcessEntry) -> str:
    """Describes a process's usage, and then the first thing that stops or threatens it."""
    from maxwell.views.explain_linux_process import describe_model_calls, gpu_lines
    from maxwell.views.limit_advice import fund_command
    from maxwell.views.number_format import joules, price, seconds
    from maxwell.views.rate_limit_format import wait_lines

    process = process_status(entry)
    lines = [
        f"{process.name} is {active_label(process)} (submitted {process.age_ms / 1e3:,.1f} s ago)",
        f"It has used {joules(process.energy_uj)}, paid {joules(process.paid_credits)} and earned "
        f"{joules(process.earned_credits)}. Its balance is {joules(process.balance_credits)}.",
        *(f"{line}." for line in gpu_lines(process.gpu, process.energy_uj)),
        f"Its bid is {price(process.bid_ppm)} credits/µJ, and the last price it paid was "
        f"{price(process.price_ppm)}.",
    ]
    wait = "as long as its account can pay"
    if (left := entry.funds.waiting_credits(process.balance_credits)) is not None:
        wait = f"up to {seconds(left / rent_per_second(process.memory_bytes))}"
    rent = f"It pays {joules(rent_per_second(process.memory_bytes))} of rent per second, and can "
    rent += f"wait {wait}{', within its time limit' if entry.config.deadline_ns else ''}."
    if entry.config.is_key:
        lines = [f"{process.name} is a grant's key, for programs that the node did not start."]
    elif process.state == "pending":
        left_ns = entry.config.start_after_ns - entry.seen_ns
        why = "starting now"
        if entry.waits.for_image and not entry.awaits_resume:
            why = entry.waits.for_image
        elif waiting_reason(entry) is not None:
            why = waiting_reason(entry)
        elif left_ns > 0 and not entry.placed:
            why = f"scheduled to start in {seconds(left_ns / 1e9)}"
        lines = [f"{process.name} is pending: {why}"]
    elif entry.awaits_resume:
        author = "`maxwell pause`"
        if sandbox := entry.config.sandbox:
            author = "Its timeout" if sandbox.is_timed_out else f"Its client or {author}"
        lines += [
            f"{author} has paused it. To continue, run `maxwell resume {process.name}`.",
            rent,
        ]
        if entry.calls is not None and (notice := entry.calls.hold.notice):
            lines.append(f"It is also {notice}.")
    elif entry.is_held:
        lines += [f"It is {waiting_reason(entry)}.", rent]
    elif process.paused and entry.gpu is not None:
        owed_uj = entry.gpu.owed_uj
        lines.append(
            f"It is short of credits, owes {joules(owed_uj)} for its GPUs, and keeps "
            "paying for them. Add credits with "
            f"`{fund_command(process.name, owed_uj + process.pause_reserve_credits)}`."
        )
    elif process.paused:
        lines += [
            f"It is paying rent from its pause reserve of {joules(process.pause_reserve_credits)} "
            f"and will be killed in {seconds((process.bankrupt_in_ms or 0) / 1e3)}.",
            "To resume it, raise its balance above the reserve with "
            f"`{fund_command(process.name, process.pause_reserve_credits)}`.",
        ]
    elif process.state == "broke" and 0 < (entry.config.bid_ppm or 0) < RESERVE_PPM:
        lines.append(
            "It gets no CPU time because its bid is below the minimum of 1 credit/µJ. Raise the "
            f"bid with `maxwell bid {process.name} 1`."
        )
    elif entry.calls is not None and entry.calls.provider_wait:
        lines.append(f"It is {entry.calls.provider_wait}.")
    elif entry.waits.for_credits:
        lines.append(f"It is {entry.waits.for_credits}.")
    elif process.bankrupt_in_ms is not None and not (
        entry.cards.uuids and entry.config.funding.is_refilled
    ):
        lines.append(
            f"At this rate, its balance will run out in {process.bankrupt_in_ms / 1e3:,.0f} s."
        )
    lines += wait_lines(process.call_wait)
    if entry.cards.uuids:
        lines.append(f"It holds {', '.join(entry.cards.uuids)}.")
    if entry.bid.thermal_quota_ppm < PPM and entry.config.bid_ppm is None:
        lines.append(
            "The node is hot, so jobs without an explicit bid share "
            f"{entry.bid.thermal_quota_ppm / PPM:.1%} of each core."
        )
    lines += _vm_lines(entry)
    details = describe_model_calls(total_record(process_record(entry), entry.job.earlier_usage))
    pause = entry.calls.hold.notice if entry.calls is not None else None
    if pause and any(pause in line for line in lines):
        details = [line for line in details if pause not in line]
    lines += details
    return "\n".join(lines) + "\n"


def _vm_lines(entry: ProcessEntry) -> list[str]:
    if (vm := entry.vm) is None:
        return []
    lines = [f"It is a VM with image {vm.image}, on {vm.backend}."]
    if vm.is_on_disk:
        awaits_user = entry.job.is_paused_by_user or entry.is_held
        until = "until it is resumed" if awaits_user else "until it is funded"
        why = "for a move to another node" if vm.state == "held" else until
        size = format_bytes(vm.checkpoint_bytes)
        lines.append(f"It is on disk ({size}) {why}, and pays no rent for the guest's memory.")
    if entry.job.continuation is not None and entry.job.continuation.checkpoint:
        lines.append("It was written to disk when its node stopped, and continues from there.")
    return lines


def _history(entry: ProcessEntry) -> ProcessHistory:
    """Returns a process's last second of samples, which is all that the engine retains."""
    slot = entry.slot
    bid_ppm, price_ppm = (0, 0) if slot is None else (slot.bid_ppm, slot.price_ppm)
    samples = [
        Sample(t_ns, "ready", bid_ppm, price_ppm, balance, energy_uj)
        for t_ns, energy_uj, balance in entry.trend.samples
    ]
    return ProcessHistory(
        name=entry.name,
        funds_credits=entry.funds.initial_credits,
        samples=samples,
        last=samples[-1:],
    )
