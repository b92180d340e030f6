"""Describes a loop of model calls."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.units import format_cost, format_count, format_energy

if TYPE_CHECKING:
    from collections.abc import Iterable

    from maxwell.api.models import Process
    from maxwell.records.model_bill import Loop

TOOLS_SHOWN_MAX: Final = 5
NAME_LENGTH_MAX: Final = 80
LOOP_WARNING_START: Final = "possible loop: "
"""Only a warning shows a loop in a job's status."""


def loop_text(loop: Loop) -> str:
    """Names what a job repeats, and what that has cost.

    >>> from maxwell.records.model_bill import Amount, Loop
    >>> loop_text(Loop(tools=("status", "logs"), steps=8, cost=Amount(0, 41_000), is_runaway=True))
    'it repeated the tools status, logs for 8 steps without new information, which cost 0.041 USD'
    """
    names = [shown_name(name) for name in loop.tools[:TOOLS_SHOWN_MAX]]
    what = f"the tool{'s' * (len(names) > 1)} {', '.join(names)}" if names else "itself"
    if len(loop.tools) > len(names):
        what += f" and {len(loop.tools) - len(names):,} more"
    text = f"it repeated {what} for {loop.steps:,} steps without new information"
    if loop.cost.cost_microusd:
        return f"{text}, which cost {format_cost(loop.cost.cost_microusd)}"
    if loop.cost.energy_uj:
        return f"{text}, which used {format_energy(loop.cost.energy_uj)}"
    return text


def loop_warning(job: Process) -> str:
    """Returns an active job's latest warning of a loop; otherwise empty."""
    if job.batch or job.outcome is not None:
        return ""
    latest_first = reversed(job.warnings)
    return next((text for text in latest_first if text.startswith(LOOP_WARNING_START)), "")


def loop_notice(jobs: Iterable[Process]) -> str:
    """Counts the running jobs that were warned of a loop, and quotes one; otherwise empty."""
    warnings = {job.name: warning for job in jobs if (warning := loop_warning(job))}
    if not warnings:
        return ""
    name, warning = next(iter(warnings.items()))
    jobs_text = format_count(len(warnings), "running job")
    which = f"{jobs_text}, such as {name}" if len(warnings) > 1 else f"the running job {name}"
    return f"possible loop in {which}: {warning.removeprefix(LOOP_WARNING_START)}"


def shown_name(name: str) -> str:
    r"""Shortens the untrusted name of a tool or model, and replaces its control characters.

    >>> shown_name("a\x1b[2J\n")
    'a?[2J?'
    """
    return "".join(c if c.isprintable() else "?" for c in name[:NAME_LENGTH_MAX])
