"""Runs an evaluation against `FinishingOrder` in virtual time. It aborts at its first refusal."""

from collections import deque
from dataclasses import dataclass
from heapq import heappop, heappush
from itertools import count
from random import Random

from maxwell.gateway.engine.funds.finishing_order import FinishingOrder


@dataclass(frozen=True)
class Workload:
    seed: int = 0
    samples: int = 20
    workers: int = 20
    steps: int = 5
    spread: float = 0
    growth: int = 100
    output_max: int = 130_000
    tool_s: float = 0
    tool_skew: int = 1
    tools: tuple = ("lookup",)
    last_tools: tuple = ()
    child_steps: int = 0
    child_period: int = 3
    has_grader: bool = False
    has_barrier: bool = False
    has_endless: bool = False
    connections: int = 10**6

    @classmethod
    def draw(cls, seed, **fixed):
        random = Random(seed)
        drawn = {
            "workers": random.choice([10, 20, 20]),
            "steps": random.choice([3, 4, 5, 8, 12, 20, 30]),
            "spread": random.choice([0, 0.3, 0.6]),
            "growth": random.choice([20, 100, 600]),
            "tool_s": random.choice([0, 0, 1, 10, 60]),
            "tool_skew": random.choice([1, 8]),
        }
        return cls(seed, **drawn | fixed)


class Evaluation:
    """Its workers are generators, which yield a time to sleep or a list in which to wait."""

    def __init__(self, load, funds=None, *, has_policy=True):
        self.load, self.funds, self.has_policy = load, funds, has_policy
        self.now_s = self.finished = self.spent = self.waits = self.worst = self._reserved = 0
        self.order = FinishingOrder(lambda: int((self.now_s + 100) * 1e9))
        self._numbers, self._ties, self._samples = count(1), count(), iter(range(load.samples))
        self._events, self._held, self._barrier, self._line = [], {}, [], deque()
        self._connections, self._is_aborted = load.connections, False
        self._wake(self._work() for _ in range(load.workers))
        while (self._events or self._held) and not self._is_aborted:
            assert self.now_s < 1e6, "deadlock"
            self._advance()

    def _advance(self):
        if self._held and not (self._events and self._events[0][0] < self.now_s + 0.5):
            self.now_s += 0.5
        else:
            self.now_s, _, worker = heappop(self._events)
            if isinstance(wait := next(worker, []), float):
                self._wake([worker], wait)
            else:
                wait.append(worker)
        for number in self.order.release(self._left) if self._held else ():
            self._wake(self._held.pop(number))

    @property
    def _left(self):
        return None if self.funds is None else self.funds - self.spent

    def _wake(self, workers, after_s=0.001):
        for worker in workers:
            heappush(self._events, (self.now_s + after_s, next(self._ties), worker))

    def _work(self):
        load = self.load
        for sample in self._samples:
            random = Random(load.seed * 10**6 + sample)
            steps = round(load.steps * random.uniform(1 - load.spread, 1 + load.spread))
            is_endless = load.has_endless and not sample and self.funds
            yield from self._converse(random, 10**6 if is_endless else steps, load.child_steps)
            if load.has_grader:
                yield from self._converse(random, 1, 0)
            self.finished += 1

    def _converse(self, random, steps, child_steps):
        load, number = self.load, next(self._numbers)
        for step in range(1, steps + 1):
            tools = load.tools if step < steps else load.last_tools
            yield from self._call(random, number, 200 + step * load.growth, tools)
            if step == steps:
                break
            if child_steps and step % load.child_period == load.child_period - 1:
                yield from self._converse(random, child_steps, 0)
            if load.has_barrier and len(self._barrier) + 1 < load.workers:
                yield self._barrier
            elif load.has_barrier:
                self._wake(self._barrier)
                self._barrier = []
            yield 0.01 + load.tool_s * random.random() ** load.tool_skew
        yield 0.05

    def _call(self, random, number, prompt, tools):
        self._connections -= 1
        if self._connections < 0:
            yield self._line
        cost, worst = prompt + random.randrange(1_000, 3_000), prompt + self.load.output_max
        self.worst = max(self.worst, worst)
        self.order.on_call(number)
        if not self.order.admits(number, self._left if self.has_policy else None, prompt, worst):
            self.order.hold(number)
            self.waits += 1
            yield self._held.setdefault(number, [])
        while self.funds and cost > self._left - self._reserved:
            self._is_aborted = not self._reserved
            yield 0.5
        self._reserved += cost
        yield random.uniform(1, 3)
        self._reserved, self.spent = self._reserved - cost, self.spent + cost
        self.order.on_reply(number, cost, tools)
        self.order.on_call_ended(number)
        self._connections += 1
        if self._line:
            self._wake([self._line.popleft()])
