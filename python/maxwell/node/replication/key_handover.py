"""Prepares model keys for the move of their ledger. A key's calls bill an idle process."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.engine.drivers.model_calls.key_driver import KeyDriver
from maxwell.node.services.key_conversations import row_prefix

if TYPE_CHECKING:
    from collections.abc import Mapping

    from maxwell.engine.auction_engine import AuctionEngine
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.gateway.shared.conversation_state import ConversationState
    from maxwell.node.replication.replica import Replica
    from maxwell.node.storage.database import Table


class KeyHandover:
    """Ends the processes of keys, and replaces their stored conversations."""

    def __init__(self, engine: AuctionEngine, conversations: Table[str, ConversationState]) -> None:
        driver = engine.drivers[KeyDriver.name]
        assert isinstance(driver, KeyDriver)
        self._engine, self._driver, self._conversations = engine, driver, conversations

    def retire(self, key: ProcessEntry) -> None:
        """Ends a key's process once its clients have the replies that are paid for."""
        self._driver.retire(key)

    def retire_outdated(self, ours: Replica, merged: Replica) -> bool:
        """Retires the keys that another node has revoked, or whose conversations it has continued.

        Returns whether there are any. Their waiting calls must not be sent after the import.
        """
        changed = [k for k, row in merged.conversations.items() if row != ours.conversations.get(k)]
        revoked = {name for name, allowance in merged.allowances.items() if allowance.is_revoked}
        ancestry = self._engine.economy.ledger.grants.ancestry
        has_outdated = False
        for entry in self._engine.processes.current.values():
            if not entry.config.is_key:
                continue
            prefix = row_prefix(entry.config)
            is_revoked = not revoked.isdisjoint(ancestry(entry.config.account))
            if is_revoked or any(key.startswith(prefix) for key in changed):
                self.retire(entry)
                has_outdated = True
        return has_outdated

    def replace_conversations(
        self, old: Mapping[str, ConversationState], new: Mapping[str, ConversationState]
    ) -> None:
        """Stages the rows that differ between two versions of a ledger."""
        changed = (key for key in {**old, **new} if old.get(key) != new.get(key))
        self._conversations.apply({key: new.get(key) for key in changed})
