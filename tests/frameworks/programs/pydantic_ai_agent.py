"""pydantic-ai: a tool call, a streamed second turn and concurrent runs."""

import asyncio
import os

from pydantic_ai import Agent


def add(a: int, b: int) -> int:
    """Adds two numbers."""
    return a + b


async def main():
    instructions = os.environ.get("CONTEXT", "") + "Be brief."
    agent = Agent(os.environ["MODEL"], instructions=instructions, tools=[add])
    result = await agent.run("What is 2 + 2?")
    print(result.output)
    async with agent.run_stream("Are you sure?", message_history=result.all_messages()) as stream:
        print(await stream.get_output())
    for result in await asyncio.gather(*(agent.run("What is 2 + 2?") for _ in range(4))):
        print(result.output)


asyncio.run(main())
