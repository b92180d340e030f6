"""Reports replies that a limit cut, and suggests amounts that let work continue."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.records.model_bill import total
from maxwell.units import format_cost, format_count, format_energy

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.records.api.models import Process
    from maxwell.records.model_bill import ModelBill
    from maxwell.records.run_metrics import ProcessRecord

_CENT_MICROUSD: Final = 10_000
_SPENT_DIVISOR: Final = 10  # A limit counts as spent once a tenth of it or less is left.
SOFT_LIMIT_REMEDY: Final = "--soft-limit sends such calls unchanged, but can exceed the limit"


def limit_suffix(limit_microusd: int | None, *, is_soft: bool) -> str:
    """Formats the dollar limit that follows a spent amount; empty without one."""
    if limit_microusd is None:
        return ""
    return f" of {format_cost(limit_microusd)}{' (soft limit)' if is_soft else ''}"


def is_spent(left_microusd: int, limit_microusd: int) -> bool:
    """Returns whether so little of a limit is left that only a higher one would help."""
    return left_microusd * _SPENT_DIVISOR <= limit_microusd


def soft_limit_advice(
    job: Process | ProcessRecord, limit_microusd: int | None, *, is_batch: bool = False
) -> list[str]:
    """Returns a line that names `--soft-limit`, if that would have helped a job or batch."""
    bill = total(job.models)
    # `hindered` counts the calls that a hard limit refused, cut or delayed, but a soft one would
    # not have. The blocker "daily" is the limit of the account, not of the job.
    if bill.hindered <= 0 or job.has_soft_limit or bill.blocker == "daily":
        return []
    if limit_microusd is not None and is_spent(limit_microusd - bill.cost_microusd, limit_microusd):
        return []
    if bill.truncated and not is_batch:
        return []  # `cut_notice` has the advice.
    calls = format_count(bill.hindered, "call")
    return [f"the hard limit refused, cut or delayed {calls}; {SOFT_LIMIT_REMEDY}"]


def cost_argument(microusd: int) -> str:
    """Formats the next whole cent above an amount, for a command line."""
    return format_cost((microusd // _CENT_MICROUSD + 1) * _CENT_MICROUSD).replace(" ", "")


def higher_limit(limit_microusd: int, bill: ModelBill) -> str:
    """Suggests twice a job's dollar limit, plus room for the worst case of its largest call."""
    return cost_argument(2 * limit_microusd + bill.wanted_microusd)


def fund_command(name: str, needed_credits: int) -> str:
    """Returns a command that gives a paused job twice what it needs to resume, and at least 1 J."""
    return f"maxwell fund {name} {format_energy(max(10**6, 2 * needed_credits)).replace(' ', '')}"


def cut_text(replies: int) -> str:
    """Says that a limit cut some replies."""
    return f"a limit cut {format_count(replies, 'reply', 'replies')} short"


def cut_notice(jobs: Sequence[Process | ProcessRecord], *, is_fleet: bool = False) -> str:
    """Says that a limit cut replies of these jobs, and what to raise; empty if none did."""
    cut = [(job, bill) for job in jobs if (bill := total(job.models)).truncated]
    if not cut:
        return ""
    advice = "more energy, or a higher limit on the conversation, batch, grant or account that pays"
    own = [  # The limits and bills of the jobs that may have reached their own `--spend-max`.
        (job.spend_max_microusd or 0, bill)
        for job, bill in cut
        if bill.may_have_reached(job.spend_max_microusd)
    ]
    if own:
        cost = higher_limit(max(limit for limit, _ in own), total(bill for _, bill in own))
        option = f'spend_max = "{cost}"' if is_fleet else f"--spend-max {cost}"
        advice = f"a higher limit, such as `{option}`"
    if all(bill.hindered >= bill.truncated + bill.refused for _, bill in cut):
        option = "soft_limit = true" if is_fleet else "--soft-limit"
        advice = f"{option}, which cuts no reply, or with {advice}"
    names = cut[0][0].name + (f" and {len(cut) - 1:,} more" if cut[1:] else "")
    text = cut_text(sum(bill.truncated for _, bill in cut))
    return f"{text}, so the results of {names} may be incomplete; run again with {advice}"
