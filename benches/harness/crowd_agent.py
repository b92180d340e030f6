"""An agent that holds one streamed conversation after another, with given token counts.

Usage: `crowd_agent.py PLAN.json`, with its number in `MAXWELL_INDEX`. `crowd.Plan` describes the
file. Without an SDK, it needs only the standard library.
"""

from __future__ import annotations

import fcntl
import itertools
import json
import os
import random
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable

    Ask = Callable[[list[dict[str, str]]], str]

WORDS = "the a file test error line value name list call time path job node key from with".split()  # noqa: SIM905
BYTES_PER_TOKEN = 4


def openai_sdk(_: dict[str, Any]) -> Ask:
    """Returns a client with the SDK's defaults, as do the next two functions."""
    import openai

    completions = openai.OpenAI().chat.completions

    def ask(messages: list[Any]) -> str:
        chunks = completions.create(
            model="gpt-4.1", messages=messages, stream=True, stream_options={"include_usage": True}
        )
        return "".join(one.delta.content or "" for chunk in chunks for one in chunk.choices)

    return ask


def anthropic_sdk(_: dict[str, Any]) -> Ask:
    """Returns a client that caches its prompts."""
    import anthropic

    api = anthropic.Anthropic().messages
    options = {"max_tokens": 8_192, "cache_control": {"type": "ephemeral"}}

    def ask(messages: list[Any]) -> str:
        with api.stream(model="claude-sonnet-4-6", messages=messages, **options) as stream:
            return stream.get_final_text()

    return ask


def gemini_sdk(_: dict[str, Any]) -> Ask:
    """Returns a client that never retries, which is the default."""
    from google import genai

    client = genai.Client()
    roles = {"user": "user", "assistant": "model"}

    def ask(messages: list[Any]) -> str:
        contents = [{"role": roles[m["role"]], "parts": [{"text": m["content"]}]} for m in messages]
        chunks = client.models.generate_content_stream(model="gemini-2.5-flash", contents=contents)
        return "".join(chunk.text or "" for chunk in chunks)

    return ask


def light(plan: dict[str, Any]) -> Ask:
    """Returns a client of OpenAI's chat API that retries a 429 twice, like the SDK."""
    from http.client import HTTPConnection

    _, _, host, path = os.environ["OPENAI_BASE_URL"].split("/", 3)
    headers = {"Authorization": f"Bearer {os.environ['OPENAI_API_KEY']}"}
    headers["Content-Type"] = "application/json"
    options = {"model": "gpt-4.1", "stream": True, "stream_options": {"include_usage": True}}

    def ask(messages: list[Any]) -> str:
        body = json.dumps(options | plan["request"] | {"messages": messages})
        for retry in itertools.count():
            connection = HTTPConnection(host, timeout=600)
            connection.request("POST", f"/{path}/chat/completions", body, headers)
            response = connection.getresponse()
            text = response.read().decode()
            connection.close()
            if response.status == 200:
                break
            if response.status != 429 or retry == 2:
                sys.exit(f"status {response.status}: {text}")
            time.sleep(float(response.getheader("retry-after", 0.5 * 2**retry)))
        events = [json.loads(line[6:]) for line in text.split("\n") if line.startswith("data: {")]
        return "".join(one["delta"].get("content") or "" for e in events for one in e["choices"])

    return ask


CLIENTS = {"openai": openai_sdk, "anthropic": anthropic_sdk, "gemini": gemini_sdk, "light": light}


def probable_prime(rng: random.Random) -> int:
    """Returns a result for the `prime` resolver."""
    while True:
        number = rng.randrange(2 * 10**12 + 1, 3 * 10**12, 2)
        if pow(2, number - 1, number) == 1:
            return number


def converse(ask: Ask, plan: dict[str, Any], name: str, steps: list[list[int]], seed: str) -> None:
    """Makes a call for each step, and records when it began and how long it took."""
    rng, messages, size = random.Random(seed), list[dict[str, str]](), 0
    for input_tokens, output_tokens in steps:
        missing = max(64, input_tokens * BYTES_PER_TOKEN - size)
        text = " ".join(rng.choices(WORDS, k=missing // 3))
        if messages and plan["habit"] == "loop":
            text = "error: the test failed, so run it again and see whether it still does"
        text = ("" if messages else f"<<{name}>> ") + text[: missing - 24]
        messages.append({"role": "user", "content": f"{text} [[output_tokens={output_tokens}]]"})
        begin_s = time.time()
        messages.append({"role": "assistant", "content": ask(messages)})
        with Path("calls").open("a") as log:
            log.write(f"{name} {begin_s} {time.time() - begin_s}\n")
        size += sum(len(one["role"]) + len(one["content"]) for one in messages[-2:])
        if plan["habit"] == "solve":
            print(probable_prime(rng), flush=True)
        elif plan["habit"] == "noise":
            print(rng.randbytes(64).hex(), flush=True)
        time.sleep(plan["think_s"] * rng.uniform(0.5, 1.5))


def main() -> None:
    """Loads the client, waits until the barrier is unlocked, and follows the plan."""
    file, index = Path(sys.argv[1]), int(os.environ["MAXWELL_INDEX"])
    plan, name = json.loads(file.read_text()), f"{file.stem}-{index}"
    steps = plan.pop("runs")[index - 1]
    ask = CLIENTS[plan["client"]](plan)
    with Path("ready").open("a") as ready:
        ready.write(f"{os.getpid()}\n")
    with Path("barrier").open() as barrier:
        fcntl.flock(barrier, fcntl.LOCK_SH)
    for turn in itertools.count() if plan["repeat"] else [0]:
        converse(ask, plan, name, steps, f"{name} {turn}")
    with Path("done").open("a") as journal:
        journal.write(f"{index}\n")


if __name__ == "__main__":
    main()
