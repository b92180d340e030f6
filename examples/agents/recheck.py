"""An agent that rechecks its answer with a calculator: `recheck.py QUESTION`."""

import sys

from agent import solve


def calculator(name: str) -> str:
    """Returns the value of a sum, such as 2+3."""
    return str(sum(map(int, name.split("+"))))


print(solve(sys.argv[1], calculator))
