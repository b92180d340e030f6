"""Formats the cost summary that `maxwell run` and `submit --wait` print at process exit."""

from __future__ import annotations

from shlex import quote
from typing import TYPE_CHECKING

from maxwell.records.model_bill import total
from maxwell.units import NS_PER_S, PPM, format_bytes, format_count, format_duration, format_energy
from maxwell.views.discount_format import discount_lines
from maxwell.views.explain_linux_process import (
    counterfactuals,
    energy_method,
    gpu_lines,
    peak_memory,
)
from maxwell.views.limit_advice import soft_limit_advice
from maxwell.views.model_call_format import (
    call_details,
    conversation_lines,
    job_energy_line,
    job_models,
    omissions,
    overrun_lines,
    shown_models,
    spending_line,
)
from maxwell.views.number_format import joules, price, uncertainty
from maxwell.views.status_text import DETAIL_INDENT, exit_text, model_error_suffix

if TYPE_CHECKING:
    from maxwell.records.run_metrics import ProcessRecord
    from maxwell.views.report import Report


def exit_summary_lines(report: Report) -> list[str]:
    """Summarises a single-process run, and suggests `maxwell why` if it failed."""
    record = report.record
    process = record.processes[0]
    accuracy = accuracy_text(record.provenance, record.interval_uj, record.energy.metered)
    lines = bill_lines(process, accuracy, is_conserved=record.conservation_ok)
    if report.run_dir is not None and process.outcome != "finished":
        indent = DETAIL_INDENT if process.models else ""
        lines.append(
            f"{indent}for details, run `maxwell why {quote(process.name)} --run "
            f"{quote(str(report.run_dir))}`"
        )
    return lines


def accuracy_text(provenance: str, interval_uj: int, metered_uj: int) -> str:
    """Describes the source and the uncertainty of a meter's reading."""
    return f"{provenance}, {uncertainty(interval_uj / metered_uj if metered_uj else 0.0)}"


def bill_lines(process: ProcessRecord, accuracy: str, *, is_conserved: bool) -> list[str]:
    """Formats a process's outcome, usage and charges, plus advice for a Linux command.

    A job that called models gets three lines, its conversations, warnings and indented details.

    Args:
        accuracy: the node's `accuracy_text`, used if the process has no `energy_basis`.
        is_conserved: whether the ledger's conservation checks passed.
    """
    lifetime_ns = process.died_ns - process.born_ns
    earned = f"earned {joules(process.earned_credits)}; " if process.earned_credits else ""
    if basis := process.energy_basis:
        accuracy = accuracy_text(basis.provenance, basis.interval_ppm, PPM)
    is_released = process.metered_by and process.erased_bits
    released = f", {format_bytes(process.erased_bits // 8)} released" if is_released else ""
    cpu_uj = process.energy_uj - process.gpu_uj
    label = "CPU: " if process.gpu else ""
    outcome = f"{process.name} {exit_text(process, after=format_duration(lifetime_ns))}"
    models = job_models(process)
    details = [
        f"{label}used {joules(cpu_uj)} ({accuracy}) in {_usage_text(process)}; "
        f"peak memory {peak_memory(process)}{released}",
        *([f"energy: {energy_method(process)}"] if basis else []),
        *gpu_lines(process.gpu, process.energy_uj),
        *([*call_details(process), *omissions(models)] if models else []),
        f"paid {_charges_text(process)}; {earned}{_refund_text(process)}; "
        f"conservation {'ok' if is_conserved else 'FAILED'}",
    ]
    warnings = overrun_lines(models, is_soft=process.has_soft_limit)
    if (process.vm or process.gpu) and process.uncollected_uj:
        noun, excess = "VM" if process.vm else "job", joules(process.uncollected_uj)
        warnings.append(f"overrun: the {noun} exceeded its balance by {excess}")
    if process.sandboxes is not None:
        part, used = format_energy(process.sandboxes.used_uj), format_energy(process.used_uj)
        details.append(f"its sandboxes used {part} of the job's {used}")
    if process.prior is not None:
        details.append(f"earlier attempts used {format_energy(process.prior.used_uj)}")
        if process.energy_max_uj is not None and not models:
            used, limit = format_energy(process.used_uj), format_energy(process.energy_max_uj)
            details.append(f"the job has used {used} of --energy-max {limit}")
    spending = process.paid_credits * NS_PER_S // max(1, lifetime_ns)
    advice = counterfactuals(process, spending) if process.metered_by else []
    if not models:
        return [outcome, *details, *warnings, *advice]
    if not is_conserved:
        warnings.append("conservation FAILED, so this bill is unreliable")
    return [
        outcome + model_error_suffix(process),
        *_totals(process, accuracy, "".join(advice[:1])),
        *discount_lines(total(models), process.discounts),
        *conversation_lines(process),
        *soft_limit_advice(process, process.spend_max_microusd),
        *(f"warning: {text}" for text in warnings),
        *(DETAIL_INDENT + line for line in (*details, *advice[1:])),
    ]


def _totals(process: ProcessRecord, accuracy: str, advice: str) -> tuple[str, str]:
    """Returns a line each for dollars and energy, with the advice beside the limit it concerns."""
    models = shown_models(process)
    dollars = spending_line(models, process.spend_max_microusd, is_soft=process.has_soft_limit)
    energy = job_energy_line(process, accuracy)
    advice = advice and f"; {advice[0].lower()}{advice[1:].removesuffix('.')}"
    if process.cause in {"energy_max", "budget_exhausted"}:
        return dollars, energy + advice
    return dollars + advice, energy


def _usage_text(process: ProcessRecord) -> str:
    """Formats a command's CPU time, or a Wasm module's time slice count and mean price."""
    if process.metered_by:
        return f"{format_duration(process.cpu_ns)} of CPU time"
    burned = process.energy_uj - process.uncollected_uj
    mean_ppm = PPM * (burned + process.premium_credits) // burned if burned else PPM
    return f"{format_count(process.slices, 'slice')} at {price(mean_ppm)} credits/µJ"


def _charges_text(process: ProcessRecord) -> str:
    parts = [
        ("energy", process.energy_uj - process.uncollected_uj),
        ("premium", process.premium_credits),
        ("rent", process.rent_credits),
        ("erasure tax", process.tax_credits),
        ("admission", process.admission_credits),
        ("model calls" if process.models else "requests", process.request_credits),
    ]
    shown = ", ".join(f"{name} {format_energy(credits)}" for name, credits in parts if credits)
    return format_energy(process.paid_credits) + (f" ({shown})" if shown else "")


def _refund_text(process: ProcessRecord) -> str:
    """Formats the credits that a process returned to its account when it exited.

    A bankrupt Wasm module has a zero balance, so only its memory deposit (bond), which it could not
    spend, is returned. A Linux command pays no deposit and is stopped while a tenth of its budget
    remains.
    """
    refund = format_energy(process.returned_credits)
    if process.outcome != "bankrupt" or process.metered_by:
        return f"{refund} left"
    return (
        f"nothing left, {refund} memory deposit refunded"
        if process.returned_credits
        else "nothing left"
    )
