"""Connects one job to the engine's gateway workers, and handles the job's budget requests.

    gateway = Gateway(process, purse)
    environment = without_keys(os.environ) | gateway.start(os.environ)
    ...                          # in a selector: `process.poll()` when `process` is readable
    for bill in gateway.close(): ...

`start` only binds sockets, so it does not delay the command.

A worker sends `Reserve` before each call and `Settle` after it. `CallAdmission` decides on the
reservation, and its reply is delayed until the `PurseOwner` has stored it. A purse is a budget:
number 0 is the job's, and the others are sub-budgets that the program has split off.

`serve` drives each call. `_handle_message` queues it, `_decide` reserves its funds and puts the
reply in `_delayed_replies`, and `_release_committed` sends that reply. Until then the provider has
seen nothing, so `_take_back` and `_drop_waiting` can undo the reservation free of charge. After
that, a call that its worker never settles is charged its reservation by `_charge_unfinished`.

A job ends through `stop` and then `close`. If the whole node is stopping, `drain` comes first.
"""

from __future__ import annotations

import shutil
import socket
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.config.schema import URGENCY_MILLIS_DEFAULT
from maxwell.errors import ConfigError
from maxwell.gateway.engine.funds.budget_hooks import PurseOwner
from maxwell.gateway.engine.funds.call_admission import CallAdmission, Decision
from maxwell.gateway.engine.funds.call_approvals import Approval
from maxwell.gateway.engine.funds.call_totals import available
from maxwell.gateway.engine.funds.concurrent_shares import fits
from maxwell.gateway.engine.scheduling.job_calls import JobCalls
from maxwell.gateway.engine.stream_cancellation import cancelling_providers
from maxwell.gateway.engine.unanswered_call import UnansweredCall
from maxwell.gateway.shared.billing_ipc import (
    FALLBACK_NAME,
    NO_JOB,
    Account,
    Answered,
    Close,
    Closed,
    Extend,
    FlexWait,
    Granted,
    Join,
    OwnerKeys,
    Refused,
    Replay,
    Reserve,
    RestartTranscript,
    Reuse,
    ServedTransformer,
    Settle,
    Setup,
    Silent,
    Split,
    TariffEntry,
    ToGateway,
    ToOwner,
    TranscriptPart,
    Withdraw,
    write,
)
from maxwell.gateway.shared.conversation_state import SavedConversations
from maxwell.gateway.shared.environment import key_variables, new_key, providers, variables
from maxwell.gateway.shared.providers import BEDROCK, OPENAI
from maxwell.gateway.shared.tariff_file import read_tariff_file, tariff_file
from maxwell.records.call_approvals import CallAsk
from maxwell.records.energy_cost_pair import NOTHING, Amount
from maxwell.records.model_bill import Bill, CallRecord, CallStep
from maxwell.units import NS_PER_S

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from maxwell.gateway.engine.call_state import Call
    from maxwell.gateway.engine.funds.budget import Purse
    from maxwell.gateway.engine.funds.call_approvals import Approvals
    from maxwell.gateway.engine.scheduling.queued_call import CallBidder
    from maxwell.gateway.engine.scheduling.rate_scheduler import RateScheduler
    from maxwell.gateway.engine.supervision.gateway_process import GatewayProcess
    from maxwell.gateway.shared.billing_ipc import ObjectOwner
    from maxwell.gateway.shared.rate_limit_ipc import Answer
    from maxwell.records.model_bill import ModelBill

SUB_BUDGETS_MAX: Final = 1_000
"""Maximum number of open sub-budgets; each uses a few hundred bytes."""
READ_TIMEOUT_S: Final = 600.0
"""Provider read timeout, matching the official SDKs. A connected client extends it."""
_RESEND_WAIT_NS_MAX: Final = 600 * NS_PER_S
"""How long a cut trial may wait to be sent again while its node is stopping."""
_STOPPING: Final = "the node is shutting down; try again"
_CUT_OFF: Final = "the node is out of contact with its cluster; try again, or use another node"
_BACKLOG: Final = 128
_CLOSE_S_MAX: Final = 2.0
"""How long a worker may take to settle the calls that it has cancelled."""


class Gateway:
    """One job's use of the gateway. Pays for its model calls from one budget.

    Args:
        process: Supervises the engine's gateway workers.
        purse: The budget that pays for calls. Charge other costs to it only from the thread that
            polls `process`.
        tariff: Tariff file path; defaults to `tariff_file`.
        on_step: Called for each reservation, settlement and refusal.
        has_socket: Whether the program is sandboxed, with a Unix socket and no real keys.
        owner: Hooks for a shared or persisted budget.
        key: The API key, if the program already has one, as a restored VM does. It is valid
            only on the Unix socket.
        guest_port: The port at which such a program reaches the gateway.
        wait_max_s: How long a call may wait for a rate limit; see `schedule`.
        conversation_spend_max_microusd: The limit of each conversation.
        is_soft: Whether the dollar limits only stop new calls.
        may_soften: Whether messages may suggest `--soft-limit`.
        caps_energy: Whether models need an energy estimate even when a dollar limit is set.
        refuses_loops: Whether the calls of a looping conversation are refused.
        discounts: The values of `--discount`.
        urgency_millis: The job's urgency, which shortens the wait for a flex tier.

    Attributes:
        flex_waits: The IDs of the calls that wait for a flex tier, in flight or after a refusal.
        conversations: What a new worker needs to continue the conversations.
        replay: The job's recordings. Set it before `start`.
        number: The job's number in `process`, after `start`.
        port: TCP port on 127.0.0.1.
        socket_path: Unix socket for programs without network access.
        key: API key that is valid only for this budget.
        owner_keys: The keys of a sandbox's job; see `set_owner_keys`.
        warnings: Tariff entries and limits that conflict or may have no effect.
        failure: The error if a worker could not be spawned.
    """

    def __init__(
        self,
        process: GatewayProcess,
        purse: Purse,
        *,
        tariff: Path | None = None,
        read_timeout_s: float = READ_TIMEOUT_S,
        on_step: Callable[[CallStep], None] | None = None,
        has_socket: bool = True,
        owner: PurseOwner | None = None,
        key: str = "",
        guest_port: int = 0,
        wait_max_s: float = 0,
        conversation_spend_max_microusd: int | None = None,
        is_soft: bool = False,
        may_soften: bool = False,
        caps_energy: bool = False,
        refuses_loops: bool = False,
        discounts: tuple[str, ...] = (),
        urgency_millis: int = URGENCY_MILLIS_DEFAULT,
    ) -> None:
        self.process: Final = process
        self._purses: dict[int, Purse] = {0: purse}
        self._sub_budget_keys: dict[int, Split] = {}
        self._unapproved: list[tuple[Split, Approval]] = []
        """The sub-budgets that wait for a payer on another node."""
        self._tariff = tariff
        self._read_timeout_s = read_timeout_s
        self._wait_max_s = wait_max_s
        self._conversation_spend_max_microusd = conversation_spend_max_microusd
        self._is_soft = is_soft
        self._may_soften = may_soften
        self._caps_energy = caps_energy
        self._refuses_loops = refuses_loops
        self._discounts = discounts
        self._urgency_millis = urgency_millis
        self.flex_waits: Final[set[int]] = set()
        self.conversations = SavedConversations()
        self.object_owner: ObjectOwner | None = None
        self.replay = Replay()
        self._reused: set[str] = set()  # The recorded replies that the job has been given.
        self._on_step = on_step
        self._has_socket = has_socket
        self._owner = owner or PurseOwner()
        self.inbox: list[ToOwner | None] = []
        """Messages that the job has yet to handle. None means that its worker has exited."""
        self.listener: socket.socket | None = None
        self._socket_directory: Path | None = None
        self._close_by: float | None = None  # Set by `stop`: the worker's deadline to settle.
        self._is_cancelled = False  # The worker has been told not to await replies in flight.
        self._is_draining = False  # The node is stopping; see `drain`.
        self._unanswered = UnansweredCall()
        self._transcript_parts: list[bytes] = []
        self.calls: Final = CallAdmission(self._purses, self._owner, process.clock)
        self._delayed_replies: list[Granted] = []
        """The replies to send once their reservations and extensions are durably stored."""
        self._bill = Bill()
        self._last_purse_id = 0
        self.number = NO_JOB
        self.port = 0
        self.socket_path = Path()
        self._guest_port = guest_port
        self.is_key_restored = bool(key)
        self.key = key or new_key()
        self.owner_keys: tuple[str, ...] = ()
        self.providers: tuple[str, ...] = ()
        self.warnings: list[str] = []
        self.failure: OSError | None = None

    def start(
        self,
        environ: Mapping[str, str],
        model_servers: Sequence[str] = (),
        core_power_mw: int = 0,
        transformers: Sequence[ServedTransformer] = (),
        fallback_price_microusd: tuple[int, int] | None = None,
    ) -> dict[str, str]:
        """Binds the listeners and returns the variables that point SDKs at them.

        The variables contain no real keys; use `without_keys` to remove inherited ones.

        Args:
            model_servers: addresses of the local servers whose CPU time calls pay for.
            core_power_mw: the power that converts CPU time to energy.
            transformers: registered models to serve at the OpenAI base URL.
            fallback_price_microusd: the price of a million input and output tokens of models that
                have no other.

        Raises:
            ConfigError: MX1050 for an invalid variable, MX1001 to MX1008 for the tariff file,
                MX1062 for a model server.
        """
        path = tariff_file(environ) if self._tariff is None else self._tariff
        user_tariff = read_tariff_file(
            path, wanted=self._tariff is not None, warn=self.warnings.append
        )
        if (price := fallback_price_microusd) is not None:
            user_tariff[FALLBACK_NAME] = TariffEntry(
                input_microusd=price[0],
                output_microusd=price[1],
                source="fallback price",
                limits=user_tariff.get(FALLBACK_NAME, TariffEntry()).limits,
            )
        granted = self._purses[0]
        known = providers(environ)
        if model_servers:
            from maxwell.gateway.shared.server_selection import with_model_servers

            known = with_model_servers(known, model_servers, core_power_mw)
        limits_energy, limits_cost = (b.ceiling is not None for b in (granted.energy, granted.cost))
        limits_cost |= self._conversation_spend_max_microusd is not None
        requires_energy = self._caps_energy or (limits_energy and not limits_cost)
        self.port = self.process.listen()
        if self._has_socket:
            self._socket_directory = Path(tempfile.mkdtemp(prefix="maxwell-gateway-"))
            self.socket_path = self._socket_directory / "socket"
            self.listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
            self.listener.bind(str(self.socket_path))
            self.listener.listen(_BACKLOG)
        self.providers = tuple(
            name for name in known if known[name].ready or (transformers and name == OPENAI)
        )
        if limits_cost and self.providers == (BEDROCK,) and known[BEDROCK].signing_keys:
            self.warnings.append(
                "only Amazon Bedrock calls are counted and limited, because AWS keys are the job's "
                "only provider credentials; pass any other key with --env or --env-file"
            )
        found = variables(self.port, self.key, environ, self.providers)
        if self._has_socket:
            found |= key_variables(self.key, environ, self.providers)
        seen = found
        if self._guest_port:
            seen = found | variables(self._guest_port, self.key, environ, self.providers)
        self._setup = Setup(
            key=self.key,
            is_key_restored=self.is_key_restored,
            variables={name: value for name, value in seen.items() if self.key in value},
            is_confined=self._has_socket,
            requires=(requires_energy, limits_cost),
            caps_energy=self._caps_energy,
            providers={name: provider for name, provider in known.items() if provider.ready},
            own=user_tariff,
            tariff_file=str(path),
            may_soften=self._may_soften,
            read_timeout_s=self._read_timeout_s,
            wait_max_s=self._wait_max_s,
            conversation_spend_max_microusd=self._conversation_spend_max_microusd,
            is_soft=self._is_soft,
            refuses_loops=self._refuses_loops,
            discounts=self._discounts,
            urgency_millis=self._urgency_millis,
            object_owner=self.object_owner,
            cancelling=cancelling_providers(environ, known),
            transformers=tuple(transformers),
            core_power_mw=core_power_mw,
        )
        try:
            write(NO_JOB, self._setup)
        except UnicodeEncodeError as error:
            raise ConfigError(
                "a provider's variable or the tariff file's path is not valid UTF-8",
                code="MX1050",
                hint="set it again in a UTF-8 locale",
            ) from error
        self.number = self.process.add(self)
        return found

    def schedule(self, scheduler: RateScheduler, bidder: CallBidder) -> None:
        """Has the calls of a job that has started share rate limits with other jobs."""
        self.calls.funding.turns = JobCalls(scheduler, self.number, bidder, self._resume)
        self.calls.funding.trials.history = scheduler.replies

    def set_owner_keys(self, keys: tuple[str, ...]) -> None:
        """Makes the Unix socket accept `keys` in place of `key`, with the same rights and bill."""
        if keys != self.owner_keys:
            self.owner_keys = keys
            self._send(OwnerKeys(keys))

    def restart_transcript(self) -> None:
        """Makes further records independent of the earlier ones, or ends them; see `PurseOwner`."""
        self._send(RestartTranscript(self._owner.wants_transcript()))

    def setup(self) -> Setup | None:
        """Returns the message that announces the job to a new worker; None if the job is over."""
        if self._close_by is not None or self.failure is not None:
            return None
        accounts = {s.key: Account(n, s.requires) for n, s in self._sub_budget_keys.items()}
        return msgspec.structs.replace(
            self._setup,
            owner_keys=self.owner_keys,
            has_transcript=self._owner.wants_transcript(),
            replay=msgspec.structs.replace(self.replay, used=frozenset(self._reused)),
            sub_budgets=accounts,
            conversations=self.conversations.states.values(),
            last_conversation=self.conversations.last_number,
        )

    @property
    def in_flight(self) -> int:
        return len(self.calls.in_flight)

    @property
    def awaits_commit(self) -> bool:
        return bool(self._delayed_replies)

    @property
    def is_stopping(self) -> bool:
        return self._close_by is not None and bool(self.calls.in_flight)

    @property
    def is_waiting(self) -> bool:
        """Whether a call is waiting for funds or for a commit, and the owner will not retry it.

        Neither event makes `process` readable, so the caller must poll it again.
        """
        return not self._owner.retries_calls and bool(
            self.calls.is_waiting or self._delayed_replies
        )

    def read_inbox(self) -> None:
        """Handles the messages in `inbox`. Requests for reservations then wait for `serve`."""
        inbox, self.inbox = self.inbox, []
        for message in inbox:
            self._handle_message(message)

    def serve(self) -> None:
        if self.inbox:
            self.read_inbox()
        self._serve_waiting()
        self._owner.on_served()

    def drain(self) -> None:
        """Fails unsent calls from now on, with an error that clients retry. Call it repeatedly.

        Clients stay connected. A trial whose reply was cut is paid for, so its repeat is sent.
        """
        self._is_draining = True
        now_ns = self.process.clock.monotonic_ns()

        def must_fail(call: Call) -> bool:
            return not call.request.follows_trial or call.waited_ns(now_ns) > _RESEND_WAIT_NS_MAX

        if failed := list(filter(must_fail, self.calls.table.undecided())):
            self.calls.drop(failed)
        failed += self._take_back(must_fail)
        for call in failed:
            self._send(Granted(call.request.id, "overdue", reason=_STOPPING))
        if failed:
            self.serve()

    def fail_cut_off_calls(self, after_ns: int) -> None:
        """Gives a retryable error to the calls that have waited this long on a cut-off node."""
        now_ns = self.process.clock.monotonic_ns()
        overdue = (one for one in self.calls.table.undecided() if one.waited_ns(now_ns) >= after_ns)
        if failed := list(filter(self.calls.lacks_share, overdue)):
            self.calls.drop(failed)
            for call in failed:
                self._send(Granted(call.request.id, "overdue", reason=_CUT_OFF))
            self.serve()

    def stop(self, *, reads_replies: bool = True) -> bool:
        """Drops the job's clients and unsent calls without blocking.

        Returns whether the worker has had the time to settle the calls that it cancels.

        Args:
            reads_replies: whether the calls that a provider bills anyway run to their end.
        """
        # A repeated call acts only if it newly cancels the replies in flight.
        if self._close_by is None or not (reads_replies or self._is_cancelled):
            self._close_by = self.process.clock.monotonic_s() + _CLOSE_S_MAX
            self._drop_waiting()
            self._is_cancelled = not (reads_replies and self.calls.in_flight)
            if self.number != NO_JOB:
                self.process.send(self.number, Close(reads_replies=not self._is_cancelled))
        return not self.calls.in_flight or self.process.clock.monotonic_s() >= self._close_by

    def close(self, *, may_wait: bool = False) -> list[ModelBill]:
        """Ends the job and returns per-model bills.

        Calls in flight are aborted, and those that the worker has not settled are charged their
        full reservation. To bill their true usage, first `stop` and poll while `is_stopping`.

        Args:
            may_wait: whether to block while the worker settles the aborted calls.
        """
        if self.number != NO_JOB:
            self.stop(reads_replies=False)
            assert self._close_by is not None
            self.process.receive()
            self.serve()
            while may_wait and self.calls.in_flight and self.process.wait(self._close_by):
                self.serve()
            self.serve()
            self._charge_unfinished()
            self._unanswered.report(self._bill)
            if self.calls.funding.turns is not None:
                self.calls.funding.turns.close()
            self.process.remove(self.number)
            self.number = NO_JOB
        for number in [number for number in self._purses if number]:
            self._purses.pop(number).close()
        self._sub_budget_keys.clear()
        if self.listener is not None:
            self.listener.close()
        if self._socket_directory is not None:
            shutil.rmtree(self._socket_directory, ignore_errors=True)
            self._socket_directory = None
        return self._bill.models()

    def bill(self) -> list[ModelBill]:
        return self._bill.models()

    def _charge_unfinished(self, error: str = "") -> None:
        """Charges the calls that the worker will never settle at least their reservation."""
        self.flex_waits.clear()
        self._drop_waiting()
        if self.calls.in_flight:
            self._owner.on_transcript(None)
        for call in list(self.calls.in_flight.values()):
            used = call.unconfirmed_cost(self.process.clock.monotonic_ns())
            record = msgspec.structs.replace(
                call.request.call, used=used, counted=False, failed=True, error=error
            )
            self.conversations.charge(record)
            self._settle(call, record)
        self._owner.on_served()

    def _drop_waiting(self) -> None:
        """Cancels, free of charge, the calls that were never sent to a provider."""
        for call in self.calls.table.undecided():
            self.calls.on_given_up(call)
        self._unanswered.on_dropped(self.calls.table.undecided(), self.process.clock.monotonic_ns())
        self.calls.drop_waiting()
        while self._unapproved and self.calls.funding.approvals is not None:
            _, approval = self._unapproved.pop()
            self.calls.funding.approvals.forget(approval)
        while self._delayed_replies:
            if (call := self._reserved_call(self._delayed_replies.pop())) is not None:
                self._abandon(call)
        self._owner.on_served()

    def _reserved_call(self, reply: Granted) -> Call | None:
        """Returns the call that a delayed reply lets start; None if the reply is an extension's."""
        return self.calls.in_flight.get(reply.id)

    def _abandon(self, call: Call) -> None:
        """Releases the reservation of a call that was never sent, and so does not count."""
        record = msgspec.structs.replace(
            call.request.call, failed=True, refused=True, is_deferred=True
        )
        self._settle(call, record)

    def _release_unsent(self, call: Call) -> None:
        """Releases the reservation of a call whose worker still awaits an answer."""
        unsent = msgspec.structs.replace(call.request.call, failed=True, is_deferred=True)
        self._settle(call, unsent)

    def _settle(self, call: Call, record: CallRecord, answer: Answer | None = None) -> None:
        request = call.request
        self._unanswered.on_settled(request, record)
        if record.prepaid_uj:
            self._owner.on_prepaid(record.prepaid_uj)
        overrun = self.calls.settle(call, record, answer)
        if call.funds.is_soft:
            overrun += Amount(0, self._excess_microusd(call, record))
        step = CallStep("settled", request.id, request.purse, record, record.used, overrun=overrun)
        self._record_step(step, call)

    def _on_late_reply(self, call: Call) -> None:
        """Notes a settled call whose client had gone, unless its job was killed."""
        turns = self.calls.funding.turns
        if turns is not None and not turns.bidder.is_killed:
            self.calls.on_given_up(call)
            self._unanswered.on_late_reply(call, self.process.clock.monotonic_ns())

    def _excess_microusd(self, call: Call, record: CallRecord) -> int:
        """Returns the part of a paid call's cost that lies beyond any of its soft limits."""
        excess = max(
            call.purse.cost.excess,
            self._owner.excess_microusd(record),
            self.conversations.excess_microusd(record, self._conversation_spend_max_microusd),
        )
        return min(excess, record.used.cost_microusd)

    # Control messages.

    def _send(self, message: ToGateway) -> None:
        self.process.send(self.number, message)

    def _handle_message(self, message: ToOwner | None) -> None:
        match message:
            case Settle():
                self.conversations.save(message.conversation)
                call = self.calls.in_flight[message.id]
                self._settle(call, message.call, message.answer)
                if message.is_given_up:
                    self._on_late_reply(call)
            case TranscriptPart(data=data, is_last=is_last):
                self._transcript_parts.append(data)
                if is_last:
                    parts, self._transcript_parts = self._transcript_parts, []
                    self._owner.on_transcript(b"".join(parts))
            case None:
                self._transcript_parts.clear()
                self._charge_unfinished("the gateway's worker process exited during the call")
            case Closed(unsent=unsent):
                for number in self.calls.in_flight.keys() & unsent:
                    self._abandon(self.calls.in_flight[number])
                self._charge_unfinished()
            case Reserve() | Extend() | Reuse() if self._close_by is not None:
                pass  # The worker is about to cancel the call.
            case Reserve(follows_trial=False) if self._is_draining:
                self._send(Granted(message.id, "overdue", reason=_STOPPING))
            case Reserve() as request:
                saved = self.conversations
                saved.last_number = max(saved.last_number, request.call.conversation)
                self.calls.add(request)
            case Extend() as request:
                self._extend(request)
            case Reuse() as request:
                self._reuse(request)
            case Withdraw(id=number, is_final=is_final):
                if is_final and self.calls.awaits_export:
                    self._requeue(lambda call: call.request.id == number)
                for decision in self.calls.withdraw(number, is_final=is_final):
                    self._send(self._reply(decision))
            case Answered(id=number, answer=answer):
                turns, sent = self.calls.funding.turns, self.calls.in_flight.get(number)
                if turns is not None and sent is not None:
                    turns.on_answer(sent, answer, self.process.clock.monotonic_ns())
            case FlexWait(number=number, is_waiting=True):
                self.flex_waits.add(number)
            case FlexWait(number=number):
                self.flex_waits.discard(number)
            case Silent(model=model, silent_s=silent_s):
                self._owner.on_silence(model, silent_s)
            case Refused(call=call, conversation=state):
                self.conversations.save(state)
                self._record_step(CallStep("refused", 0, 0, call, NOTHING))
            case Split() as request:
                self._request_sub_budget(request)
            case Join(purse=number):
                # Its calls in flight can still be settled.
                self._purses.pop(number).close()
                del self._sub_budget_keys[number]
                self.calls.totals.forget_if_closed(number)
                if self.calls.funding.approvals is not None:
                    self.calls.funding.approvals.on_change()
            case _:
                raise AssertionError(f"BUG: unexpected message {message!r}")

    def _extend(self, request: Extend) -> None:
        call = self.calls.in_flight[request.number]
        added = self.calls.extend(call, request.most, request.least)
        left = available(call.purse)
        if added is None:
            self._refuse(request.id, call.request.purse, call.request.call, request.least, left)
        else:
            self._record_reservation(call, Granted(request.id, "granted", added, left))

    def _reuse(self, request: Reuse) -> None:
        """Counts a recorded reply against the job's own limits, unless it does not fit them."""
        call, purse = request.call, self._purses.get(request.purse)
        reused = Amount(call.reused_uj, call.reused_microusd)
        delay_ns = None
        if purse is not None and (counted := _beyond_sub_budgets(purse, reused)) is not None:
            delay_ns = self._owner.admit_reuse(request, counted if call.is_borrowed else NOTHING)
        if purse is None or delay_ns is None:
            self._send(Granted(request.id, "refused"))
            return
        purse.energy.forgo(reused.energy_uj)
        purse.cost.forgo(reused.cost_microusd)
        self._reused.add(request.exchange)
        self.conversations.last_number = max(self.conversations.last_number, call.conversation)
        self._record_step(CallStep("settled", request.id, request.purse, call, NOTHING))
        self._send(Granted(request.id, "granted", delay_ns=delay_ns))

    def _refuse(
        self,
        request_id: int,
        purse: int,
        call: CallRecord,
        needed: Amount,
        left: tuple[int | None, int | None],
    ) -> None:
        call = msgspec.structs.replace(call, refused=True)
        step = CallStep("refused", request_id, purse, call, needed, left)
        self._record_step(step)
        self._send(Granted(request_id, "refused", left=left, reason=self._owner.explain(step)))

    def _request_sub_budget(self, request: Split) -> None:
        approvals, parent = self.calls.funding.approvals, self._purses.get(request.purse)
        if approvals is None or parent is None:
            self._create_sub_budget(request)
            return
        wanted = Amount(request.energy_uj or 0, request.cost_microusd or 0)
        wanted = self.calls.totals.from_payer(parent, wanted)
        approval = Approval(request.id)
        self._unapproved.append((request, approval))
        ask = CallAsk(request.id, wanted, wanted, None, may_wait=False)
        approvals.ask(approval, ask, self.process.clock.monotonic_ns())

    def _create_approved_sub_budgets(self, approvals: Approvals) -> None:
        pending, self._unapproved = self._unapproved, []
        for request, approval in pending:
            if approval.state == "asked":
                self._unapproved.append((request, approval))
            else:
                approvals.forget(approval)
                self._create_sub_budget(request, is_denied=approval.state == "denied")

    def _create_sub_budget(self, request: Split, *, is_denied: bool = False) -> None:
        parent = self._purses.get(request.purse)
        sub_budget = None
        if parent is not None and len(self._purses) <= SUB_BUDGETS_MAX and not is_denied:
            sub_budget = parent.part(request.energy_uj, request.cost_microusd)
        if parent is None or sub_budget is None:
            self._send(Granted(request.id, "refused", left=available(parent)))
            return
        self._owner.on_sub_budget(request.energy_uj, request.cost_microusd)
        self._last_purse_id += 1
        self._purses[self._last_purse_id] = sub_budget
        self._sub_budget_keys[self._last_purse_id] = request
        self._send(
            Granted(request.id, "granted", NOTHING, available(sub_budget), self._last_purse_id)
        )

    def _serve_waiting(self) -> None:
        """Answers the requests that need not wait, once earlier reservations are committed."""
        if self._unapproved and self.calls.funding.approvals is not None:
            self._create_approved_sub_budgets(self.calls.funding.approvals)
        if self._delayed_replies:
            self._requeue(self.calls.is_overdrawn)
            self._release_committed()
        if not self._delayed_replies and self.calls.is_waiting:
            self._decide()
        if self.calls.funding.turns is not None and self.calls.funding.turns.overdue:
            for decision in self.calls.take_overdue():
                self._send(self._reply(decision))

    def _reply(self, decision: Decision) -> Granted:
        call = decision.call
        if decision.outcome == "overdue":
            self._unanswered.on_overdue(call)
        return Granted(
            call.request.id,
            decision.outcome,
            call.funds.amount if decision.outcome == "granted" else NOTHING,
            decision.left,
            delay_ns=decision.delay_ns,
            clearance=decision.clearance,
            is_trial=call.trial is not None,
        )

    def _requeue(self, selects: Callable[[Call], bool]) -> None:
        """Takes back the funds of some unsent calls, which then wait again."""
        for call in self._take_back(selects):
            self.calls.add(call.request)

    def _take_back(self, selects: Callable[[Call], bool]) -> Iterator[Call]:
        """Releases and yields some of the calls whose reservations await a commit."""
        replies, self._delayed_replies = self._delayed_replies, []
        for reply in replies:
            call = self._reserved_call(reply)
            if call is not None and selects(call):
                self._release_unsent(call)
                yield call
            else:
                self._delayed_replies.append(reply)

    def _resume(self, call: Call) -> None:
        """Decides on a call whose rate-limit turn has come. The next turn depends on the result."""
        if self.calls.resume(call):
            self._decide()
            self._serve_waiting()
        self._owner.on_served()

    def _decide(self) -> None:
        for decision in self.calls.decide(self.number):
            request = decision.call.request
            if decision.outcome == "granted":
                self._record_reservation(decision.call, self._reply(decision))
            elif decision.outcome == "refused":
                self._refuse(request.id, request.purse, request.call, request.least, decision.left)
            else:
                self._send(self._reply(decision))
        self._release_committed()

    def _release_committed(self) -> None:
        if self._delayed_replies and self._owner.is_committed():
            for reply in self._delayed_replies:
                if (call := self._reserved_call(reply)) is not None:
                    self.calls.on_committed(call)
                self._send(reply)
            self._delayed_replies.clear()

    def _record_reservation(self, call: Call, reply: Granted) -> None:
        """Has a new or extended reservation stored, and delays its reply until then."""
        request = call.request
        call.step = CallStep("reserved", request.id, request.purse, request.call, call.funds.amount)
        self._record_step(call.step, call)
        self._delayed_replies.append(reply)

    def _record_step(self, step: CallStep, call: Call | None = None) -> None:
        """Adds a finished model call to the command's bill, and passes every event to `on_step`."""
        if step.step != "reserved":
            cost = NOTHING if step.step == "refused" else step.amount
            self._bill.add(step.call, cost, step.overrun)
        self._owner.on_step(step, call)
        if self._on_step is not None:
            self._on_step(step)


def _beyond_sub_budgets(purse: Purse, amount: Amount) -> Amount | None:
    """Returns the part of an amount that no sub-budget has set aside; None if one lacks it."""
    own_free = purse.energy.own_free, purse.cost.own_free
    if not fits(amount, own_free):
        return None
    parts = zip(msgspec.structs.astuple(amount), own_free, strict=True)
    return Amount(*(units if free is None else 0 for units, free in parts))
