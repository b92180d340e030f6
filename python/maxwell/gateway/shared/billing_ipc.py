"""The JSON Lines protocol between the gateway and its parent process, which holds the budget.

Each line is a job's number and a message. Replies may arrive out of order, as funds become
available. A reservation takes a round trip; settlement needs no reply.

Here the gateway is a worker, the parent or owner is the engine, and a purse is a budget. A job runs
from `Setup` to `Close` and `Closed`. Each call sends `Reserve` until an offer is `Granted`, and
then `Settle`. A trial is a call with a low output maximum, which is sent again if its reply is cut.
"""

from __future__ import annotations

from typing import Final, Literal, NamedTuple

import msgspec

from maxwell.gateway.shared.conversation_state import ConversationState
from maxwell.gateway.shared.rate_limit_ipc import Answer, Clearance, Demand, StatedLimits
from maxwell.records.energy_cost_pair import NOTHING, Amount
from maxwell.records.model_bill import CallRecord
from maxwell.records.recordings import Recording

LINE_BYTES_MAX: Final = 4 << 20
"""Size limit of a message from the gateway."""
NO_JOB: Final = 0
"""The job number of messages that concern the whole process."""
FALLBACK_NAME: Final = "*"
"""The tariff entry that prices every model that has no other price."""
SOFT_NEED_MICROUSD: Final = 1
"""A call starts if this much of a soft limit is neither spent nor reserved."""
TOKENS_PER_S: Final = 250
"""The assumed maximum speed of a model."""
FIRST_REPLY_TOKENS: Final = 200
"""The reply to expect of a model that has given none: about one tool call."""


class TariffEntry(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One model's entry in the user's tariff (price) file.

    Prices are per million tokens. Energy is per token or per call.
    """

    input_microusd: int | None = None
    """Input price, or None if the entry has no prices."""
    cached_microusd: int | None = None
    cache_write_microusd: int | None = None
    cache_write_long_microusd: int | None = None
    output_microusd: int = 0
    web_search_microusd: int | None = None
    """The fee for one search."""
    input_uj: int | None = None
    """Energy per input token, or None if the entry has no energy values."""
    cached_uj: int | None = None
    """Energy per cached input token; None means `input_uj`."""
    ignores_input: bool = False
    """Whether the entry sets `output_energy` but not `input_energy`."""
    output_uj: int = 0
    call_uj: int = 0
    model: str = ""
    """The model for which this entry is an alias, such as an Azure deployment's model."""
    output_tokens_max: int = 0
    source: str = "own table"
    limits: StatedLimits | None = None


class Provider(msgspec.Struct, frozen=True):
    """A provider's address and credentials. Its `repr` omits the credentials.

    Attributes:
        address: the base URL.
        headers: headers added to every request, including the API key.
        ready: whether the user has configured the provider.
        replaced_prefix: prefix to strip from request paths because `address` has a custom path.
        core_power_mw: the power of a busy core if the address is a metered model server.
        signing_keys: an AWS access key, its secret and any session token, which sign requests.
        region: the AWS region of requests that name none.
        mantle: custom base URLs for Bedrock Mantle, by the path that each replaces.
    """

    address: str
    headers: dict[str, str]
    ready: bool
    replaced_prefix: str = ""
    core_power_mw: int | None = None
    signing_keys: tuple[str, ...] = ()
    region: str = ""
    mantle: dict[str, str] = {}

    def __repr__(self) -> str:
        return f"Provider({self.address!r})"


class ServedTransformer(msgspec.Struct, frozen=True, kw_only=True):
    """A registered transformer that the gateway runs itself.

    Attributes:
        name: the value of `model` in requests.
        directory: the model's directory in a model store.
        width: the number of dimensions of an embedding.
        threads: the number of threads of a worker process.
        memory_bytes: the memory limit of a worker process.
        slots_directory: the lock files that limit workers across jobs; empty for no limit.
        slot_count: the number of workers that those jobs may run in total.
    """

    name: str
    digest: str
    directory: str
    is_encoder: bool
    context_length: int
    width: int
    threads: int
    memory_bytes: int
    slots_directory: str = ""
    slot_count: int = 0


class Account(NamedTuple):
    """The budget that a gateway API key spends from.

    `purse` is the budget's ID. The two flags in `requires` say whether the budget depends on a
    model's energy estimate, and on its price.
    """

    purse: int
    requires: tuple[bool, bool]


# Messages from the parent process.


class ObjectOwner(NamedTuple):
    """The holder that owns the objects that a job stores at a provider.

    Attributes:
        file: the path of the node's `OwnerFile`.
        holder: a name that is the same on every node.
        node_socket: the path of the node's API socket; empty if no call waits for peers.
        is_operator: whether the job may also use objects that no holder owns.
        is_local: whether the job was submitted on the node's machine. It may use any object.
    """

    file: str
    holder: str
    node_socket: str = ""
    is_operator: bool = False
    is_local: bool = False


class Replay(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A process's terms for recording replies and reusing them."""

    recordings: tuple[Recording, ...] = ()
    directories: tuple[str, ...] = ()
    """See `Exchange.directories`."""
    is_judge: bool = False
    is_offline: bool = False
    """Whether no request may reach a provider."""
    compares_servers: bool = False
    """Whether a reply must be from the present server. An attempt may continue with another."""
    used: frozenset[str] = frozenset()
    """The `Reuse.exchange` of the replies that an earlier worker has given."""


class Setup(msgspec.Struct, tag="setup", kw_only=True):
    """Announces a job. If it is confined, the message carries its listening Unix socket."""

    key: str
    """Gateway API key that spends from the run's root budget."""
    is_key_restored: bool = False
    """Whether the key comes from a checkpoint. Another job may have the same one."""
    owner_keys: tuple[str, ...] = ()
    """See `OwnerKeys`."""
    sub_budgets: dict[str, Account] = {}
    """The keys that an earlier gateway process issued."""
    variables: dict[str, str]
    """The environment variables that contain the key."""
    is_confined: bool
    requires: tuple[bool, bool]
    """The root budget's `Account.requires`."""
    caps_energy: bool = False
    """Whether `energy_max` or a grant limits the energy of calls, and not only the job's budget."""
    is_soft: bool = False
    """Whether the job's dollar limits only stop new calls, and so need no bound on a call."""
    may_soften: bool = False
    """Whether the job has a hard limit and could use `--soft-limit`, so messages may suggest it."""
    providers: dict[str, Provider]
    own: dict[str, TariffEntry]
    tariff_file: str
    """Tariff file path, for error messages. `own` has the file's entries."""
    read_timeout_s: float
    wait_max_s: float = 0
    """How long a call may wait for a rate limit; 0 passes the provider's refusals through."""
    cancelling: frozenset[str] = frozenset()
    """The providers that stop billing a stream when its connection closes."""
    transformers: tuple[ServedTransformer, ...] = ()
    core_power_mw: int = 0
    """The power that converts the CPU time of `transformers` to energy."""
    conversation_spend_max_microusd: int | None = None
    refuses_loops: bool = False
    discounts: tuple[str, ...] = ()
    """The values of `--discount`: `cache` and `flex`."""
    has_transcript: bool = False
    """Whether to record the job's requests and replies; see `RestartTranscript`."""
    replay: Replay = Replay()
    urgency_millis: int = 500
    """The job's urgency when it started, from 0 to 1000."""
    object_owner: ObjectOwner | None = None
    """Set for a key, and for a job that a holder's grant pays for."""
    conversations: list[ConversationState] = []
    last_conversation: int = 0
    """The highest number that a conversation of the job has had."""

    @property
    def is_key_or_tenant(self) -> bool:
        """Whether the caller is a holder without access to the rest of the provider's account."""
        return self.object_owner is not None and not self.object_owner.is_local


class OwnerKeys(msgspec.Struct, tag="owner_keys"):
    """Replaces the keys of a sandbox's job, which stand for the sandbox's on its Unix socket."""

    keys: tuple[str, ...]


class RestartTranscript(msgspec.Struct, tag="restart_transcript"):
    """Says that the job's records so far are lost or in another file, and whether to send more."""

    is_on: bool


class Elsewhere(msgspec.Struct, tag="elsewhere"):
    """Announces a job of another worker. `prefix` is empty if it may use only its Unix socket."""

    prefix: str


class Retire(msgspec.Struct, tag="retire"):
    """Asks a worker that has no jobs to hand over its connections and exit."""


class Handover(msgspec.Struct, tag="handover"):
    """Carries a client's connection to the engine, and from there to its job's worker."""

    received: bytes
    """The start of its next request."""


class Close(msgspec.Struct, tag="close"):
    """Ends a job: the gateway settles its calls, then replies with `Closed`."""

    reads_replies: bool = False
    """Whether the calls that have been sent run to their end, or until a further `Close`."""


type Denial = Literal["offer_again", "needs_bound", "refused"]
"""`offer_again` asks for the call's next offer. `refused` is final, and is recorded on the bill.

`needs_bound` asks for an offer without a `forecast`, because a hard dollar limit applies.
"""
type Outcome = Literal["granted", "offer_again", "needs_bound", "refused", "overdue"]
"""The result of a request. A call is `overdue` if it cannot wait any longer; see `Clearance`."""


class Granted(msgspec.Struct, tag="granted"):
    """The reply to a message that has an `id`. For `Split`, `purse` is the sub-budget's ID."""

    id: int
    outcome: Outcome
    amount: Amount = NOTHING
    """The funds that were reserved."""
    left: tuple[int | None, int | None] = (None, None)
    """Energy and money still available for calls."""
    purse: int = 0
    reason: str = ""
    """Error message to return to the client if the reservation was denied."""
    delay_ns: int = 0
    """How long the request waited for a rate limit, or for other calls to release funds."""
    clearance: Clearance | None = None
    is_trial: bool = False
    """Whether `amount` is less than the limit could pay for, so that other calls can run too."""


# Messages from the gateway.

type ReserveMode = Literal["immediate", "tentative", "final"]
"""How a reservation request handles insufficient funds. `immediate` never waits, and only `final`
records a denial on the bill.
"""


class TrialTerms(msgspec.Struct, array_like=True, gc=False):
    """Says that a call can be sent again, and how its reservation depends on its output maximum.

    Attributes:
        base: the reservation without any output.
        longest: the maximum that `Reserve.most` covers.
        cut_tokens: the maximum at which an earlier reply to the call was cut, or 0.
    """

    base: Amount
    shortest: int
    longest: int
    thinking_tokens: int = 0
    cut_tokens: int = 0


class Forecast(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The likely cost of a call under a soft limit, as a function of its reply's length.

    Attributes:
        input_microusd: the cost of the likely input, of which a part may be cached.
        output_microusd: the price of a million output tokens.
        longest: the most output tokens that the request allows, over all of its completions.
    """

    input_microusd: int = 0
    output_microusd: int = 0
    longest: int = 0

    def cost_microusd(self, output_tokens: int) -> int:
        output = min(output_tokens, self.longest) * self.output_microusd
        return self.input_microusd + output // 1_000_000


class Reserve(msgspec.Struct, tag="reserve"):
    """Offers to send a call for any amount from `least` to `most`. It may wait for those funds."""

    id: int
    purse: int
    most: Amount
    least: Amount
    call: CallRecord
    """Provisional record, billed if the gateway exits before settling."""
    mode: ReserveMode = "final"
    enough: Amount | None = None
    """The reservation as a trial, if the job's node has already derived it from `trial`."""
    useful: Amount | None = None
    """The cost bound with room for a response of the usual length; None means `most`."""
    demand: Demand | None = None
    trial: TrialTerms | None = None
    is_optional: bool = False
    """Whether to deny an `immediate` request that would make other calls wait. Such a request is
    granted whole or not at all, so `least` must equal `most`, and it cannot be a trial.
    """
    forecast: Forecast | None = None
    """Set under a soft limit. The amounts then have only `SOFT_NEED_MICROUSD`, and the engine
    raises the reservation to the expected cost.
    """
    expires_on_reply: bool = False
    """Whether the model's next reply ends the wait for funds, because it may lower the bound."""
    follows_trial: bool = False
    """Whether a cut trial of the call has been billed, so that a stopping node still sends it."""
    conversation_keys: tuple[int, ...] = ()
    """Identify the next request of a limited conversation, even if this call is never settled."""


class Reuse(msgspec.Struct, tag="reuse"):
    """Asks to answer a call from a transcript. If that is granted, the call is settled.

    The reply's `delay_ns` is the part of `duration_ns` that lies beyond the job's time limit.
    """

    id: int
    purse: int
    call: CallRecord
    exchange: str
    """Identifies the recorded reply."""
    duration_ns: int
    """The time that the provider took, except while other reused calls were in flight."""


class Withdraw(msgspec.Struct, tag="withdraw"):
    """Asks for the reply to a `Reserve` instead of any further wait for a rate limit."""

    id: int
    is_final: bool = False
    """Whether the call cannot wait for funds either."""


class Answered(msgspec.Struct, tag="answered"):
    """Reports the start of a stream, if that cannot wait for its `Settle`. Has no reply."""

    id: int
    answer: Answer


class Extend(msgspec.Struct, tag="extend"):
    """Requests more funds for the call in flight that has the reservation `number`.

    The call keeps consuming energy, so the request never waits for other calls to release funds.
    """

    id: int
    number: int
    most: Amount
    least: Amount


class Settle(msgspec.Struct, tag="settle"):
    """Reports a reserved call's actual cost. Has no reply."""

    id: int
    call: CallRecord
    answer: Answer | None = None
    conversation: ConversationState | None = None
    is_given_up: bool = False
    """Whether the client went away before it had any of the reply."""

    def can_wait(self, reserved: Amount) -> bool:
        """Returns whether the reservation errs on the safe side until the engine has read this."""
        is_covered = self.call.used.at_most(reserved) == self.call.used
        return is_covered and not (self.call.failed or (self.answer and self.answer.is_scarce))


class Silent(msgspec.Struct, tag="silent"):
    """Reports the job's stream that has been silent longest; the defaults mean none."""

    model: str = ""
    silent_s: int = 0


class FlexWait(msgspec.Struct, tag="flex_wait"):
    """Reports whether a reserved call waits for a flex tier's reply, or pauses after a refusal."""

    number: int
    is_waiting: bool


class Refused(msgspec.Struct, tag="refused"):
    """Reports a call that was rejected before any funds were reserved."""

    call: CallRecord
    conversation: ConversationState | None = None


class TranscriptPart(msgspec.Struct, tag="transcript_part"):
    """Carries an encoded `transcript_format.Record`, or a part of a large one. Has no reply."""

    data: bytes
    is_last: bool


class Split(msgspec.Struct, tag="split"):
    """Requests a sub-budget: a share of the run's budget with a separate API key."""

    id: int
    purse: int
    energy_uj: int | None
    cost_microusd: int | None
    key: str
    requires: tuple[bool, bool]


class Join(msgspec.Struct, tag="join"):
    """Closes a sub-budget and returns its unspent funds to the parent budget."""

    purse: int


class Closed(msgspec.Struct, tag="closed"):
    """A job's last message."""

    unsent: list[int] = []
    """The reservations whose calls were cancelled while they waited for the reply."""


class Sync(msgspec.Struct, tag="sync"):
    """Requests an empty reply, which follows every `Setup` that has been queued."""

    id: int


class Load(msgspec.Struct, tag="load", frozen=True):
    """Reports a worker's latest second; see `GatewayLoad`."""

    busy_percent: int
    waiting_requests: int = 0
    longest_wait_ms: int = 0


type Instruction = Setup | OwnerKeys | RestartTranscript | Close | Elsewhere | Retire | Handover
type ToGateway = Instruction | Granted
type ToOwner = (
    Reserve
    | Reuse
    | Withdraw
    | Answered
    | Extend
    | Settle
    | Silent
    | FlexWait
    | Refused
    | TranscriptPart
    | Split
    | Join
    | Closed
    | Sync
    | Load
    | Handover
)

_encoder: Final = msgspec.json.Encoder()
read_by_gateway: Final = msgspec.json.Decoder(tuple[int, ToGateway]).decode
read_by_owner: Final = msgspec.json.Decoder(tuple[int, ToOwner]).decode
"""Each decodes a line from the other process, and returns the job's number and the message."""


def write(job: int, message: ToGateway | ToOwner) -> bytes:
    return _encoder.encode((job, message)) + b"\n"
