"""Finds the conversations that a job's printed bill names, even if the job has no call log."""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING, Final

from maxwell.records.bill_groups import BillGroup, ConversationSummary, by_cost, distinguished

if TYPE_CHECKING:
    from maxwell.records.model_bill import CallStep

REMEMBERED_MAX: Final = 4_096
COSTLIEST_MAX: Final = 3
REFUSED_MAX: Final = 5


class ConversationBills:
    """Sums the calls of the most recent conversations, and of those that would be named."""

    def __init__(self) -> None:
        self._groups: dict[str | int, BillGroup] = {}
        self._is_partial = False
        self._final: ConversationSummary | None = None

    def close(self) -> None:
        """Frees everything except the summary."""
        self._final, self._groups = self.summary(), {}

    def add(self, step: CallStep) -> None:
        call = step.call
        if step.step == "reserved" or not (key := call.conversation_name or call.conversation):
            return
        group = self._groups[key] = self._groups.pop(key, None) or BillGroup(
            name=call.conversation_name or f"#{key}", labels=call.labels
        )
        group.add(call, step.amount)
        if len(self._groups) > REMEMBERED_MAX:
            self._is_partial = True
            costliest, refused = self._notable()
            kept = set(map(id, costliest + refused[:REFUSED_MAX]))
            for old in list(islice(self._groups, REMEMBERED_MAX // 4)):
                if id(self._groups[old]) not in kept:
                    del self._groups[old]

    def summary(self) -> ConversationSummary | None:
        """Returns None if the job is one conversation, or only anonymous single calls."""
        groups = self._groups.values()
        if len(groups) < 2 or not any(
            (group.calls > 1 and not group.discarded_microusd)
            or group.refusal
            or group.labels
            or isinstance(key, str)
            for key, group in self._groups.items()
        ):
            return self._final
        costliest, refused = self._notable()
        return ConversationSummary(
            count=REMEMBERED_MAX if self._is_partial else len(groups),
            refused_count=len(refused),
            costliest=tuple(distinguished(costliest, groups)),
            refused=tuple(distinguished(refused[:REFUSED_MAX], groups)),
            is_partial=self._is_partial,
        )

    def _notable(self) -> tuple[list[BillGroup], list[BillGroup]]:
        groups = by_cost(self._groups.values())
        return groups[:COSTLIEST_MAX], [group for group in groups if group.refusal]
