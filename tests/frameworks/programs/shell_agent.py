"""pydantic-ai: a coding agent whose only tool is a shell, and whose task is its argument."""

import subprocess
import sys

from pydantic_ai import Agent


def bash(command: str) -> dict[str, object]:
    """Runs a command."""
    done = subprocess.run(["bash", "-c", command], capture_output=True, text=True, check=False)
    return {"code": done.returncode, "output": done.stdout + done.stderr}


print(Agent("openai:gpt-4o", tools=[bash]).run_sync(sys.argv[1]).output)
