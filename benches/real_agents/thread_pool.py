"""Solves `tasks.csv` as a plain script would: `python thread_pool.py THREADS`."""

import csv
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from openai_agent import solve

rows = list(csv.DictReader(Path("tasks.csv").read_text().splitlines()))
with ThreadPoolExecutor(int(sys.argv[1])) as pool:
    answers = list(pool.map(solve, [row["question"] for row in rows]))
assert answers == [row["answer"] for row in rows]
