"""The state of a job's conversations, which the engine keeps for a replacement worker."""

from __future__ import annotations

from collections import OrderedDict
from typing import TYPE_CHECKING, Final

import msgspec

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.records.model_bill import CallRecord

CONVERSATIONS_MAX: Final = 4_096
"""The size of each group in `Recent`."""


class ConversationState(msgspec.Struct, array_like=True, gc=False):
    """A conversation as of its latest call.

    Attributes:
        refusal: why it may make no further calls; empty if it may.
        keys: the hashes by which a worker recognizes its next request.
        searches: the maximum of web searches that it requests, and the one that is sent instead.
    """

    number: int
    name: str = ""
    requests: int = 0
    spent_microusd: int = 0
    refusal: str = ""
    keys: tuple[int, ...] = ()
    searches: tuple[int, int] | None = None


class Recent[K, V]:
    """Forgets the least recently used entries, but single calls never displace continued ones."""

    def __init__(self) -> None:
        kinds = ("single", "single and named", "continued")
        self._groups: list[OrderedDict[K, V]] = [OrderedDict() for _ in kinds]

    def get(self, key: K) -> V | None:
        return next((group[key] for group in self._groups if key in group), None)

    def put(self, key: K, value: V, *, is_continued: bool, is_named: bool = False) -> V | None:
        """Returns the entry that was forgotten to make room, if any."""
        for group in self._groups:
            group.pop(key, None)
        group = self._groups[2 if is_continued else is_named]
        group[key] = value
        return group.popitem(last=False)[1] if len(group) > CONVERSATIONS_MAX else None

    def values(self) -> list[V]:
        return [value for group in self._groups for value in group.values()]


class SavedConversations:
    """The engine's copy of one job's conversations."""

    def __init__(self) -> None:
        self.last_number = 0
        self.start_id = 0
        """Tells these conversations from a job's earlier ones with the same numbers."""
        self.states: Final = Recent[int | str, ConversationState]()
        self.on_step: Callable[[CallRecord], None] | None = None
        """Receives a call after its reservation, settlement or refusal."""
        self.on_forgotten: Callable[[ConversationState], None] | None = None

    def save(self, state: ConversationState | None) -> None:
        if state is not None:
            self.last_number = max(self.last_number, state.number)
            key, is_named = state.name or state.number, bool(state.name)
            old = self.states.put(key, state, is_continued=state.requests > 1, is_named=is_named)
            if old is not None and self.on_forgotten is not None:
                self.on_forgotten(old)

    def charge(self, call: CallRecord) -> None:
        """Adds a call that its worker will never settle."""
        if number := call.conversation:
            name = call.conversation_name
            state = self.states.get(name or number) or ConversationState(number, name)
            state.spent_microusd += call.used.cost_microusd
            self.save(state)

    def excess_microusd(self, call: CallRecord, limit: int | None) -> int:
        """Returns by how much a settled call's conversation has exceeded a soft limit."""
        if limit is None:
            return 0
        state = self.states.get(call.conversation_name or call.conversation)
        return 0 if state is None else max(0, state.spent_microusd - limit)
