"""Generates the program synthesis tasks for `examples/research.toml`, deterministically.

Usage: `python tools/prepare_research.py`

Each task is a random postfix program with four or five operators that has no one-operator
equivalent. Agents see three input-output examples per task.
"""

from __future__ import annotations

import random
import sys
from pathlib import Path
from typing import Final

OUTPUT_DIR: Final = Path(__file__).resolve().parents[1] / "examples/research"
TASKS: Final = 400
PUBLISHED: Final = 60
LEAVES: Final = "xxx1235"
OPERATORS: Final = "+-*&|^"


def program(rng: random.Random) -> str:
    """Returns a random program of four or five operators."""
    operators, depth, text = rng.choice((4, 5)), 0, ""
    leaves = operators + 1
    while leaves + operators:
        if leaves and (depth < 2 or rng.random() < 0.5):
            text += rng.choice(LEAVES)
            leaves, depth = leaves - 1, depth + 1
        else:
            text += rng.choice(OPERATORS)
            operators, depth = operators - 1, depth - 1
    return text


def main() -> None:
    """Writes the task list and the hidden and published solutions."""
    sys.path.insert(0, str(OUTPUT_DIR))
    from judge import XS, run

    rng = random.Random(16)  # noqa: S311
    tasks: list[str] = []
    hidden: list[str] = []
    short = {a + b + operator for a in LEAVES for b in LEAVES for operator in OPERATORS}
    seen = {tuple(run(text, x) for x in XS) for text in {*LEAVES, *short}}
    while len(hidden) < TASKS + PUBLISHED:
        text = program(rng)
        values = tuple(run(text, x) for x in XS)
        if len(set(values)) < len(XS) // 2 or values in seen:
            continue
        seen.add(values)
        name = f"t{len(hidden)}"
        examples = " ".join(f"{x}:{run(text, x)}" for x in rng.sample(range(2, 100), 3))
        tasks.append(f"{name} {examples}\n")
        hidden.append(f"{name} {text}\n")
    (OUTPUT_DIR / "tasks.txt").write_text("".join(tasks[PUBLISHED:]))
    (OUTPUT_DIR / "hidden.txt").write_text("".join(hidden[PUBLISHED:]))
    (OUTPUT_DIR / "published.txt").write_text("".join(hidden[:PUBLISHED]))


if __name__ == "__main__":
    main()
