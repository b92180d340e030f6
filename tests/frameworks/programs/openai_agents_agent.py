"""openai-agents with its default model: a tool call, then each way to continue a conversation."""

import asyncio

from openai import AsyncOpenAI

from agents import Agent, Runner, SQLiteSession, function_tool


@function_tool
def add(a: int, b: int) -> int:
    """Adds two numbers."""
    return a + b


async def main():
    agent = Agent(name="Assistant", instructions="Be brief.", tools=[add])
    result = await Runner.run(agent, "What is 2 + 2?")
    print(result.final_output)
    history = [*result.to_input_list(), {"role": "user", "content": "Are you sure?"}]
    result = await Runner.run(agent, history)
    print(result.final_output)
    result = Runner.run_streamed(agent, "Again.", previous_response_id=result.last_response_id)
    async for _ in result.stream_events():
        pass
    print(result.final_output)
    conversation = await AsyncOpenAI().conversations.create()
    for memory in ({"session": SQLiteSession("test")}, {"conversation_id": conversation.id}):
        for prompt in ("What is 2 + 2?", "Are you sure?"):
            print((await Runner.run(agent, prompt, **memory)).final_output)


asyncio.run(main())
