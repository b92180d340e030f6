"""Solves `tasks.csv` with Inspect's own client and scorer: `python inspect_eval.py CONNECTIONS`."""

import sys

import inspect_ai
from inspect_ai.dataset import FieldSpec, csv_dataset
from inspect_ai.scorer import match

dataset = csv_dataset("tasks.csv", FieldSpec(input="question", target="answer"))
(log,) = inspect_ai.eval(
    inspect_ai.Task(dataset, scorer=match()),
    model="openai/gpt-4.1-mini",
    model_args={"responses_api": False},
    max_connections=int(sys.argv[1]),
    display="none",
)
assert log.results.scores[0].metrics["accuracy"].value == 1
