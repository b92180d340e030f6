"""An agent that answers a question from Python's documentation: `researcher.py [QUESTION]`."""

import pydoc
import sys

from agent import solve


def read_docs(name: str) -> str:
    """Returns the documentation of a Python module."""
    module = pydoc.locate(name)
    return (module.__doc__ or "")[:600] if module else "not found"


question = " ".join(sys.argv[1:]) or "Which standard module implements a priority queue?"
print(solve(question, read_docs))
