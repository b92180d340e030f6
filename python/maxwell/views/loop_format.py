"""Describes a loop of model calls."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.units import format_cost, format_count, format_energy
from maxwell.util.printable_text import masked

if TYPE_CHECKING:
    from collections.abc import Iterable

    from maxwell.records.api.models import Process
    from maxwell.records.model_bill import Loop

TOOLS_SHOWN_MAX: Final = 5
NAME_LENGTH_MAX: Final = 80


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


def loop_warning(loop: Loop) -> str:
    """Returns a job's warning of a loop that has not paused or stopped it."""
    return f"possible loop: {loop_text(loop)}"


def loop_notice(jobs: Iterable[Process]) -> str:
    """Counts the running jobs that are in a loop, and describes one; otherwise empty."""
    loops = {job.name: job.loop for job in jobs if job.loop and not job.paused}
    if not loops:
        return ""
    name, loop = next(iter(loops.items()))
    jobs_text = format_count(len(loops), "running job")
    which = f"{jobs_text}, such as {name}" if len(loops) > 1 else f"the running job {name}"
    return f"possible loop in {which}: {loop_text(loop)}"


def shown_name(name: str) -> str:
    r"""Shortens the untrusted name of a tool or model, and replaces its control characters.

    >>> shown_name("a\x1b[2J\n")
    'a?[2J?'
    """
    return masked(name[:NAME_LENGTH_MAX])
