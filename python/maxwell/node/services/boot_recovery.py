"""Resumes the jobs and batches that the previous boot left unfinished."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.node.services.accounts import start_minting

if TYPE_CHECKING:
    from collections.abc import Mapping

    from maxwell.engine.auction_engine import AuctionEngine
    from maxwell.node.services.batches.service import BatchServices
    from maxwell.node.services.fleet_resources import FleetResources
    from maxwell.node.services.reward_funding import SponsorManager
    from maxwell.node.services.submissions import SubmissionManager
    from maxwell.node.storage.exit_history import ExitHistory
    from maxwell.node.storage.state import ProcessRow


class BootRecovery:
    """Hands the recovered rows to the services that continue them."""

    def __init__(
        self,
        engine: AuctionEngine,
        *,
        resources: FleetResources,
        sponsors: SponsorManager,
        exited: ExitHistory,
        batches: BatchServices,
        submissions: SubmissionManager,
    ) -> None:
        self._engine = engine
        self._resources = resources
        self._sponsors = sponsors
        self._exited = exited
        self._batches = batches
        self._submissions = submissions

    def resume(self, waiting: Mapping[int, ProcessRow], previous_pids: Mapping[int, int]) -> None:
        """Resubmits the processes recovered from the previous boot.

        Args:
            waiting: the processes to resume, keyed by their process number in the previous boot.
            previous_pids: maps the number of each process that was running to its old ledger ID.
        """
        start_minting(self._engine)
        rows = (*waiting.values(), *self._batches.queries.templates)
        self._resources.restore_models([row.config for row in rows])
        self._sponsors.restore([row.config for row in rows], previous_pids)
        resumed = {row.config.name for row in waiting.values()}
        lost = {
            name: self._exited.recent[number].process
            for name, number in self._exited.recent_names.items()
            if number in previous_pids or name not in resumed
        }
        self._batches.exits.recover(resumed, lost)
        self._submissions.resume(waiting, previous_pids)
