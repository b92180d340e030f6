"""Delays the model calls whose funds a peer could spend again after a takeover.

A peer takes over the ledger of a silent node from the latest *export* that the cluster has stored.
It leaves a fixed part of each account, the *offline share*, to that node. So a call within the
share may go at once. Any other waits until an export with its reservation is stored.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

from maxwell.records.energy_cost_pair import NOTHING

if TYPE_CHECKING:
    from maxwell.config import ProcessConfig
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.drivers.model_calls.funds import CallEnergy
    from maxwell.records.energy_cost_pair import Amount


class TakeoverGate(Protocol):
    """Lets a call go if it fits this node's offline share, or once the cluster has stored it."""

    @property
    def next_export(self) -> int:
        """The number of the first export that will include the reservations made so far."""
        ...

    def fits_share(self, job: ProcessConfig, added: Amount, *, pays_energy: bool) -> bool:
        """Returns whether the share of a job's payer covers its reservations and `added`."""
        ...

    def is_replicated(self, job: ProcessConfig, export: int) -> bool:
        """Returns whether the cluster has stored an export of the ledger that pays for a job."""
        ...

    def request_export(self, export: int) -> None:
        """Has an export made at once, unless it has been made."""
        ...

    def is_cut_off(self, job: ProcessConfig) -> bool:
        """Returns whether this node cannot replicate that ledger at all, not even slowly."""
        ...


class GatedCalls:
    """One process's calls at a `TakeoverGate`."""

    def __init__(self, gate: TakeoverGate, entry: ProcessEntry, energy: CallEnergy) -> None:
        self._gate, self._entry, self._energy = gate, entry, energy
        self._export = 0  # The first export that has the process's latest reservation.
        self._was_delayed = False  # Whether the latest `try_to_pass` failed.
        self._expects_export = False
        """Whether the node could still replicate at the latest reservation."""

    @property
    def _job(self) -> ProcessConfig:
        return (self._entry.owner or self._entry).config

    @property
    def is_cut_off(self) -> bool:
        return self._gate.is_cut_off(self._job)

    @property
    def awaits_export(self) -> bool:
        return self._was_delayed and not self._gate.is_replicated(self._job, self._export)

    @property
    def is_stranded(self) -> bool:
        """Whether unsent calls hold funds for an export that can no longer be stored."""
        return self._expects_export and self.lacks_share(NOTHING)

    def on_reserved(self) -> None:
        self._export = self._gate.next_export
        self._expects_export = not self.is_cut_off

    def lacks_share(self, added: Amount) -> bool:
        """Returns whether `added` can be spent only once the node is back in the cluster."""
        return self.is_cut_off and not self._fits(added)

    def try_to_pass(self) -> bool:
        """Returns whether the reserved calls may be sent, and has them replicated if not."""
        if self._fits(NOTHING) or self._gate.is_replicated(self._job, self._export):
            self._was_delayed = False
            return True
        self._was_delayed = True
        self._gate.request_export(self._export)
        return False

    def _fits(self, added: Amount) -> bool:
        if self._job.home_account:
            return True  # Its payer replicates each approval and lease before it answers.
        return self._gate.fits_share(self._job, added, pays_energy=self._energy.is_paid)
