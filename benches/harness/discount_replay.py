"""Sends conversations of recorded lengths through a gateway process to invoicing mocks."""

from __future__ import annotations

import ssl
import sys
import time
from collections import Counter
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, closing
from random import Random
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple

import httpx2
import msgspec

from harness import REPOSITORY
from maxwell.config.schema import MODEL_WAIT_MAX_NS_DEFAULT
from maxwell.gateway.engine.funds.budget import Purse
from maxwell.gateway.engine.handle import Gateway
from maxwell.gateway.engine.scheduling.rate_scheduler import RateScheduler
from maxwell.gateway.engine.supervision.gateway_process import GatewayProcess
from maxwell.records.model_bill import total
from maxwell.units import NS_PER_S
from maxwell.util.fdio import wait_readable

sys.path.append(str(REPOSITORY / "tests"))
from support.provider import MarkedCache, PromptCache, Provider, directive, serving
from support.virtual_crowd import TERMS, Agent

if TYPE_CHECKING:
    from collections.abc import Iterator

type Run = list[list[int]]
"""The input and output tokens of each call."""
type Json = dict[str, Any]

CLAUDE: Final = "claude-sonnet-4-6"
GPT: Final = "gpt-5"
_CHANGING_STEPS: Final = 20
_OUTPUT_TOKENS_MAX: Final = 16_000
_JOBS_MAX: Final = 32
"""The number of jobs that one replay runs at once."""
_TIMEOUT_S: Final = 600
"""The default of the official SDKs, which state it in a header."""
_HEADERS: Final = {
    "content-type": "application/json",
    "anthropic-version": "2023-06-01",
    "x-stainless-read-timeout": str(_TIMEOUT_S),
}
_NO_AUTHORITIES: Final = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)


class Conditions(NamedTuple):
    """The program, the discounts and the flex tier's capacity in one replay."""

    model: str
    shape: Literal["plain", "single", "marked", "changing"]
    discounts: tuple[str, ...] = ()
    refused_percent: int = 0
    bursts_s: tuple[int, ...] = ()
    """The lengths of the periods without capacity, which are spread evenly over the calls."""

    @property
    def undiscounted(self) -> Conditions:
        return Conditions(self.model, self.shape)


def requests_of(run: Run, seed: int, conditions: Conditions) -> Iterator[Json]:
    """Yields a conversation's requests. A prompt that shrank in the record grows slightly."""
    random = Random(seed)

    def text(tokens: int) -> str:
        return random.randbytes(2 * max(1, tokens)).hex()

    if conditions.shape == "single":
        run = [random.choice(run)]
    elif conditions.shape == "changing":
        run = run[:_CHANGING_STEPS] if len(run) >= _CHANGING_STEPS else []
    messages: list[Json] = []
    sent_tokens = 0
    for step, (input_tokens, output_tokens) in enumerate(run):
        added_tokens = max(0, input_tokens - sent_tokens)
        sent_tokens += added_tokens
        if messages:
            reply_tokens = min(run[step - 1][1], added_tokens)
            messages.append({"role": "assistant", "content": text(reply_tokens)})
            added_tokens -= reply_tokens
        order = directive(output_tokens=output_tokens)
        messages.append({"role": "user", "content": order + text(added_tokens - len(order) // 4)})
        maximum = "max_tokens" if conditions.model == CLAUDE else "max_completion_tokens"
        body: Json = {"model": conditions.model, maximum: _OUTPUT_TOKENS_MAX, "messages": messages}
        if conditions.shape == "changing":
            body["system"] = f"The time is 12:{step:02}."
        elif conditions.shape == "marked":
            block = {"type": "text", "text": messages[-1]["content"]}
            marked = block | {"cache_control": {"type": "ephemeral"}}
            body["messages"] = [*messages[:-1], {"role": "user", "content": [marked]}]
        yield body


def _prompt_hash(body: Json) -> int:
    """Identifies everything in a request except for its markers and its tier."""
    settings = {key: body[key] for key in sorted(body.keys() - {"messages", "service_tier"})}
    texts: list[str] = [repr(settings)]
    for message in body["messages"]:
        content = message["content"]
        texts.append(message["role"])
        texts += [content] if isinstance(content, str) else [block["text"] for block in content]
    return hash(tuple(texts))


class Replay:
    """All runs under one set of conditions.

    Attributes:
        requests: the hashes of the requests that the provider has served.
        prompts: their `_prompt_hash`.
        answers: the text and length of each reply, by run and step.
    """

    def __init__(self, conditions: Conditions, runs: list[Run], provider: Provider) -> None:
        self._conditions = conditions
        self._queued = list(enumerate(runs))
        self._jobs: dict[Future[None], Gateway] = {}
        self._calls_between_bursts = sum(map(len, runs)) // (len(conditions.bursts_s) + 1)
        self.provider: Final = provider
        self.bill = total([])
        self.requests: Final = Counter[int]()
        self.prompts: Final = Counter[int]()
        self.answers: Final[dict[tuple[int, int], tuple[str, int]]] = {}
        provider.traffic.flex.refused_percent = conditions.refused_percent
        if conditions.model == CLAUDE:
            provider.traffic.marked_cache = MarkedCache()
        else:
            provider.traffic.cache = PromptCache()

    @property
    def is_running(self) -> bool:
        return bool(self._queued or self._jobs)

    @property
    def invoice_microusd(self) -> int:
        return self.provider.invoice.total_microusd

    def advance(
        self, process: GatewayProcess, rates: RateScheduler, clients: ThreadPoolExecutor
    ) -> None:
        """Bills the jobs that have ended, and starts others. Raises the error of a failed call."""
        for job in [job for job in self._jobs if job.done()]:
            self.bill = total([self.bill, *self._jobs.pop(job).close(may_wait=True)])
            job.result()
        while self._queued and len(self._jobs) < _JOBS_MAX:
            gateway = Gateway(
                process,
                Purse(None, None),
                has_socket=False,
                wait_max_s=MODEL_WAIT_MAX_NS_DEFAULT / NS_PER_S,
                discounts=self._conditions.discounts,
            )
            variables = gateway.start(self.provider.environ("openai", "anthropic"))
            gateway.schedule(rates, Agent([]))
            job = clients.submit(self._converse, variables, gateway.key, *self._queued.pop())
            self._jobs[job] = gateway
        self._hash_requests()
        self._start_burst()

    def _converse(self, variables: dict[str, str], key: str, number: int, run: Run) -> None:
        is_claude = self._conditions.model == CLAUDE
        url = variables["OPENAI_BASE_URL"] + "/chat/completions"
        if is_claude:
            url = variables["ANTHROPIC_BASE_URL"] + "/v1/messages"
        headers = _HEADERS | {"authorization": f"Bearer {key}"}
        with httpx2.Client(
            headers=headers, timeout=_TIMEOUT_S, verify=_NO_AUTHORITIES, trust_env=False
        ) as client:
            for step, body in enumerate(requests_of(run, number, self._conditions)):
                response = client.post(url, content=msgspec.json.encode(body))
                assert response.is_success, response.text
                reply = response.json()
                if is_claude:
                    answer = repr(reply["content"]), reply["usage"]["output_tokens"]
                else:
                    answer = repr(reply["choices"]), reply["usage"]["completion_tokens"]
                self.answers[number, step] = answer

    def _hash_requests(self) -> None:
        """Empties the provider's list, which would otherwise grow to gigabytes."""
        with self.provider.lock:
            received, self.provider.requests = self.provider.requests, []
        for request in received:
            if request.status == 200:
                self.requests[hash(msgspec.json.encode(request.body))] += 1
                self.prompts[_prompt_hash(request.body)] += 1

    def _start_burst(self) -> None:
        flex = self.provider.traffic.flex
        left_s = self._conditions.bursts_s[len(flex.bursts) :]
        if left_s and len(self.answers) >= (len(flex.bursts) + 1) * self._calls_between_bursts:
            now_s = time.time()
            flex.bursts = [*flex.bursts, (now_s, now_s + left_s[0])]


def replay_all(conditions: list[Conditions], runs: list[Run]) -> dict[Conditions, Replay]:
    """Replays the runs under each of the conditions, all at once."""
    with ExitStack() as stack:
        replays = {one: Replay(one, runs, stack.enter_context(serving())) for one in conditions}
        clients = stack.enter_context(ThreadPoolExecutor(_JOBS_MAX * len(replays)))
        process = stack.enter_context(closing(GatewayProcess()))
        rates = RateScheduler(TERMS, None)
        while running := [replay for replay in replays.values() if replay.is_running]:
            for replay in running:
                replay.advance(process, rates, clients)
            wait_readable(process, timeout_s=0.05)
            process.poll()
            rates.run(time.monotonic_ns())
    return replays
