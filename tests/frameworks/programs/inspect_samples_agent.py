"""inspect-ai: 20 scored samples that use a tool."""

import os

import inspect_ai
from inspect_ai.dataset import Sample
from inspect_ai.scorer import exact
from inspect_ai.solver import generate, use_tools
from inspect_ai.tool import tool


@tool
def lookup():
    async def execute():
        """Looks for the answer."""
        return "nothing"

    return execute


samples = [Sample(f"Sample {number}.", target="42") for number in range(20)]
task = inspect_ai.Task(samples, solver=[use_tools(lookup()), generate()], scorer=exact())
(log,) = inspect_ai.eval(task, model=os.environ["MODEL"], display="none")
assert log.status == "success", log.error
print(sum(sample.scores["exact"].value == "C" for sample in log.samples), "correct")
