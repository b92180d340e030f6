"""Scores `solution.py` in the working directory. Agents see only the examples."""

import runpy
from contextlib import suppress

POLYNOMIALS = {f"f{n}": (n - 5, 7 - n, 3, n % 3 - 1) for n in range(1, 13)}


def evaluate(name: str, x: int) -> int:
    return sum(c * x**power for power, c in enumerate(POLYNOMIALS[name]))


EXAMPLES = {name: {x: evaluate(name, x) for x in range(1, 6)} for name in POLYNOMIALS}

if __name__ == "__main__":
    passed = 0
    for name in POLYNOMIALS:
        with suppress(Exception):
            function = runpy.run_path("solution.py")[name]
            passed += all(function(x) == evaluate(name, x) for x in range(-50, 50))
    print(f"{passed} passed, {len(POLYNOMIALS) - passed} failed")
