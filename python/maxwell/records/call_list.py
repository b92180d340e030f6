"""The list of a job's model calls, built from `model_call` events. It holds no prompt or reply."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from maxwell.records.model_bill import RequestChange

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

UNFINISHED_MAX: Final = 4_096
"""Maximum number of reservations that wait for their settlement; more than a job can have."""


class ModelCall(msgspec.Struct, frozen=True, kw_only=True, tag="call", tag_field="kind"):
    """One model API call of a job."""

    job: str | msgspec.UnsetType = msgspec.UNSET
    """The name of the job; set only in the list of a batch."""
    number: int = 0
    """The call's ID within its attempt; 0 if it was refused before it asked for funds."""
    started_unix_ns: int = 0
    """When the gateway received the request; 0 if an older version recorded the run."""
    elapsed_ns: int = 0
    """When the call was recorded, since the start of the run; 0 on a node."""
    provider: str = ""
    model: str = ""
    operation: str = ""
    """The kind of call, such as `chat` or `embeddings`."""
    tools: tuple[str, ...] = ()
    """The names of the tools that the response called."""
    input_tokens: int = 0
    """Input tokens, including cached tokens."""
    cached_tokens: int = 0
    output_tokens: int = 0
    cost_microusd: int = 0
    cost_source: str = ""
    """The source of the price; empty if the model has none."""
    energy_uj: int = 0
    delay_ns: int = 0
    """How long the call waited for funds or a rate limit."""
    delayed_by: str = ""
    """The kind of limit for which it waited last; empty if it waited only for funds."""
    retries: int = 0
    """How often the gateway sent the request again after the provider had declined it."""
    price_ppm: int = 0
    """The price at which the call won its turn; 0 if it paid no premium."""
    premium_credits: int = 0
    recomputed_tokens: int = 0
    """Input whose prompt cache was lost while the call waited."""
    recomputed_microusd: int = 0
    """The part of `cost_microusd` that this added."""
    duration_ns: int = 0
    """The time from the request to the end of the response, including the delay."""
    conversation: int = 0
    """The conversation's number; 0 if the call is not part of one."""
    conversation_name: str = ""
    """The name that the program gave the conversation."""
    start_id: int = 0
    """Changes when the numbers of conversations may repeat, as in a retried task."""
    labels: dict[str, str] = {}
    """The labels that the request carried, such as `user`, and its `sub_budget`."""
    novelty_bits: int | None = None
    """The information that the request's latest step added to its conversation."""
    looping: bool = False
    """Whether the request continues a loop."""
    status: int = 0
    """The HTTP status of the provider's response; 0 if there was none."""
    counted: bool = True
    """Whether the provider reported usage; otherwise the cost is unconfirmed."""
    estimated: bool = False
    """Whether the cost is an estimate: the client cancelled the call, or it has `failed`."""
    truncated: bool = False
    """Whether the gateway shortened the response to stay within a limit."""
    is_discarded: bool = False
    """Whether the response needed more room than it had while sharing a limit, and was withheld."""
    failed: bool = False
    error: str = ""
    """The provider's status and error code, or why the call did not reach it."""
    refused: bool = False
    is_deferred: bool = False
    """Whether the call was refused with HTTP 429, because it could not wait any longer."""
    reason: str = ""
    """Why the gateway refused the call, unless the cause was a lack of funds."""
    unfinished: bool = False
    """Whether the call is in flight or was cut off by a crash. Its cost is the reservation."""
    changes: tuple[RequestChange, ...] = ()
    """How the request that the provider got differs from the program's."""
    sandbox: str = ""
    """The job's sandbox that made the call; empty if the job itself did."""
    cache_saved_microusd: int = 0
    """The saving from `--discount cache`; negative for a loss, such as a write to the cache."""
    flex_saved_microusd: int = 0
    """The saving from `--discount flex`; negative for a loss."""
    cache_missed_microusd: int = 0
    """The estimated saving or loss that `--discount cache` would have made, if it is not set."""
    reached_own_max: bool = False
    """Whether the response hit the output maximum that the program itself had requested."""
    is_judge: bool = False
    """Whether the job's judge made the call. Releases up to 0.6.0 did not record it."""
    is_reused: bool = False
    """Whether the reply came from a transcript, and so cost nothing."""
    reused_microusd: int = 0
    """What that reply cost when a provider gave it."""

    def __hash__(self) -> int:
        return hash((self.job, self.start_id, self.number, self.started_unix_ns, self.unfinished))


class CallGap(msgspec.Struct, frozen=True, tag="gap", tag_field="kind"):
    """A place in a list of calls where some may be missing."""

    reason: str


def call_of_event(fields: Mapping[str, object], kind: type[ModelCall] = ModelCall) -> ModelCall:
    """Converts the fields of a `model_call` event of any version.

    Raises:
        msgspec.ValidationError: a field has the wrong type.
    """
    step = fields.get("step")
    known = {key: value for key, value in fields.items() if value is not None}
    known |= {"looping": "loop" in known, "unfinished": step == "reserved"}
    if step == "refused":  # The event states what the call would have needed.
        known |= {"refused": True, "cost_microusd": 0, "energy_uj": 0}
        if known.get("is_deferred"):  # Without a reason, a refusal is one for lack of funds.
            known["reason"] = known.get("error", "")
    return msgspec.convert(known, kind, strict=False)


class CallMerger:
    """Merges each reservation with its settlement, so that a call is listed once, as it ends.

    A job and each of its sandboxes number their calls separately. The boot after a crash logs steps
    of the calls that the crash has interrupted; those have no `start_id`. It repeats a reservation
    if other processes may write to the same log before the settlement is known.

    For example, call 7 is reserved, and waits in `_unfinished`. Normally its settlement is listed
    instead. If the job restarts first, the reservation is listed as failed. If a boot repeats it
    first, it moves to `_awaited`, where its start time tells it from the next process's call 7.
    """

    def __init__(self) -> None:
        self._unfinished: dict[tuple[str, int], ModelCall] = {}  # By sandbox and call number.
        self._awaited: dict[tuple[str, int, int], ModelCall] = {}
        """The repeated reservations, which no restart cuts off."""
        self._starts: dict[str, tuple[int, int]] = {}
        """The process and `start_id` of each sandbox's latest call; the job's own is under `""`."""

    def add(self, attempt: int, call: ModelCall) -> Iterator[ModelCall]:
        """Yields the calls that are now known to have ended. `attempt` identifies the process."""
        if (reserved := self._take_interrupted(attempt, call)) is not None:
            if call.unfinished:  # The next boot has repeated the reservation; else it settles it.
                self._awaited[_identity(call)] = reserved
            elif not call.is_deferred:
                yield replace(call, start_id=reserved.start_id)
            return
        if not call.start_id:  # An earlier release recorded it.
            call = replace(call, start_id=attempt)
        # A sandbox's call can continue while its job's process changes.
        start = 0 if call.sandbox else attempt, call.start_id
        if self._starts.setdefault(call.sandbox, start) != start:  # Its numbers begin again.
            self._starts[call.sandbox] = start
            yield from self._cut_off(call.sandbox)
        key = call.sandbox, call.number
        if call.unfinished:
            self._unfinished[key] = call
            if len(self._unfinished) > UNFINISHED_MAX:
                yield self._unfinished.pop(next(iter(self._unfinished)))
        else:
            self._unfinished.pop(key, None)
            # The gateway sends a deferred call again.
            if call.refused or call.cost_microusd or not call.is_deferred:
                yield call

    def _take_interrupted(self, attempt: int, call: ModelCall) -> ModelCall | None:
        """Removes and returns a call's reservation, if a later boot has logged this step."""
        if call.start_id:
            return None
        reserved = self._unfinished.get(key := (call.sandbox, call.number))
        if reserved is None or _identity(reserved) != _identity(call):
            return self._awaited.pop(_identity(call), None)
        if reserved.start_id == attempt:  # `add` made this ID up: the log is of an earlier release.
            return None
        return self._unfinished.pop(key)

    def _cut_off(self, sandbox: str) -> Iterator[ModelCall]:
        """Removes and yields the unsettled calls of a sandbox, or of the job, that restarted."""
        for key, call in list(self._unfinished.items()):
            if call.sandbox == sandbox:
                del self._unfinished[key]
                yield _as_failed(call)

    def finish(self) -> list[ModelCall]:
        """Removes and returns the calls that have not been settled."""
        calls = [_as_failed(call) for call in self._awaited.values()]
        calls += self._unfinished.values()
        self._awaited, self._unfinished = {}, {}
        return calls


def _identity(call: ModelCall) -> tuple[str, int, int]:
    return call.sandbox, call.number, call.started_unix_ns


def _as_failed(reservation: ModelCall) -> ModelCall:
    return replace(reservation, unfinished=False, failed=True, counted=False)
