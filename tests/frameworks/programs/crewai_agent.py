"""crewai: a crew of one agent with one tool."""

import contextlib
import os
import sys

from crewai import Agent, Crew, Task
from crewai.tools import tool


@tool
def add(a: int, b: int) -> int:
    """Adds two numbers."""
    return a + b


agent = Agent(role="Clerk", goal="Add", backstory="Careful.", llm=os.environ["MODEL"], tools=[add])
task = Task(description="What is 2 + 2?", expected_output="The sum.", agent=agent)
with contextlib.redirect_stdout(sys.stderr):
    result = Crew(agents=[agent], tasks=[task]).kickoff()
print(result.raw)
