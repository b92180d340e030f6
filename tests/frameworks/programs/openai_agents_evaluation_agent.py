"""openai-agents: 20 concurrent runs with a tool. Prints how many had answered before an error."""

import asyncio
import os

from agents import Agent, Runner, function_tool

answers = []


@function_tool
def add(a: int, b: int) -> int:
    """Adds two numbers."""
    return a + b


async def solve(number):
    agent = Agent(name="Assistant", model="gpt-5", tools=[add])
    answers.append((await Runner.run(agent, f"{number} {os.environ['PROMPT']}")).final_output)


async def main():
    try:
        await asyncio.gather(*map(solve, range(20)))
    finally:
        print(sum("four" in answer for answer in answers))


asyncio.run(main())
