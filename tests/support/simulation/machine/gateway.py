"""A gateway process and a provider that serve scripted calls; see `gateway.shared.billing_ipc`."""

from copy import deepcopy
from itertools import count
from pathlib import Path

from msgspec.structs import replace

from maxwell.gateway.engine.supervision.gateway_process import GatewayProcess
from maxwell.gateway.shared.billing_ipc import (
    SOFT_NEED_MICROUSD,
    Close,
    Closed,
    FlexWait,
    Granted,
    Reserve,
    Settle,
    Withdraw,
    write,
)
from maxwell.gateway.shared.environment import gateway_key
from maxwell.gateway.shared.rate_limit_ipc import Answer, Demand, StatedLimits
from maxwell.gateway.shared.usage_files import UsageWriter
from maxwell.gateway.worker.loops.conversations import Conversations
from maxwell.records.energy_cost_pair import Amount
from maxwell.records.model_bill import CallRecord
from support.simulation.keys import Key

LATENCY_S = 0.001
RETRY_AFTER_MS = 400
INPUT_TOKENS, OUTPUT_TOKENS = 1_000, 70
_RECORD = CallRecord(provider="openai", model="simulated", operation="chat")


class _PatientWait:
    """The `CallWait` of a client that has no timeout."""

    def watch(self, _withdraw):
        pass

    def unwatch(self):
        pass


class ScriptedGateway(GatewayProcess):
    """Asks the engine's real budgets for each call. The provider bills a call when it is sent."""

    def __init__(self, node):
        super().__init__(node.clock)
        self._node = node
        self._call_ids = count(1)
        self._unsent, self._sent, self._closing, self._reserved = {}, {}, {}, {}
        self._given_up = set()
        self._declined = {}
        """How often, and when last, the provider has declined each unsent call."""
        self._conversations, self._turns = {}, {}
        """Each job's `Conversations`, and the `ConversationCall` of each call that has one."""
        self._records, self._due_s, self._settlements = {}, {}, []

    def listen(self):
        self.port = 1
        return self.port

    def launch(self):
        """Does nothing, because there is no process."""

    def _receive(self):
        return False

    def call(self, environ, supervisor, call):
        """Starts a call for the program with this environment."""
        self.call_with_key(gateway_key(environ), supervisor.attempt, call)

    def has_key(self, key):
        return any(job.key == key for job in self._jobs.values())

    def call_with_key(self, key, caller, call):
        """Starts a call for an attempt or a `Key`."""
        number = next((number for number, job in self._jobs.items() if job.key == key), None)
        if number is None or (call.conversation and self._jobs[number].setup() is None):
            # The program has no key for a provider, or its job is over.
            caller.on_reply(call, is_refused=True)
        elif call.conversation:
            if number not in self._conversations:
                self._conversations[number] = Conversations(self.clock.monotonic_ns)
                self._conversations[number].restore(deepcopy(self._jobs[number].setup()))
            self._node.cells.process.spawn(self._converse(number, caller, call))
        else:
            self._reserve(number, caller, call)

    async def _converse(self, number, caller, call):
        """Applies a conversation's limit to a call, which the provider must not decline."""
        turn = self._conversations[number].follow(None, call.conversation)
        room = await turn.hold(call.bound.cost_microusd, _PatientWait())
        if room < call.bound.cost_microusd or number not in self._conversations:
            turn.close()
            caller.on_reply(call, is_refused=True)
        else:
            self._reserve(number, caller, call, turn=turn)

    def _reserve(self, number, attempt, call, retries=0, *, needs_bound=False, turn=None):
        id_ = next(self._call_ids)
        self._unsent[id_] = number, attempt, call
        self._declined[id_] = retries, self._node.loop.time()
        least = call.bound if call.share is None else call.price
        demand = Demand("simulated", INPUT_TOKENS, stated=StatedLimits(concurrent_calls=call.slots))
        demand.size_bytes = call.size_bytes
        if retries:
            demand.retries, demand.retry_after_ms = retries, RETRY_AFTER_MS
        record = self._records[id_] = replace(_RECORD, started_unix_ns=self.clock.wall_ns())
        request = Reserve(id_, 0, call.bound, least, record, enough=call.share, demand=demand)
        setup = self._jobs[number].setup() if call.forecast and not needs_bound else None
        if setup is not None and setup.is_soft:
            need = Amount(call.bound.energy_uj, SOFT_NEED_MICROUSD)
            request = Reserve(id_, 0, need, need, record, demand=demand, forecast=call.forecast)
        if call.optional is not None:
            request = Reserve(id_, 0, call.optional, call.optional, record, "immediate")
            request.demand, request.is_optional = demand, True
        if turn is not None:
            self._turns[id_], request.call = turn, turn.annotate(record)
        self._to_engine(number, request)
        if call.timeout_s is not None:
            self._node.cells.process.call_later(call.timeout_s, self._give_up, id_)

    def _give_up(self, id_):
        if id_ in self._unsent:
            number, attempt, _ = self._unsent[id_]
            attempt.has_timed_out = True
            self._to_engine(number, Withdraw(id_))
            self._to_engine(number, Withdraw(id_, is_final=True))
        elif id_ in self._sent:
            _, attempt, call = self._sent[id_]
            self._given_up.add(id_)
            attempt.has_timed_out = True
            attempt.on_reply(call, is_refused=True)

    def _refuse(self, id_, caller, call):
        if turn := self._turns.pop(id_, None):
            turn.close()
        caller.on_reply(call, is_refused=True)

    def send(self, number, message, attached=None):
        self._node.cells.process.call_later(LATENCY_S, self._on_message, number, message)

    def _on_message(self, number, message):
        if isinstance(message, Close):
            unsent = [id_ for id_, (job, *_) in self._unsent.items() if job == number]
            self._conversations.pop(number, None)
            for id_ in unsent:
                _, caller, call = self._unsent.pop(id_)
                if isinstance(caller, Key):
                    self._refuse(id_, caller, call)
            for id_ in [id_ for id_, (job, *_) in self._sent.items() if job == number]:
                if not message.reads_replies:
                    self._settle(id_)
            self._closing.setdefault(number, []).extend(unsent)
            self._close_if_settled(number)
        elif isinstance(message, Granted) and message.id in self._unsent:
            _, attempt, call = pending = self._unsent.pop(message.id)
            if message.outcome == "needs_bound":
                self._reserve(*pending, needs_bound=True)
                return
            if message.outcome == "offer_again":
                del self._declined[message.id]
                self._reserve(number, attempt, call._replace(optional=None))
                return
            if message.outcome != "granted":
                self._node.world.note(f"{attempt} is refused a call")
                if not isinstance(attempt, Key) and message.outcome != "overdue":
                    self._node.world.audit.on_refusal(attempt, call)
                self._refuse(message.id, attempt, call)
                return
            attempt.premium_credits += message.clearance.premium_credits
            retries, declined_s = self._declined.pop(message.id)
            if retries and self._node.loop.time() < declined_s + RETRY_AFTER_MS / 1_000:
                self._node.world.fail("rate limit", f"{attempt} has ignored Retry-After")
            if self._node.provider_error:
                self._fail_to_connect(message, pending, retries)
                return
            if retries < len(call.answers):
                self._decline(message.id, pending, retries)
                return
            self._sent[message.id], self._reserved[message.id] = pending, message.amount
            attempt.granted.append(message.amount)
            attempt.margin_microusd = message.amount.cost_microusd - call.price.cost_microusd
            if isinstance(attempt, Key):
                attempt.on_call(self._node, call)
            else:
                self._node.on_call(attempt, call)
            if call.is_flex:
                self._to_engine(pending[0], FlexWait(message.id, is_waiting=True))
            self._due_s[message.id] = self._node.loop.time() + call.duration_s
            self._node.cells.process.call_later(call.duration_s, self._settle, message.id)

    def _fail_to_connect(self, granted, pending, retries):
        number, attempt, call = pending
        is_retried = "unsent" in granted.clearance.retried
        error = "" if is_retried else self._node.provider_error
        record = replace(self._records[granted.id], failed=True, error=error)
        record = replace(record, is_deferred=is_retried)
        self._to_engine(number, Settle(granted.id, record, Answer("unsent")))
        if is_retried:
            self._reserve(*pending, retries + 1)
        else:
            attempt.on_reply(call, is_refused=True)

    def _decline(self, id_, pending, retries):
        number, attempt, call = pending
        verdict = call.answers[retries]
        self._node.world.note(f"{attempt} gets the answer {verdict}")
        if verdict == "rejected":
            record = replace(self._records[id_], failed=True, blocker=call.blocker)
            record = replace(record, status=call.error_status, error=str(call.error_status))
            self._to_engine(number, Settle(id_, record, Answer(verdict)))
            attempt.on_reply(call, is_refused=True)
        else:
            record = replace(self._records[id_], failed=True, status=429, is_deferred=True)
            self._to_engine(number, Settle(id_, record, Answer(verdict, (), RETRY_AFTER_MS)))
            self._reserve(*pending, retries + 1)

    def _settle(self, id_):
        if id_ in self._sent:
            number, attempt, call = self._sent.pop(id_)
            attempt.margin_microusd = 0
            record = self._reply_record(id_, call)
            is_late = id_ in self._given_up
            is_given_up = is_late or not (isinstance(attempt, Key) or attempt.is_running)
            message = Settle(id_, record, Answer("accepted"), is_given_up=is_given_up)
            if turn := self._turns.pop(id_, None):
                turn.settle(record, None)
                message.call, message.conversation = turn.annotate(record), replace(turn.state)
            self._to_engine(number, message, can_wait=message.can_wait(self._reserved.pop(id_)))
            if call.is_flex:
                self._to_engine(number, FlexWait(id_, is_waiting=False))
            if not is_late:
                attempt.on_reply(call, is_refused=False)
            self._close_if_settled(number)

    def _reply_record(self, id_, call):
        return replace(
            self._records[id_],
            used=call.price,
            status=200,
            is_discarded=call.is_discarded,
            truncated=call.is_cut,
            input_tokens=INPUT_TOKENS,
            output_tokens=call.output_tokens or OUTPUT_TOKENS,
        )

    def outlive_engine(self, process):
        """Has `process` leave the usage of the last calls in a file, as a real worker does."""
        file = UsageWriter(Path(self.usage_directory))
        process.on_exit.append(file.close)
        file.write(write(number, message) for number, message in self._settlements)
        for id_, (number, *_) in self._unsent.items():
            unsent = replace(self._records[id_], failed=True, refused=True, is_deferred=True)
            file.write([write(number, Settle(id_, unsent))])
        last_s = 0
        for id_, (number, _, call) in self._sent.items():
            left_s = max(0, self._due_s[id_] - self._node.loop.time())
            message = write(number, Settle(id_, self._reply_record(id_, call)))
            process.call_later(left_s, file.write, [message])
            last_s = max(last_s, left_s)
        process.call_later(last_s + LATENCY_S, process.kill)

    def _close_if_settled(self, number):
        if number in self._closing and all(job != number for job, *_ in self._sent.values()):
            self._to_engine(number, Closed(self._closing.pop(number)))

    def set_patient(self, is_patient):
        self._is_patient = is_patient
        if self._ready and not is_patient:
            self._node.wake(self.fileno())

    def _to_engine(self, number, message, *, can_wait=False):
        if isinstance(message, Settle) and self._node.gateway_outlives_engine:
            self._settlements.append((number, message))
        if (job := self._jobs.get(number)) is not None:
            job.inbox.append(message)
            self._ready[number] = None
            if not (can_wait and self._is_patient):
                self._node.wake(self.fileno())
