"""The record of one model call (`CallRecord`), and `Bill`, which sums them into `ModelBill`s.

`Bill.add` turns a call into counts for its model. `ModelBill.merged` adds two bills, as `total`
does over all models: numbers are summed, and `_TEXTS` come from the later one. A `cost_source`
names a price's source, and may go on with *labels* that qualify it: `own table; without fees`.
"""

from __future__ import annotations

from functools import lru_cache, reduce
from itertools import compress
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final, Literal

import msgspec
from msgspec.structs import force_setattr

from maxwell.records.energy_cost_pair import NOTHING, Amount
from maxwell.records.energy_kind import EnergyKind, is_local_server
from maxwell.records.old_exits import kind_of_old_record

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

MODELS_MAX: Final = 200
"""Maximum distinct models per bill. Further names are grouped under `OTHERS`."""
OTHERS: Final = "(others)"
REGISTERED_PROVIDER: Final = "maxwell"
"""The `provider` of calls to registered transformers, which the gateway runs itself."""
UNCOUNTED: Final = "uncounted"
"""The `operation` of a request whose cost is unknown. Its `model` names the endpoint."""
YIELDED_ERROR: Final = "the job gave up on a call that was waiting for better batches"
"""A `ModelBill.last_error` after which a batch repeats the attempt."""
SENT_LATE_ERROR: Final = "the job gave up on a call that was sent after a long wait"
"""A `ModelBill.last_error` that excuses only a command which exits with an error."""
PRICE_AGE_DAYS_MAX: Final = 60
OLD_PRICES_LABEL: Final = f"over {PRICE_AGE_DAYS_MAX} days old"
_STATUS_DIGITS: Final = 3
_OMISSION: Final = "without "
_LABEL_SEPARATOR: Final = "; "
_LABEL_LENGTH_MAX: Final = 120
_LABELS_MAX: Final = 8
"""Limit on the labels of a `cost_source`, which quote names that a job or a provider chooses."""


def labelled_source(energy_source: str, labels: Iterable[str]) -> str:
    """Appends the labels that a model server's energy source does not have yet."""
    return ", ".join(dict.fromkeys([*energy_source.split(", "), *labels]))


def labelled_cost(cost_source: str, labels: Iterable[str]) -> str:
    """Appends the labels that a `cost_source` does not have yet.

    >>> labelled_cost("own table; a", ["b", "a"])
    'own table; a; b'
    """
    parts = dict.fromkeys([*cost_source.split(_LABEL_SEPARATOR), *labels])
    return _LABEL_SEPARATOR.join(list(parts)[: 1 + _LABELS_MAX])


def cost_labels(cost_source: str) -> list[str]:
    """Returns the labels that qualify a `cost_source`."""
    return cost_source.split(_LABEL_SEPARATOR)[1:]


def omission_label(omitted: str) -> str:
    """Returns the label for a cost that a bill leaves out."""
    text = "".join(filter(str.isprintable, omitted[:_LABEL_LENGTH_MAX]))
    return _OMISSION + text.replace(_LABEL_SEPARATOR, " ")


def omitted_costs(cost_source: str) -> list[str]:
    """Returns the costs that a bill with this `cost_source` leaves out."""
    labels = cost_labels(cost_source)
    return [label.removeprefix(_OMISSION) for label in labels if label.startswith(_OMISSION)]


class Loop(msgspec.Struct, frozen=True, kw_only=True):
    """Consecutive steps of a conversation that added almost no information."""

    tools: tuple[str, ...]
    """The tools that the steps called; empty if the model repeats only text."""
    steps: int
    cost: Amount
    """What the model calls of those steps have cost."""
    is_runaway: bool
    """Whether the loop spends fast enough to be paused or stopped. Slow polling does not."""


type ChangeKind = Literal[
    "usage",
    "output_max",
    "lowered_max",
    "trial_max",
    "searches_max",
    "tier",
    "cache_marker",
    "flex_tier",
]
"""An `output_max` leaves a reply all the room that it is known to have, and a `lowered_max` less.
A reply that a `trial_max` cuts is requested again.
"""
_CHANGE_COUNTS: Final = {
    "output_max": "max_added",
    "lowered_max": "max_lowered",
    "trial_max": "trials",
    "searches_max": "searches_limited",
    "tier": "tier_set",
    "cache_marker": "marked",
    "flex_tier": "flexed",
}
"""The `ModelBill` field that counts each kind, apart from the common `usage`."""


class RequestChange(msgspec.Struct, frozen=True, gc=False):
    """A field of a request that the gateway has added, replaced or removed."""

    kind: str
    """A `ChangeKind`. A later release may record others."""
    field: str
    """The path in the request's JSON, such as `inferenceConfig.maxTokens` or `tools.0.max_uses`."""
    requested: bool | int | str | None
    """The program's value; None if it sent none."""
    sent: bool | int | str | None
    """The value that the provider got; None if the field was removed."""


class CallRecord(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The usage and outcome of one model API call, as reported by the gateway."""

    provider: str
    model: str
    used: Amount = NOTHING
    input_tokens: int = 0
    cached_tokens: int = 0
    """Input tokens served from the provider's prompt cache."""
    output_tokens: int = 0
    """Output tokens, including reasoning tokens."""
    unrated_tokens: int = 0
    """Input tokens whose energy is left out because the tariff file has no `input_energy`."""
    prepaid_uj: int = 0
    """The energy that is not charged, because the model server is a job that pays for it."""
    energy_source: str = ""
    energy_kind: EnergyKind = ""
    cost_source: str = ""
    counted: bool = True
    """Whether the provider reported usage; otherwise the cost is unconfirmed."""
    failed: bool = False
    """Whether the provider returned an error or did not respond."""
    refused: bool = False
    """Whether the gateway rejected the call without forwarding it."""
    reason: str = ""
    """Why the gateway rejected the call, when the cause was not a lack of funds."""
    truncated: bool = False
    """Whether the response hit an output token limit that the gateway set or lowered."""
    reached_own_max: bool = False
    """Whether the response hit the output maximum that the program itself had requested."""
    is_discarded: bool = False
    """Whether the call was a trial whose reply was cut, and so withheld from the client."""
    estimated: bool = False
    """Whether the cost is an estimate: the client cancelled the call, or it has `failed`."""
    uncapped: str = ""
    """In a reservation under a limit, the billed work for which the provider has no maximum."""
    operation: str = ""
    """The kind of call, such as `chat` or `embeddings`."""
    status: int = 0
    """The HTTP status of the provider's response; 0 if there was none."""
    started_unix_ns: int = 0
    """When the gateway had received the request."""
    delay_ns: int = 0
    """How long the call waited for funds or a rate limit; 0 if it did not have to."""
    delayed_by: str = ""
    """The `LimitKind` for which it waited last; empty if it waited only for funds."""
    retries: int = 0
    """How often the gateway sent the request again after the provider had declined it."""
    is_deferred: bool = False
    """Whether this is no call of its own, but an attempt that the provider declined for now. If it
    is `refused`, the call could not wait any longer, and its client was told to try again.
    """
    price_ppm: int = 0
    """The price at which the call won its turn; 0 if it paid no premium."""
    premium_credits: int = 0
    recomputed_tokens: int = 0
    """Input that the provider processed again, because its cache was lost while the call waited."""
    recomputed_microusd: int = 0
    """What that added to the cost."""
    cache_saved_microusd: int = 0
    """The saving from the cache markers that the gateway added; negative for a loss."""
    flex_saved_microusd: int = 0
    """The saving from `--discount flex`; negative if a change of tier lost the prompt cache."""
    cache_missed_microusd: int = 0
    """The estimated saving or loss that `--discount cache` would have made, if it is not set."""
    are_markers_rejected: bool = False
    """Whether the provider accepted the request only without the gateway's cache markers."""
    error: str = ""
    """The provider's status and error code, or why the call did not reach it. Never its message."""
    blocker: str = ""
    """The `Blocker` that the provider's error names, if any."""
    duration_ns: int = 0
    """The time from `started_unix_ns` to the end of the response."""
    tools: tuple[str, ...] = ()
    """The names of the tools that the response called."""
    conversation: int = 0
    """The conversation's number within the job; 0 if the call is not part of one."""
    conversation_name: str = ""
    """The name that the request gave its conversation in a header; short and printable."""
    labels: dict[str, str] = {}
    """The labels that the request carries; few, short and printable."""
    novelty_bits: int | None = None
    """The information that the request's latest step added to its conversation."""
    loop: Loop | None = None
    """The loop that the request continues."""
    changes: tuple[RequestChange, ...] = ()
    """How the request that the provider got differs from the program's."""
    is_reused: bool = False
    """Whether the reply came from a transcript, so that the call has `used` nothing."""
    reused_microusd: int = 0
    reused_uj: int = 0
    """What that reply cost when a provider gave it."""
    is_borrowed: bool = False
    """Whether another job paid for that reply. This job's own limits then count its cost."""
    is_unrecorded: bool = False
    """Whether the call was refused because its job may only reuse replies."""
    traceparent: str = ""
    """The request's W3C trace context, if it is valid. It is exported, but not logged."""

    def __post_init__(self) -> None:
        if self.energy_source and not self.energy_kind:
            force_setattr(self, "energy_kind", kind_of_old_record(self.energy_source))


type Blocker = Literal["total", "daily", "grant", "credit", "key"]
"""What stops the calls of other jobs too: a batch's, an account's or a grant's dollar limit, the
provider's credit, or its rejection of the key.
"""
type Step = Literal["reserved", "settled", "refused"]


class CallStep(msgspec.Struct, frozen=True, array_like=True):
    """A billing step of a model API call: its reservation, settlement or rejection."""

    step: Step
    number: int
    """Call ID, or 0 if the call was rejected before requesting funds."""
    purse: int
    """ID of the budget that pays for the call; 0 for the run's budget, otherwise a sub-budget."""
    call: CallRecord
    amount: Amount
    """The reservation so far, the true cost, or the smallest reservation of a refused call."""
    left: tuple[int | None, int | None] = (None, None)
    """Energy and money available when the call was refused."""
    overrun: Amount = NOTHING
    """The part of a settled call's cost that exceeded a limit."""


class ModelBill(msgspec.Struct, frozen=True, kw_only=True):
    """The total usage and cost of all API calls to one model.

    Attributes:
        provider: the provider API that was used: `openai` or `anthropic`.
        model: the requested model name.
        calls: number of calls forwarded to the provider, including failed ones.
        failed: number of calls that got an error or no response from the provider.
        refused: number of calls rejected for lack of funds or because their cost is unbounded.
        reserve_charged: number of calls without reported usage, whose cost is unconfirmed.
        input_tokens: input tokens reported by the provider, including cached tokens.
        cached_tokens: input tokens served from the provider's prompt cache.
        output_tokens: output tokens reported by the provider, including reasoning tokens.
        unrated_tokens: input tokens for which the tariff file has no `input_energy`.
        energy_uj: the energy of the calls, according to `energy_source`.
        cost_microusd: the cost of the calls, according to `cost_source`.
        energy_source: the source of the energy estimate; empty if there is none.
        energy_kind: the kind of that source, for code to branch on.
        cost_source: the source of the price; empty if there is none.
        truncated: number of responses that hit an output token limit set by the gateway.
        reached_own_max: number of responses that hit the output maximum that the program requested.
        discarded: number of calls whose replies were withheld, because they needed more room than
            they had while sharing a limit.
        discarded_microusd: the part of `cost_microusd` for those calls.
        delayed: number of calls that waited for funds or a rate limit.
        delay_ns: the total time that they waited.
        delayed_by: the `LimitKind` that last delayed a call; empty if none has.
        retries: number of requests that the provider declined and the gateway sent again.
        premium_credits: what the calls paid for their turns in the auction.
        recomputed_tokens: input whose prompt cache was lost while a call waited.
        recomputed_microusd: the part of `cost_microusd` that this added.
        error: the latest error that a client received; of a provider's, the status and code.
        last_error: the same, if the job has made no call since. In a batch, that of a failed task.
        blocker: the `Blocker` that stopped a call, unless a later one has been forwarded.
        estimated: number of cancelled calls, whose output tokens are an estimate.
        estimated_microusd: the part of `cost_microusd` for those calls.
        unconfirmed_uj: the part of `energy_uj` assumed for calls with unknown usage.
        unconfirmed_microusd: the part of `cost_microusd` assumed for calls with unknown usage.
        prepaid_uj: the part of `energy_uj` that the model server's own job pays for.
        overrun_uj: the part of `energy_uj` that exceeded a limit.
        overrun_microusd: the part of `cost_microusd` that exceeded a limit.
        wanted_microusd: the worst-case cost of the job's largest call, if funds cut or refused any.
        hindered: number of calls that a hard dollar limit refused, cut or delayed for long, if
            the job could have avoided that with `--soft-limit`. A batch counts only its latest run.
        usage_asked: number of calls in which the gateway asked for a stream's usage.
        max_added: number of calls whose output maximum it added or renamed, but did not lower.
        max_lowered: number of calls whose output maximum it lowered, apart from trials.
        trials: number of calls that it sent as trials, including the `discarded` ones.
        searches_limited: number of calls whose maximum of web searches it added or lowered.
        tier_set: number of calls whose service tier it set.
        marked: number of calls to which it added cache markers.
        markers_rejected: number of calls that the provider accepted only without those markers.
        flexed: number of calls that it sent to a flex tier.
        cache_saved_microusd: the saving from `--discount cache`; negative for a loss.
        flex_saved_microusd: the saving from `--discount flex`; negative for a loss.
        cache_missed_microusd: the estimated saving that `--discount cache` would have made.
        uncounted: number of requests to the endpoint that `model` names, which were passed through
            at an unknown cost. They are not among the `calls`.
        reused: number of replies that came from a transcript. They are not among the `calls`.
        reused_microusd: what those replies had cost, which is not part of `cost_microusd`.
        borrowed_microusd: the part of that which other jobs paid. It counts against this job's own
            limits, and in comparisons.
        borrowed_uj: the energy of the same calls.
        unrecorded: number of calls that were refused because the job may only reuse replies.
        refusal: why the gateway last rejected a call, unless the cause was a lack of funds.
    """

    provider: str
    model: str
    calls: int = 0
    failed: int = 0
    refused: int = 0
    reserve_charged: int = 0
    input_tokens: int = 0
    cached_tokens: int = 0
    output_tokens: int = 0
    unrated_tokens: int = 0
    energy_uj: int = 0
    cost_microusd: int = 0
    energy_source: str = ""
    energy_kind: EnergyKind = ""
    cost_source: str = ""
    truncated: int = 0
    unconfirmed_uj: int = 0
    unconfirmed_microusd: int = 0
    overrun_uj: int = 0
    overrun_microusd: int = 0
    refusal: str = ""
    delayed: int = 0
    delay_ns: int = 0
    estimated: int = 0
    estimated_microusd: int = 0
    delayed_by: str = ""
    retries: int = 0
    premium_credits: int = 0
    recomputed_tokens: int = 0
    recomputed_microusd: int = 0
    error: str = ""
    blocker: str = ""
    discarded: int = 0
    discarded_microusd: int = 0
    wanted_microusd: int = 0
    hindered: int = 0
    last_error: str = ""
    usage_asked: int = 0
    max_added: int = 0
    max_lowered: int = 0
    trials: int = 0
    searches_limited: int = 0
    tier_set: int = 0
    uncounted: int = 0
    marked: int = 0
    flexed: int = 0
    cache_saved_microusd: int = 0
    flex_saved_microusd: int = 0
    cache_missed_microusd: int = 0
    prepaid_uj: int = 0
    markers_rejected: int = 0
    reached_own_max: int = 0
    reused: int = 0
    reused_microusd: int = 0
    borrowed_microusd: int = 0
    borrowed_uj: int = 0
    unrecorded: int = 0

    def __post_init__(self) -> None:
        if self.energy_source and not self.energy_kind:
            force_setattr(self, "energy_kind", kind_of_old_record(self.energy_source))

    @property
    def chargeable_uj(self) -> int:
        """The energy that the caller pays for, if its calls are charged."""
        return max(0, self.energy_uj - self.overrun_uj - self.prepaid_uj)

    @property
    def calls_or_reuses(self) -> int:
        """The calls that the program has made and the gateway has not refused."""
        return self.calls + self.reused

    @property
    def borrowed(self) -> Amount:
        return Amount(self.borrowed_uj, self.borrowed_microusd)

    @property
    def counted_microusd(self) -> int:
        """The cost that counts against the job's own limit."""
        return self.cost_microusd + self.borrowed_microusd

    def merged(self, later: ModelBill) -> ModelBill:
        """Returns the sum of both bills, keeping this bill's provider and model name.

        The source and refusal strings come from `later`, unless they are empty there. A cost's
        source and a model server's keep the labels of both bills.
        """
        # Most fields of a single call are empty, and each call is merged twice.
        sums: dict[str, int] = {}
        for name in compress(_SUMMED, _summed(later)):
            sums[name] = getattr(self, name) + getattr(later, name)
        sums["wanted_microusd"] = max(self.wanted_microusd, later.wanted_microusd)
        texts = {name: getattr(later, name) for name in compress(_TEXTS, _texts(later))}
        if later.calls or later.refused:
            texts["blocker"] = later.blocker
        if later.calls:
            texts["last_error"] = later.last_error
        if is_local_server(self.energy_kind) and is_local_server(later.energy_kind):
            labels = self.energy_source.split(", ")[1:]
            texts["energy_source"] = labelled_source(later.energy_source, labels)
            if self.energy_kind == "server_cpu_gpu":
                texts["energy_kind"] = self.energy_kind
        if later.cost_source and self.cost_source != later.cost_source:
            earlier = [one for one in cost_labels(self.cost_source) if one != OLD_PRICES_LABEL]
            texts["cost_source"] = labelled_cost(texts["cost_source"], earlier)
        return msgspec.structs.replace(self, **sums, **texts)

    def may_have_reached(self, limit_microusd: int | None) -> bool:
        """Returns whether a job has spent so much of a limit that this may have cut a reply."""
        if limit_microusd is None:
            return False
        # A cut call leaves some funds unspent, because it may reserve four times its input.
        unspent_microusd = min(3 * self.counted_microusd, self.wanted_microusd)
        return self.counted_microusd + unspent_microusd >= limit_microusd

    def negated(self) -> ModelBill:
        """Returns the bill that takes this one out of a sum."""
        sums = {name: -getattr(self, name) for name in _SUMMED}
        return msgspec.structs.replace(ModelBill(provider=self.provider, model=self.model), **sums)


_TEXTS: Final = (
    "energy_source",
    "energy_kind",
    "cost_source",
    "refusal",
    "delayed_by",
    "error",
    "blocker",
    "last_error",
)
_SUMMED: Final = tuple(
    name for name in ModelBill.__struct_fields__ if name not in {"provider", "model", *_TEXTS}
)
_summed: Final = attrgetter(*_SUMMED)
_texts: Final = attrgetter(*_TEXTS)


def _incidents(call: CallRecord, cost: Amount, overrun: Amount) -> dict[str, Any]:
    """Returns what a call adds to the fields of a `ModelBill` that most calls leave empty."""
    fields: dict[str, Any] = {}
    if call.refused:
        fields["refused"] = int(not call.is_deferred)
    elif call.is_deferred:
        fields["retries"] = 1
    elif call.failed:
        fields["failed"] = 1
    if not call.counted:
        fields.update(reserve_charged=1, unconfirmed_uj=cost.energy_uj)
        fields.update(unconfirmed_microusd=cost.cost_microusd)
    if overrun != NOTHING:
        fields.update(overrun_uj=overrun.energy_uj, overrun_microusd=overrun.cost_microusd)
    if call.estimated and not call.failed:
        fields.update(estimated=1, estimated_microusd=cost.cost_microusd)
    if call.is_discarded:
        fields.update(discarded=1, discarded_microusd=cost.cost_microusd)
    if call.delay_ns:
        fields.update(delayed=int(call.delay_ns > 0), delay_ns=call.delay_ns)
    if call.error:
        fields.update(error=call.error, last_error=call.error)
    if call.reason:
        fields["refusal"] = call.reason
    if call.truncated:
        fields["truncated"] = 1
    if call.reached_own_max:
        fields["reached_own_max"] = 1
    if call.are_markers_rejected:
        fields["markers_rejected"] = 1
    if call.delayed_by:
        fields["delayed_by"] = call.delayed_by
    if call.premium_credits:
        fields["premium_credits"] = call.premium_credits
    if call.prepaid_uj:
        fields["prepaid_uj"] = call.prepaid_uj
    if call.unrated_tokens:
        fields["unrated_tokens"] = call.unrated_tokens
    if call.recomputed_tokens:
        fields["recomputed_tokens"] = call.recomputed_tokens
    if call.recomputed_microusd:
        fields["recomputed_microusd"] = call.recomputed_microusd
    if call.is_unrecorded:
        fields["unrecorded"] = 1
    return fields


def _reuse(call: CallRecord) -> ModelBill:
    """Returns the bill of a call that was answered from a transcript."""
    return ModelBill(
        provider=call.provider,
        model=call.model,
        energy_source=call.energy_source,
        energy_kind=call.energy_kind,
        cost_source=call.cost_source,
        truncated=int(call.truncated),
        reused=1,
        reused_microusd=call.reused_microusd,
        borrowed_microusd=call.reused_microusd if call.is_borrowed else 0,
        borrowed_uj=call.reused_uj if call.is_borrowed else 0,
    )


class Bill:
    """Per-model bills, in order of first use.

    Args:
        models: bills to start from; those of the same model are merged.
    """

    def __init__(self, models: Iterable[ModelBill] = ()) -> None:
        self._models: dict[tuple[str, str], ModelBill] = {}
        for model in models:
            self._merge(model)

    def add(self, call: CallRecord, cost: Amount, overrun: Amount = NOTHING) -> None:
        """Adds a call. `cost` is its full cost, and `overrun` is the part that exceeded a limit."""
        is_call = not (call.refused or call.is_deferred)
        if is_call and call.operation == UNCOUNTED:
            # It is neither an answer nor an error of a model, which decide a task's score.
            self._merge(ModelBill(provider=call.provider, model=call.model, uncounted=1))
            return
        for key, model in self._models.items():
            if model.last_error and is_call:  # Any further call clears every model's `last_error`.
                self._models[key] = msgspec.structs.replace(model, last_error="")
        if call.is_reused:
            self._merge(_reuse(call))
            return
        bill = self._models.get(key := (call.provider, call.model))
        # The rare `fields` are merged first, and the usual counters are added at the end.
        fields = _incidents(call, cost, overrun)
        is_usage_asked = False
        for change in call.changes if is_call else ():
            if change.kind == "usage":
                is_usage_asked = True
            elif change.kind in _CHANGE_COUNTS:
                fields[_CHANGE_COUNTS[change.kind]] = 1
        if (
            not bill
            or bill.energy_source != call.energy_source
            or bill.energy_kind != call.energy_kind
        ):
            fields["energy_source"] = call.energy_source
            fields["energy_kind"] = call.energy_kind
        if not bill or bill.cost_source != call.cost_source:
            fields["cost_source"] = call.cost_source
        if fields or not bill:  # Merging costs several times as much as the rest.
            key = self._merge(ModelBill(provider=call.provider, model=call.model, **fields))
            bill = self._models[key]
        self._models[key] = msgspec.structs.replace(
            bill,
            calls=bill.calls + is_call,
            usage_asked=bill.usage_asked + is_usage_asked,
            input_tokens=bill.input_tokens + call.input_tokens,
            cached_tokens=bill.cached_tokens + call.cached_tokens,
            output_tokens=bill.output_tokens + call.output_tokens,
            energy_uj=bill.energy_uj + cost.energy_uj,
            cost_microusd=bill.cost_microusd + cost.cost_microusd,
            cache_saved_microusd=bill.cache_saved_microusd + call.cache_saved_microusd,
            flex_saved_microusd=bill.flex_saved_microusd + call.flex_saved_microusd,
            cache_missed_microusd=bill.cache_missed_microusd + call.cache_missed_microusd,
            blocker="" if is_call else bill.blocker,
        )

    def add_interrupted(self, call: CallRecord, reserved: Amount) -> None:
        """Adds a call whose final cost is unknown, charging the amount that was reserved for it."""
        self.add(msgspec.structs.replace(call, counted=False, failed=True), reserved)

    def add_error(self, call: CallRecord, error: str) -> None:
        """Adds the error of a call that does not count."""
        self._merge(
            ModelBill(provider=call.provider, model=call.model, error=error, last_error=error)
        )

    def _merge(self, model: ModelBill) -> tuple[str, str]:
        """Adds a bill, and returns the key of the one that now includes it."""
        key = (model.provider, model.model)
        if key not in self._models and len(self._models) >= MODELS_MAX:
            key = (model.provider, OTHERS)
            self._models.setdefault(key, ModelBill(provider=key[0], model=key[1]))
        known = self._models.get(key)
        self._models[key] = model if known is None else known.merged(model)
        return key

    def models(self) -> list[ModelBill]:
        return list(self._models.values())


def worst_case(
    models: Iterable[ModelBill], reservations: Iterable[CallStep]
) -> tuple[ModelBill, ...]:
    """Returns a bill with each unfinished call charged its full reservation."""
    bill = Bill(models)
    for step in reservations:
        bill.add_interrupted(step.call, step.amount)
    return tuple(bill.models())


def unpaid_credits(models: Iterable[ModelBill], paid_credits: int) -> int:
    """Returns the chargeable energy of some calls that `paid_credits` does not cover."""
    return max(0, sum(model.chargeable_uj for model in models) - paid_credits)


def with_blocker(models: Iterable[ModelBill], blocker: str) -> tuple[ModelBill, ...]:
    """Sets a job's `Blocker` in each of its bills, so that their order does not matter."""
    return tuple(
        model if model.blocker == blocker else msgspec.structs.replace(model, blocker=blocker)
        for model in models
    )


def last_errors(models: Iterable[ModelBill]) -> dict[tuple[str, str], str]:
    """Returns the errors that no call has followed, by provider and model."""
    return {(one.provider, one.model): one.last_error for one in models if one.last_error}


def error_status(error: str) -> int | None:
    """Returns the HTTP status in a bill's `error`, which every release stores as `STATUS [CODE]`.

    An error without a response has none, and one within a stream has only the provider's code.

    >>> [error_status(error) for error in ("429 rate_limit", "503", "4001", "timed out")]
    [429, 503, None, None]
    """
    status = error.partition(" ")[0]
    return int(status) if len(status) == _STATUS_DIGITS and status.isdecimal() else None


def unrecovered_error(models: Sequence[ModelBill]) -> str:
    """Returns the latest error, unless a later call has succeeded."""
    bill = total(models)
    if bill.calls_or_reuses == bill.failed:  # Older records lack `last_error`.
        return bill.error
    return next(reversed(last_errors(models).values()), "")


def with_last_errors(
    models: Iterable[ModelBill], errors: Mapping[tuple[str, str], str]
) -> tuple[ModelBill, ...]:
    """Returns bills that have exactly these `last_errors`."""
    return tuple(
        msgspec.structs.replace(one, last_error=errors.get((one.provider, one.model), ""))
        for one in models
    )


def total(models: Iterable[ModelBill]) -> ModelBill:
    """Returns the sum over all models."""
    return _total(tuple(models))


@lru_cache(256)  # Each start and exit sums the same few bills dozens of times.
def _total(models: tuple[ModelBill, ...]) -> ModelBill:
    return reduce(ModelBill.merged, models, ModelBill(provider="", model=""))
