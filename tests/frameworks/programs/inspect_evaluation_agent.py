"""inspect-ai: 20 samples with a tool. Prints how many were scored, also after an error."""

import os

import inspect_ai
from inspect_ai.dataset import Sample
from inspect_ai.scorer import includes
from inspect_ai.solver import generate, use_tools
from inspect_ai.tool import think

samples = [Sample(f"{n} {os.environ['PROMPT']}", target="four") for n in range(20)]
task = inspect_ai.Task(samples, solver=[use_tools(think()), generate()], scorer=includes())
(log,) = inspect_ai.eval(task, model="openai/gpt-5", display="none")
print(sum(sample.scores["includes"].value == "C" for sample in log.samples if sample.scores))
