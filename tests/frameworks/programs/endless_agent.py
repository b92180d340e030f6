"""A pydantic-ai agent that calls its model until a call is rejected."""

import os

from pydantic_ai import Agent

agent = Agent(os.environ["MODEL"])
for _ in range(200):
    agent.run_sync("word " * 3_000)
