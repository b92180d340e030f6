"""Agents that call the mock provider's rules through the scheduler, in virtual time."""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from heapq import heappop, heappush
from itertools import count
from random import Random

from msgspec.structs import replace

from maxwell.gateway.engine.call_state import Call
from maxwell.gateway.engine.scheduling.bidder_tree import AuctionTerms
from maxwell.gateway.engine.scheduling.job_calls import JobCalls
from maxwell.gateway.engine.scheduling.rate_scheduler import RateScheduler
from maxwell.gateway.shared.billing_ipc import Reserve
from maxwell.gateway.shared.rate_limit_ipc import Answer, Demand
from maxwell.gateway.worker.providers.rate_limit_signals import read_counts, read_error
from maxwell.records.energy_cost_pair import NOTHING, Amount
from maxwell.records.model_bill import CallRecord, Loop
from support.provider.rate_limits import PromptCache, failure

EPOCH_S = 0.1
TERMS = AuctionTerms(2, 1_000_000, bytes(16))
UNIX_S = 1_800_000_007
COUNTING = {"openai": "larger", "azure": "sum", "anthropic": "usage", "gemini": "input"}
LOOP = Loop(tools=(), steps=8, cost=NOTHING, is_runaway=True)


@dataclass(eq=False)
class Agent:
    """Makes a call for each step, which is its input and output tokens. Implements `CallBidder`."""

    steps: list
    payers: tuple = ()
    bid_ppm: int = 2_000_000
    quality_ppm: int = 1_000_000
    batch: str = ""
    is_looping: bool = False
    model: str = "m"
    tool_s: float = 2
    timeout_s: float | None = None
    """If it is set, the agent's client gives up after two retries, like the SDKs."""
    demand: dict = field(default_factory=dict)
    yields_in_loops = True
    may_be_slowed = True
    patience_ms_max = None
    is_killed = False
    rival = standing = excused_ns = None

    def __post_init__(self):
        self.waits_s, self.premium_credits, self.limit_text = [], 0, ""
        self.step = self.timeouts = 0
        self.sent_s, self.on_end = None, lambda: None

    def pay_premium(self, credits):
        self.premium_credits += credits
        return credits

    def on_impatience(self, waited_ns, now_ns):
        pass

    def on_wait(self, limit_text):
        self.limit_text = limit_text

    @property
    def has_finished(self):
        return self.step == len(self.steps)


class Crowd:
    """A provider, and the nodes and agents that call it.

    Attributes:
        log: the time, the status and the agent of each request that the provider got.
        outage: the start, the end and the `failure` of one.
    """

    def __init__(self, limiter, *, is_stream=True, output_max=None, tokens_per_s=60, seed=0):
        self.limiter, self.cache = limiter, PromptCache()
        self.is_stream, self.output_max, self.tokens_per_s = is_stream, output_max, tokens_per_s
        self.random = Random(seed)
        self.now_s, self.log, self.outage = 0.0, [], (0, 0, "")
        self.energy_uj = self.cached_tokens = self.recomputed_tokens = 0
        self.nodes, self.running = [], set()
        self._events, self._numbers = [], count(1)

    @property
    def now_ns(self):
        return round(self.now_s * 1e9)

    def node(self, power_mw=None):
        terms = TERMS._replace(seed=self.random.randbytes(16))
        self.nodes.append(RateScheduler(terms, power_mw))
        return self.nodes[-1]

    def start(self, agents, node=None):
        node = node or (self.nodes[0] if self.nodes else self.node())
        for agent in agents:
            agent.calls = JobCalls(
                node, next(self._numbers), agent, lambda r, a=agent: self._ask(a, r)
            )
            self.running.add(agent)
            self.later(self.random.random(), self._call, agent)
        return agents

    def run_batch(self, start_jobs, is_unfinished, until_s=10**6):
        """Calls `start_jobs` regularly for as long as there may be any."""
        while is_unfinished() and self.now_s < until_s:
            start_jobs()
            self._advance(self.now_s + 0.25)

    def later(self, delay_s, action, *arguments):
        heappush(self._events, (self.now_s + delay_s, next(self._numbers), action, arguments))

    def run(self, until_s=10**6):
        """Lets time pass until the agents have ended."""
        while self.running and self.now_s < until_s:
            self._advance(min(until_s, self.now_s + 1))

    def _advance(self, until_s):
        while self.now_s < until_s:
            is_polled = any(node.has_calls for node in self.nodes)
            next_s = min(until_s, self.now_s + EPOCH_S) if is_polled else until_s
            if self._events and self._events[0][0] <= next_s:
                self.now_s, _, action, arguments = heappop(self._events)
                action(*arguments)
            else:
                self.now_s = next_s
            for node in self.nodes:
                node.run(self.now_ns)

    def refused_share(self, since_s=60):
        statuses = [status for time_s, status, _ in self.log if time_s > since_s]
        return sum(status != 200 for status in statuses) / len(statuses)

    def _call(self, agent, retries=0, retry_after_ms=0):
        if not (retries or agent.timeouts):
            agent.since_s = self.now_s
        life_s = 0 if agent.sent_s is None else max(0, agent.sent_s + 300 - self.now_s)
        cached = agent.steps[agent.step - 1][0] if life_s else 0
        known = agent.steps[agent.step - 1][0] if agent.step else 0
        tokens = known + round((agent.steps[agent.step][0] - known) * self.random.uniform(0.7, 1.3))
        style = self.limiter.style
        demand = Demand(
            agent.model,
            max(1, tokens),
            self.output_max or 0,
            COUNTING[style],
            style != "anthropic",
            cached,
            int(life_s * 1_000),
            input_uj=tokens * 20_000,
            output_uj=4_000_000,
            retries=retries,
            retry_after_ms=retry_after_ms,
            **agent.demand,
        )
        loop = LOOP if agent.is_looping else None
        record = CallRecord(provider=style, model=agent.model, conversation=1, loop=loop)
        call = Call(Reserve(next(self._numbers), 0, NOTHING, NOTHING, record, demand=demand))
        if agent.timeout_s is not None:
            self.later(agent.timeout_s, self._withdraw, agent, call)
        self._ask(agent, call)

    def _ask(self, agent, call):
        if shortage := agent.calls.shortage(call, self.now_ns):
            agent.calls.hold(call, shortage, self.now_ns)
        else:
            clearance = agent.calls.on_reserved(call, self.now_ns)
            self.later(self.random.uniform(0.02, 0.06), self._send, agent, call, clearance)

    def _withdraw(self, agent, call):
        agent.calls.withdraw(call, self.now_ns)
        if agent.calls.overdue:
            agent.timeouts += 1
            wait_s = agent.calls.overdue.pop()[1].retry_after_ms / 1_000
            self.later(wait_s, self._call if agent.timeouts <= 2 else self._end, agent)

    def _send(self, agent, call, clearance):
        (read, written), unix_s = agent.steps[agent.step], UNIX_S + self.now_s
        cached = self.cache.lookup(self.now_s, agent, read)
        if self.outage[0] <= self.now_s < self.outage[1]:
            reply = failure(self.limiter.style, self.outage[2])
        else:
            reply = self.limiter.admit(
                unix_s, input_tokens=read, cached_tokens=cached, output_max=self.output_max
            )
        self.log.append((self.now_s, reply.status, agent))
        if reply.status != 200:
            counted = read if call.request.demand.counts_cached else read - cached
            answer = read_error(
                reply.status, reply.headers, json.dumps(reply.body), counted, unix_s
            )
            self.later(0.05, self._on_error, agent, call, answer, clearance)
            return
        self.recomputed_tokens += agent.steps[agent.step - 1][0] if agent.step and not cached else 0
        self.cached_tokens += cached
        self.cache.store(self.now_s, agent, read)
        agent.sent_s = self.now_s
        agent.waits_s.append(self.now_s - agent.since_s)
        answer = Answer("accepted", read_counts(reply.headers, unix_s))
        if self.is_stream:
            self.later(1, lambda a=answer: agent.calls.on_answer(call, a, self.now_ns))
        used = Amount(read * 20_000 + written * 4_000_000)
        self.energy_uj += used.energy_uj
        record = replace(
            call.request.call,
            input_tokens=read,
            cached_tokens=cached,
            output_tokens=written,
            used=used,
        )
        answer = None if self.is_stream else answer
        self.later(1.01 + written / self.tokens_per_s, self._on_reply, agent, call, record, answer)

    def _on_error(self, agent, call, answer, clearance):
        is_deferred = answer.verdict in {"limited", "overloaded", *clearance.retried}
        is_deferred &= not answer.is_final(clearance.lasting)
        record = replace(call.request.call, failed=True, is_deferred=is_deferred)
        agent.calls.on_settled(call, record, answer, self.now_ns)
        agent.timeouts += not is_deferred
        if is_deferred:
            self._call(agent, call.request.demand.retries + 1, answer.retry_after_ms)
        else:
            self.later(agent.timeouts / 2, self._call if agent.timeouts <= 2 else self._end, agent)

    def _on_reply(self, agent, call, record, answer):
        self.limiter.complete(UNIX_S + self.now_s, record.output_tokens)
        agent.calls.on_settled(call, record, answer, self.now_ns)
        agent.step, agent.timeouts = agent.step + 1, 0
        self.later(agent.tool_s, self._end if agent.has_finished else self._call, agent)

    def _end(self, agent):
        agent.calls.close()
        agent.on_end()
        self.running.remove(agent)
