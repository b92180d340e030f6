"""Result verifier for `research.toml`: an answer must match the hidden program's outputs.

Programs are postfix, in 32-bit unsigned integers: `x1+x*` is (x + 1) * x.
"""

from functools import cache
from operator import add, and_, mul, or_, sub, xor
from pathlib import Path

XS = (*range(0, 100, 3), 1_000, 65_537, 2**31 + 5)
OPERATORS = {"+": add, "-": sub, "*": mul, "&": and_, "|": or_, "^": xor}


def run(program: str, x: int) -> int:
    """Evaluates a postfix program. Raises an exception if it is invalid."""
    stack: list[int] = []
    for word in program:
        if word in OPERATORS:
            right, left = stack.pop(), stack.pop()
            stack.append(OPERATORS[word](left, right) % 2**32)
        else:
            stack.append(x if word == "x" else int(word))
    (value,) = stack
    return value


@cache
def wanted() -> dict[str, tuple[int, ...]]:
    """Returns the expected results for each open task."""
    lines = Path(__file__).with_name("hidden.txt").read_text().splitlines()
    return {name: tuple(run(text, x) for x in XS) for name, text in map(str.split, lines)}


def passes(line: str) -> bool:
    """Returns whether `TASK PROGRAM` passes the hidden tests."""
    task, program = line.split()
    values = wanted().get(task)
    return values is not None and all(run(program, x) == y for x, y in zip(XS, values, strict=True))
