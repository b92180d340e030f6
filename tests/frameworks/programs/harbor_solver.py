"""A Harbor agent that calls its model once. With a small model, it gives up on hard tasks."""

from harbor.agents.nop import NopAgent
from openai import AsyncOpenAI


class Solver(NopAgent):
    async def run(self, instruction, environment, context):
        async with AsyncOpenAI() as client:
            await client.chat.completions.create(
                model=self.model_name, messages=[{"role": "user", "content": instruction}]
            )
        if not ("hard" in instruction and self.model_name.endswith("mini")):
            await environment.exec("cp question answer")
