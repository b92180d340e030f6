"""Describes a job's moves and their cost, for `maxwell why` and the bill."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.cluster.core.discounts import net_cost
from maxwell.cluster.core.job_status import loss_warnings, with_job_cost
from maxwell.units import format_energy
from maxwell.views.number_format import price

if TYPE_CHECKING:
    from maxwell.cluster.core.state_schema import JobRow
    from maxwell.records.api.models import Process


def describe_history(row: JobRow) -> str:
    """Lists a VM's moves, failed moves and restarts, and any repeated losses, one per line."""
    events = () if row.vm is None else row.vm.events
    return "".join(f"{line}\n" for line in (*events, *(f"{w}." for w in loss_warnings(row))))


def describe_cost(row: JobRow, process: Process, price_ppm: int) -> str:
    """Describes a job's discount and corrected bill, and the total cost of a VM that has moved.

    Args:
        process: the status of the latest attempt, as its engine reports it.
        price_ppm: the price before the discount.
    """
    cost, text = net_cost(process, row.discount_ppm), ""
    if row.discount_ppm:
        text = (
            f"Node {row.node} lowered its price from {price(price_ppm)} to "
            f"{price(price_ppm - row.discount_ppm)} credits/µJ because the job left overheated "
            f"node {row.evacuated_from}: a discount of {format_energy(cost.discount_credits)}.\n"
        )
    has_moved = row.vm is not None and row.vm.cost.energy_uj > 0
    if row.vm is not None:
        cost += row.vm.cost
    if has_moved or row.discount_ppm:
        discount = format_energy(cost.discount_credits)
        text += (
            f"Total{' on all nodes' if has_moved else ''}: used {format_energy(cost.energy_uj)}, "
            f"paid {format_energy(cost.paid_credits)}"
            f"{f' after a discount of {discount}' if cost.discount_credits else ''}.\n"
        )
    if (models := with_job_cost(process, row).models) != process.models:
        from maxwell.views.model_call_format import spending_line

        text += f"Corrected after a lost node returned: {spending_line(models, None)}.\n"
    return text
