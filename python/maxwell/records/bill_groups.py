"""Splits a bill into groups of calls: by conversation, by model, or by the value of a label.

A bill has only totals, so the groups are summed from the job's call log. Two more groups make them
add up to the bill: `(none)` for logged calls outside all groups, and `(unlisted)` for whatever the
bill has beyond the log. Start reading at `split_bill`.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Final, Literal

import msgspec

from maxwell.records.model_bill import UNCOUNTED

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from maxwell.records.call_list import ModelCall
    from maxwell.records.energy_cost_pair import Amount
    from maxwell.records.model_bill import CallRecord, ModelBill

CONVERSATION: Final = "conversation"
"""Selects the split by conversation; no label has this name."""
MODEL: Final = "model"
_BILLED: Final = (
    "calls", "refused", "input_tokens", "output_tokens", "energy_uj", "cost_microusd",
    "unconfirmed_microusd", "discarded_microusd", "unconfirmed_uj",
)  # fmt: skip


class BillGroup(msgspec.Struct, kw_only=True):
    """The part of a bill for one conversation or label value. Its sums are as in `ModelBill`."""

    name: str
    kind: Literal["group", "none", "unlisted"] = "group"
    """`none` has the calls outside all groups, and `unlisted` those that the log lacks."""
    calls: int = 0
    refused: int = 0
    input_tokens: int = 0
    output_tokens: int = 0
    energy_uj: int = 0
    cost_microusd: int = 0
    unconfirmed_microusd: int = 0
    discarded_microusd: int = 0
    refusal: str = ""
    """Why the gateway last refused a call, unless the job lacked funds."""
    labels: dict[str, str] = {}
    """The labels of a conversation's first call."""
    unconfirmed_uj: int = 0

    def add(self, call: ModelCall | CallRecord, cost: ModelCall | Amount) -> None:
        """Adds a call. A `ModelCall` has its own amounts, and so is passed as its `cost` too."""
        if not call.is_deferred:  # A deferred request is to be sent again, and counts only then.
            self.calls += not (call.refused or call.operation == UNCOUNTED)
            self.refused += call.refused
            self.refusal = call.reason or self.refusal
        if not call.refused:
            self.input_tokens += call.input_tokens
            self.output_tokens += call.output_tokens
            self.energy_uj += cost.energy_uj
            self.cost_microusd += cost.cost_microusd
            self.unconfirmed_microusd += 0 if call.counted else cost.cost_microusd
            self.unconfirmed_uj += 0 if call.counted else cost.energy_uj
            self.discarded_microusd += cost.cost_microusd if call.is_discarded else 0

    @property
    def title(self) -> str:
        """The name, followed by the labels."""
        return f"{self.name} {labels_text(self.labels)}".rstrip()


class ConversationSummary(msgspec.Struct, frozen=True, kw_only=True):
    """The conversations of one attempt that its printed bill names."""

    count: int
    refused_count: int
    costliest: tuple[BillGroup, ...]
    refused: tuple[BillGroup, ...]
    is_partial: bool = False
    """Whether there were too many to remember, so that all figures are lower bounds."""


def labels_text(labels: Mapping[str, str]) -> str:
    return " ".join(f"{key}={value}" for key, value in labels.items())


def by_cost(groups: Iterable[BillGroup]) -> list[BillGroup]:
    """Sorts groups, costliest first."""
    return sorted(groups, key=lambda group: (-group.cost_microusd, -group.energy_uj))


def distinguished(shown: Iterable[BillGroup], among: Iterable[BillGroup]) -> list[BillGroup]:
    """Returns copies of `shown`, each with only its label that is rarest `among` all groups."""
    uses = Counter(label for group in among for label in group.labels.items())
    return [
        msgspec.structs.replace(g, labels=dict(sorted(g.labels.items(), key=uses.__getitem__)[:1]))
        for g in shown
    ]


class ConversationNames:
    """Names conversations by the program's own name for them, or else by number, as in `#7`.

    Numbers can repeat under a new `start_id`, as in a retried task. The second `#7` is `#7.2`.
    """

    def __init__(self) -> None:
        self._starts: dict[tuple[str, int], dict[int, int]] = {}

    def of(self, call: ModelCall) -> str:
        """Returns a name within the call's job; empty if the call is in no conversation."""
        if call.conversation_name or not call.conversation:
            return call.conversation_name
        starts = self._starts.setdefault((call.job or "", call.conversation), {})
        start = starts.setdefault(call.start_id, len(starts) + 1)
        return f"#{call.conversation}" + (f".{start}" if start > 1 else "")


class BillSplit:
    """Sums calls into groups that add up to a bill.

    Args:
        by: `CONVERSATION`, `MODEL` or the name of a label.
    """

    def __init__(self, by: str) -> None:
        self._by = by
        self._names = ConversationNames()
        self._groups: dict[tuple[str, bool], BillGroup] = {}

    def add(self, call: ModelCall) -> None:
        is_conversation = self._by == CONVERSATION
        value = call.model if self._by == MODEL else call.labels.get(self._by, "")
        name = self._names.of(call) if is_conversation else value
        if not name:
            return
        if is_conversation and call.job:
            name = f"{call.job}/{name}"
        # A conversation that its program has named `#7` stays apart from number 7.
        key = name, is_conversation and bool(call.conversation_name)
        if key not in self._groups:
            self._groups[key] = BillGroup(name=name, labels=call.labels if is_conversation else {})
        self._groups[key].add(call, call)

    def groups(self, calls: BilledCalls) -> list[BillGroup]:
        """Returns the groups, costliest first, and then the rest of the bill."""
        groups = by_cost(self._groups.values())
        return [*groups, *_remainder("none", calls.listed, groups), *calls.unlisted()]


class BilledCalls:
    """Compares the calls in a log with their bill, which is None if only the log is left.

    `select` sums the calls in `listed`, so exhaust it before calling `unlisted`. Read the bill of a
    running job before its calls, or the calls in between would seem to be missing from the log.
    """

    def __init__(self, bill: ModelBill | None) -> None:
        self._bill = bill
        self.listed: Final = BillGroup(name="")

    def select(self, calls: Iterable[ModelCall]) -> Iterator[ModelCall]:
        """Yields the calls that the bill includes.

        An unfinished call has only a reservation. While it is in flight, the bill omits it, but
        after a crash, it charges that as unconfirmed. Such calls therefore come last, and only if
        the unlisted part of the bill is large enough to hold them all.
        """
        unfinished: list[ModelCall] = []
        for call in calls:
            if call.unfinished and call.operation != UNCOUNTED:
                unfinished.append(msgspec.structs.replace(call, unfinished=False, counted=False))
            else:
                self.listed.add(call, call)
                yield call
        cost_microusd = sum(call.cost_microusd for call in unfinished)
        is_charged = self._bill is None or any(
            len(unfinished) <= rest.calls and cost_microusd <= rest.unconfirmed_microusd
            for rest in self.unlisted()
        )
        if unfinished and is_charged:
            yield from self.select(unfinished)

    def unlisted(self) -> list[BillGroup]:
        """Returns a group for the part of the bill that the log lacks, if there is one."""
        return [] if self._bill is None else _remainder("unlisted", self._bill, [self.listed])


def split_bill(calls: Iterable[ModelCall], by: str, bill: ModelBill | None) -> list[BillGroup]:
    """Returns all groups of a bill; see `BillSplit`."""
    billed, split = BilledCalls(bill), BillSplit(by)
    for call in billed.select(calls):
        split.add(call)
    return split.groups(billed)


def _remainder(
    kind: Literal["none", "unlisted"], whole: BillGroup | ModelBill, parts: list[BillGroup]
) -> list[BillGroup]:
    rest = BillGroup(name=f"({kind})", kind=kind)
    for field in _BILLED:
        setattr(rest, field, max(0, getattr(whole, field) - sum(getattr(p, field) for p in parts)))
    return [rest] if rest.calls or rest.refused or rest.cost_microusd else []
