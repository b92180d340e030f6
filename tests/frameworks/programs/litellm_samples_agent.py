"""litellm: 20 concurrent samples behind a router, which retries by default."""

import asyncio
import os

import litellm

TOOLS = [{"type": "function", "function": {"name": "lookup", "parameters": {"type": "object"}}}]
router = litellm.Router([{"model_name": "m", "litellm_params": {"model": os.environ["MODEL"]}}])


async def solve(number):
    messages = [{"role": "user", "content": f"Sample {number}."}]
    while True:
        message = (await router.acompletion("m", messages, tools=TOOLS)).choices[0].message
        if not message.tool_calls:
            return message.content
        result = {"role": "tool", "tool_call_id": message.tool_calls[0].id, "content": "nothing"}
        messages += [message.model_dump(), result]


async def main():
    answers = await asyncio.gather(*map(solve, range(20)), return_exceptions=True)
    print(answers.count("42"), "correct")


asyncio.run(main())
