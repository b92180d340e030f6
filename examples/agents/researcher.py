"""An agent that reads documentation, learns something at each step, and finishes."""

import pydoc

from agent import solve


def read_docs(name: str) -> str:
    """Returns the documentation of a Python module."""
    return (pydoc.locate(name).__doc__ or "")[:600]


print(solve("Which standard module implements a priority queue?", read_docs))
