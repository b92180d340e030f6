"""Hooks through which the owner of a run's budget controls the gateway's reservations."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.gateway.insufficient_funds_message import refusal_text
from maxwell.records.energy_cost_pair import NOTHING

if TYPE_CHECKING:
    from maxwell.gateway.billing_ipc import Reserve
    from maxwell.records.energy_cost_pair import Amount
    from maxwell.records.model_bill import CallStep


class PurseOwner:
    """Default gateway hooks, for a budget that is neither shared nor persisted.

    The gateway calls them from the thread that calls `GatewayProcess.poll`.
    """

    def requires_energy(self) -> bool:
        """Returns whether models need an energy estimate even when a dollar limit is set."""
        return False

    def held_elsewhere(self) -> Amount:
        """Returns the amount that other processes have reserved from the same funding source.

        A model call that does not fit in the budget may wait for these reservations to be released.
        """
        return NOTHING

    def holds(self, request: Reserve) -> bool:
        """Returns whether a call must be neither granted nor refused yet. Asked at every poll."""
        del request
        return False

    def is_committed(self) -> bool:
        """Returns whether all reservations so far are durably stored.

        The gateway delays reserved calls until then. Call `GatewayProcess.poll` after committing.
        """
        return True

    def explain(self, refused: CallStep) -> str:
        """Returns the error message for a call that was rejected for insufficient funds."""
        text = f"the run's budget does not allow this call: {refusal_text(refused)}"
        return f"{text}; request a larger sub-budget" if refused.purse else text
