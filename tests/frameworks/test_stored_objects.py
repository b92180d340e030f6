"""The OpenAI Agents SDK continues from its earlier replies under a grant's key."""

import json

import pytest

from support.conformance.deployment import deploy
from support.provider import ANSWER

pytestmark = pytest.mark.slow

PROGRAM = """
import asyncio
from agents import Agent, Runner

async def main():
    agent = Agent(name="a", model="gpt-4o-mini")
    first = Runner.run_streamed(agent, "one")
    async for _ in first.stream_events():
        pass
    second = await Runner.run(agent, [*first.to_input_list(), {"role": "user", "content": "two"}])
    third = await Runner.run(agent, "three", previous_response_id=second.last_response_id)
    print(third.final_output)

asyncio.run(main())
"""


def test_agent_repeats_its_items_and_continues_its_response(project, provider):
    with deploy("node", project.home, environ=provider.environ("openai")) as nodes:
        token = nodes.home.request("grant", "new", "--spend-max", "5USD").strip()
        variables = json.loads(nodes.home.request("grant", "env", token, "--json"))["variables"]
        done = project.execute("python", "-c", PROGRAM, environ=variables)
    assert (done.returncode, done.stdout.strip()) == (0, ANSWER), done.stderr
    _, second, third = (call.body for call in provider.requests if call.path.endswith("/responses"))
    assert second["input"][1]["id"].startswith("msg_")
    assert third["previous_response_id"].startswith("resp_")
