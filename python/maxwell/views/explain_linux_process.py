"""Builds the `maxwell why` explanation for a Linux command."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.records.model_bill import total
from maxwell.records.reply_record import audited_label
from maxwell.units import NS_PER_S, format_bytes, format_count
from maxwell.util.printable_text import escaped
from maxwell.views.limit_advice import cut_notice, higher_limit
from maxwell.views.loop_format import loop_text
from maxwell.views.model_call_format import call_lines, job_energy_line, job_models
from maxwell.views.number_format import format_elapsed, joules
from maxwell.views.request_change_format import change_lines

if TYPE_CHECKING:
    from maxwell.records.gpu_bill import GpuBill
    from maxwell.records.run_metrics import ProcessRecord


RULES: Final = {
    "finished": "When a command exits, its unused budget is refunded.",
    "bankrupt": (
        "A command pays for the CPU time and memory of all its processes. When 90 % of its "
        "budget is used, it is bankrupt and receives SIGTERM. It is killed five seconds later, "
        "or as soon as the budget runs out. `--energy-max` and `--spend-max` include model "
        "calls and apply across restarts. A command is also bankrupt if a model call exceeds a "
        "limit, if it fails after a refused call, or if it only repeats that call for 30 seconds. "
        "With its limit for model calls exhausted, it has 30 seconds to finish, or up to ten "
        "minutes while it computes."
    ),
    "out_of_memory": (
        "A command is killed when the combined memory of its processes exceeds `--memory-max`."
    ),
    "deadline": (
        "A command is stopped when it reaches its time limit. With `maxwell run --timeout`, a "
        "single command receives SIGTERM and is killed five seconds later."
    ),
    "killed": "The command was terminated by a signal from Maxwell, a user or a process.",
    "trapped": (
        "The command failed to start, or crashed with a fault such as an invalid memory access."
    ),
    "lost": (
        "The command's supervisor, worker process or node failed. Usage is shown as last recorded."
    ),
}


_VM_RULES: Final = {
    "bankrupt": (
        "A VM pays for the CPU time and resident memory of its monitor, and for the memory that it "
        "releases. When only its shutdown reserve is left, it is bankrupt: its processes receive "
        "SIGTERM, and are killed ten seconds later or as soon as the budget runs out. The VM then "
        "copies any changed files back, even as an overrun. Limits on model calls apply as for any "
        "command."
    ),
    "deadline": (
        "A VM's processes receive SIGTERM at its time limit, and are killed ten seconds later. The "
        "VM then copies any changed files back."
    ),
}
_RESULTS_RULE: Final = (
    "A job fails if some of its files did not reach its directory, however its command ended."
)


_LOOP_RULE: Final = (
    "A conversation that keeps repeating without new information is refused. A command without "
    "another conversation is then stopped, and is not restarted. With `--on-loop stop`, any "
    "command is stopped at once, and with `--on-loop pause`, when its pause reserve runs out."
)


_SPEND_RULE: Final = (
    "A model call that a dollar limit cannot cover is refused. The command is stopped if it then "
    "fails, or only repeats the call. With its limit exhausted, it has 30 seconds to finish, or up "
    "to ten minutes while it computes. It also fails if the limit has shortened a reply. "
    "With `--on-spend-max pause`, it waits for a higher limit while it can pay for its memory."
)


_JUDGE_RULE: Final = (
    "A job has solved its task only if its judge exits with 0. `maxwell logs` shows the judge's "
    "output after the job's, and the bill covers both."
)
_ANSWER_RULE: Final = (
    "The standard output of a task, or of a job with a judge, is its answer. The job fails without "
    "a judge's verdict unless its log has all of it."
)
_GPU_RULE: Final = (
    "A command pays for its GPUs' energy above idle, even while it is paused. It receives SIGTERM "
    "when only its shutdown reserve is left, and is killed five seconds later or as soon as its "
    "funds run out. Under a power cap, it is frozen while in debt, and killed if the debt keeps "
    "growing."
)


def rule(process: ProcessRecord) -> str:
    """Returns the general rule that ended a command."""
    if process.cause == "loop":
        return _LOOP_RULE
    if process.cause == "spend_max" and not total(process.models).overrun_microusd:
        return _SPEND_RULE
    if process.cause in {"wrong_answer", "judge_failed"}:
        return _JUDGE_RULE
    if process.cause in {"output_max", "output_lost"}:
        return _ANSWER_RULE
    if process.cause == "results_missing":
        return _RESULTS_RULE
    if process.gpu is not None and process.cause in {"budget_exhausted", "energy_max"}:
        return _GPU_RULE
    return (RULES | _VM_RULES if process.vm else RULES)[process.outcome]


def what_happened(process: ProcessRecord) -> list[str]:
    """Returns sentences that describe how a command ended."""
    if process.died_ns <= process.born_ns and not (process.energy_uj or process.prior):
        return [f"The command did not run ({process.reason}).", *describe_model_calls(process)]
    lifetime = format_elapsed(process.died_ns - process.born_ns)
    used, rent = joules(process.energy_uj - process.gpu_uj), joules(process.rent_credits)
    meter = f" (metered by {process.metered_by})" if process.metered_by else ""
    if process.cpu_ns or not process.energy_uj:  # Only the energy outlasts a power failure.
        used += f" in {format_elapsed(process.cpu_ns)} of CPU time"
    facts = [
        f"The command ran for {lifetime} and used {used}, including child processes{meter}.",
        f"Its peak memory was {peak_memory(process)}, and it paid {rent} of "
        f"memory rent; {joules(process.returned_credits)} was refunded.",
    ]
    if vm := process.vm:
        command = escaped(vm.command)
        backend = f", on {vm.backend}" if vm.backend else ""
        what = "a sandbox" if command == "/proc/self/exe idle" else f"`{command}`"
        facts.insert(0, f"It ran {what} in a VM with image {vm.image}{backend}.")
    if process.energy_basis is not None:
        facts.append(f"Energy: {energy_method(process)}.")
    facts += [f"{line}." for line in gpu_lines(process.gpu, process.energy_uj)]
    if process.erased_bits:
        facts.append(_erasure_text(process))
    if process.uncollected_uj:
        facts.append(f"It exceeded its balance by {joules(process.uncollected_uj)}.")
    facts += describe_replies(process)
    if process.claims_refused:
        facts.append(f"Rejected deliveries: {process.claims_refused:,}.")
    if total(job_models(process)).calls:
        facts.append(f"With its model calls, it {job_energy_line(process, 'local work')}.")
    return facts + describe_model_calls(process)


def peak_memory(process: ProcessRecord) -> str:
    """Formats the peak memory. For a command, this is the largest periodic sample, if any."""
    peak = format_bytes(process.memory_bytes_max)
    if not process.metered_by:
        return peak
    return f"{peak} (sampled)" if process.memory_bytes_max else "not sampled"


def energy_method(process: ProcessRecord) -> str:
    """Says how a process's energy was determined, and what a command's figure leaves out."""
    assert process.energy_basis is not None, "BUG: the record has no energy basis"
    omits_gpu = process.metered_by and process.gpu is None
    if omits_gpu and any(model.energy_kind == "server_cpu_gpu" for model in process.models):
        return f"{process.energy_basis.method}; GPU counted only for model calls"
    return process.energy_basis.method + ("; GPU not counted" if omits_gpu else "")


def gpu_lines(bill: GpuBill | None, total_uj: int, title: str = "GPU") -> list[str]:
    """Describes the cards' part of a command's energy, `total_uj`, if it has cards."""
    if bill is None:
        return []
    labels = [f"NVML, ±{joules(bill.interval_uj)}", "unverified on hardware"]
    if bill.shared_cards:
        labels.append("shared with other processes")
    if bill.gaps:
        labels.append(f"{format_count(bill.gaps, 'gap')} in the readings")
    if bill.estimated_uj:
        labels.append(f"{joules(bill.estimated_uj)} estimated")
    return [
        f"{title}: {joules(bill.energy_uj)} above idle ({', '.join(labels)}), making "
        f"{joules(total_uj)} in total; reserve for stopping {joules(bill.reserve_uj)}"
    ]


def _erasure_text(process: ProcessRecord) -> str:
    """Describes the memory that a command released, and the tax on it."""
    tax = "It paid no erasure tax."
    if process.tax_credits or process.tax_unpaid:
        unpaid = f" and could not pay {joules(process.tax_unpaid)}" if process.tax_unpaid else ""
        tax = f"It paid {joules(process.tax_credits)} of erasure tax{unpaid}."
    return (
        f"It released {format_bytes(process.erased_bits // 8)} of memory: "
        f"{format_bytes(process.freed_bits // 8)} while running and "
        f"{format_bytes((process.erased_bits - process.freed_bits) // 8)} at exit. {tax}"
    )


def describe_replies(process: ProcessRecord) -> list[str]:
    """Describes how a command's paid replies were verified, and the audits that it failed."""
    if (replies := process.replies) is None:
        return []
    counts = [f"{replies.proved:,} proved"] if replies.proved else []
    if replies.audited:
        counts.append(f"{replies.audited:,} {audited_label(replies.audit_probability_ppm)}")
    text = f"Paid replies: {', '.join(counts) or 'none'}."
    if replies.failed_audits:
        lost = joules(process.stake_lost_credits)
        text += f" Failed audits: {replies.failed_audits:,}; it forfeited {lost}."
    return [text]


def describe_model_calls(process: ProcessRecord) -> list[str]:
    """Formats a command's model call charges and warnings as sentences."""
    lines = call_lines(process) + change_lines(total(job_models(process)))
    refused = process.conversations.refused if process.conversations else ()
    stated = tuple(one.refusal for one in (*refused, *process.models) if one.refusal)
    lines += [f"warning: {text}" for text in process.warnings if not text.endswith(stated)]
    lines += filter(None, [cut_notice([process])])
    return [f"{line[:1].upper()}{line[1:]}." for line in lines]


def counterfactuals(process: ProcessRecord, spending: int) -> list[str]:
    """Suggests changes that would have altered a command's outcome.

    Args:
        spending: final spending rate, in credits per second.
    """
    if process.cause == "host_memory":
        return ["Make more memory available on the machine, or in its container."]
    if process.cause == "loop":
        return ["If the agent is meant to repeat itself, use `--on-loop warn`."]
    if process.loop is not None and process.outcome in {"bankrupt", "deadline"}:
        return [f"More funds or time are unlikely to help: {loop_text(process.loop)}."]
    if process.loop is not None and process.outcome == "finished":
        return []
    if process.outcome == "deadline" and process.models:
        return ["Increase `--timeout` to let the command run longer."]
    if process.outcome == "deadline":
        left = joules(process.returned_credits)
        return [f"The command ran out of time with {left} left. Increase `--timeout`."]
    if process.outcome == "out_of_memory" and process.vm:
        return ["Increase `--memory-max`. Files in the VM's /dev/shm count towards it."]
    if process.outcome == "out_of_memory":
        return [
            f"Increase `--memory-max`. Peak memory was {format_bytes(process.memory_bytes_max)}."
        ]
    if process.larger_purse:
        return [f"`{process.larger_purse}` is the smallest limit that allows the refused call."]
    if process.cause == "spend_max":
        bill, limit = total(job_models(process)), process.spend_max_microusd
        if limit is None or bill.refused or bill.blocker or bill.overrun_microusd:
            return []  # The exit reason names the limit of the batch, grant or account.
        if bill.truncated:
            return []  # `cut_notice` has the advice.
        return [f"Run it again with more, such as `--spend-max {higher_limit(limit, bill)}`."]
    hit_call_limit = any(m.refused or m.overrun_uj or m.overrun_microusd for m in process.models)
    if process.outcome != "bankrupt" or spending <= 0 or hit_call_limit:
        return []
    if process.energy_max_uj is not None and process.used_uj * 10 >= process.energy_max_uj * 9:
        return ["Increase `--energy-max` to let the command run longer."]
    if process.cause == "energy_max":
        return ["Set a higher `--energy-max` to let the command run longer."]
    if process.gpu is not None:
        return []  # Unpaid energy hides the spending rate, and the exit reason names the limit.
    extra_credits = process.paid_credits
    texts = [
        "Budget: doubling the budget would add about "
        f"{format_elapsed(extra_credits * NS_PER_S // spending)} at the final spending rate of "
        f"{joules(spending)}/s."
    ]
    if process.rent_credits * 20 > process.paid_credits:
        texts.append(f"Memory: using half as much would save {joules(process.rent_credits // 2)}.")
    if process.tax_credits * 20 > process.paid_credits and process.freed_bits:
        texts.append(
            "Allocation: reusing buffers instead of freeing "
            f"{format_bytes(process.freed_bits // 8)} would save up to "
            f"{joules(process.tax_credits)} of erasure tax."
        )
    return texts
