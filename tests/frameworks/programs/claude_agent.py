"""claude-agent-sdk: one query to Claude Code, with the project's settings."""

import os

import anyio
from claude_agent_sdk import ClaudeAgentOptions, ResultMessage, query


async def main():
    options = ClaudeAgentOptions(
        model=os.environ["MODEL"], tools=["Glob"], setting_sources=["project"]
    )
    async for message in query(prompt="What is 2 + 2?", options=options):
        if isinstance(message, ResultMessage):
            print(message.result)


anyio.run(main)
