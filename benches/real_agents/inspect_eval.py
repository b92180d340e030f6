"""Solves `tasks.csv` with Inspect's own tool loop and scorer: `python inspect_eval.py CONNECTIONS`.

Its `local` sandbox is only a directory.
"""

import sys

import inspect_ai
from inspect_ai.dataset import FieldSpec, csv_dataset
from inspect_ai.scorer import match
from inspect_ai.solver import generate, use_tools
from inspect_ai.tool import bash

dataset = csv_dataset("tasks.csv", FieldSpec(input="question", target="answer"))
solver = [use_tools(bash()), generate()]
(log,) = inspect_ai.eval(
    inspect_ai.Task(dataset, solver=solver, scorer=match(), sandbox="local"),
    model="openai/gpt-4.1-mini",
    model_args={"responses_api": False},
    max_connections=int(sys.argv[1]),
    display="none",
)
assert log.results.scores[0].metrics["accuracy"].value == 1
