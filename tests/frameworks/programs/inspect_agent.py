"""inspect-ai: an evaluation whose samples run in parallel."""

import os

import inspect_ai
from inspect_ai.dataset import Sample
from inspect_ai.solver import generate

task = inspect_ai.Task([Sample(f"What is {n} + {4 - n}?") for n in range(4)], solver=generate())
(log,) = inspect_ai.eval(task, model=os.environ["MODEL"], display="none")
assert log.status == "success", log.error
for sample in log.samples:
    print(sample.output.completion)
