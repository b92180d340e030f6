"""Solves `tasks.csv` with functions: `python function_batch.py TOTAL`."""

import sys

from openai_agent import solve

import maxwell

run = maxwell.run_batch(
    lambda row: solve(row["question"]),
    "tasks.csv",
    judge=lambda row, answer: answer == row["answer"],
    total_spend_max=sys.argv[1],
)
assert run.score.solved == len(run.rows())
