"""A coding agent without a model: it searches for functions that pass the tests.

Usage: `agent.py productive|looping`. It writes `solution.py` in its working directory. The looping
agent solves the first problem, and then retries one wrong idea forever.
"""

import sys
from itertools import product
from pathlib import Path

from check_solution import EXAMPLES

COEFFICIENTS = range(-12, 13)


def search(examples: dict[int, int], degree: int) -> str | None:
    """Returns a polynomial that fits the examples, if there is one of this degree."""
    for coefficients in product(COEFFICIENTS, repeat=degree + 1):
        terms = list(enumerate(coefficients))
        if all(sum(c * x**power for power, c in terms) == y for x, y in examples.items()):
            return " + ".join(f"{c} * x**{power}" for power, c in terms)
    return None


source = ""
for name, examples in EXAMPLES.items():
    degree = 1
    while (body := search(examples, degree)) is None:
        if not (sys.argv[1] == "looping" and source):
            degree += 1
    source += f"def {name}(x):\n    return {body}\n\n\n"
    Path("solution.tmp").write_text(source)
    Path("solution.tmp").replace("solution.py")
    print(f"wrote {name}")
