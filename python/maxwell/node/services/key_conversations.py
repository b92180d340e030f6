"""Stores the totals of model keys' conversations in the ledger, so that they move with a grant.

A row's key is `GRANT/PROCESS/=NAME`, or `GRANT/PROCESS/#NUMBER` for an unnamed conversation. Like a
grant's spending, its total includes the reservations of the calls in flight.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from msgspec.structs import replace

from maxwell.gateway.shared.conversation_state import ConversationState, SavedConversations
from maxwell.market.grants.token import grant_of

if TYPE_CHECKING:
    from collections.abc import Iterable

    from maxwell.config import JobRequest
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.node.storage.database import Table
    from maxwell.records.model_bill import CallRecord


def row_prefix(key: JobRequest) -> str:
    """Returns the start of the row keys of a model key's conversations."""
    return f"{grant_of(key.account)}/{key.name}/"


def grant_of_row(row_key: str) -> str:
    """Returns the account of the root grant that a row belongs to."""
    return row_key.partition("/")[0]


class KeyConversations:
    """Keeps the rows of the keys that have a conversation limit."""

    def __init__(self, table: Table[str, ConversationState]) -> None:
        self._table = table

    def track(self, entry: ProcessEntry) -> None:
        """Gives a key's new process the stored totals, and stores their changes from now on."""
        prefix, logged = row_prefix(entry.config), entry.job.conversations  # From its call log.
        states = self._table.with_prefix(prefix)
        saved = SavedConversations()
        saved.last_number = max((state.number for state in states.values()), default=0)
        saved.on_forgotten = partial(self._forget, prefix)
        saved.on_step = partial(self._store, entry, saved)
        # The call log also has the calls of earlier releases, and those outside the cluster.
        for state in logged.states.values() if logged else ():
            key = _row_key(prefix, state)
            if key not in states or states[key].spent_microusd < state.spent_microusd:
                saved.last_number += 1
                states[key] = self._table[key] = replace(state, number=saved.last_number)
        for state in sorted(states.values(), key=lambda state: state.number):
            saved.save(replace(state))
        entry.job = replace(entry.job, conversations=saved)

    def forget_grants(self, grants: Iterable[str]) -> None:
        """Deletes the rows of grants that have ended."""
        for grant in grants:
            for key in self._table.with_prefix(f"{grant}/"):
                del self._table[key]

    def _store(self, entry: ProcessEntry, saved: SavedConversations, call: CallRecord) -> None:
        number, name = call.conversation, call.conversation_name
        if not number or entry.calls is None:
            return
        if (state := saved.states.get(name or number)) is None:
            state = ConversationState(number, name)
            saved.save(state)
        row = replace(state)
        for other in entry.calls.gateway.calls.in_flight.values():
            if other.request.call.conversation == number:
                row.spent_microusd += other.funds.amount.cost_microusd
                row.keys += other.request.conversation_keys
        self._table[_row_key(row_prefix(entry.config), row)] = row

    def _forget(self, prefix: str, state: ConversationState) -> None:
        del self._table[_row_key(prefix, state)]


def _row_key(prefix: str, state: ConversationState) -> str:
    return f"{prefix}={state.name}" if state.name else f"{prefix}#{state.number}"
