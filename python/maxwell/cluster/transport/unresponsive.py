"""Tracks the peers that failed to respond while a client's request was served."""

from __future__ import annotations

from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Generator

_NODES: Final[ContextVar[set[str] | None]] = ContextVar("unresponsive", default=None)


@contextmanager
def collect_unresponsive() -> Generator[set[str]]:
    """Yields the set of peers that this task and its subtasks fail to reach."""
    nodes: set[str] = set()
    token = _NODES.set(nodes)
    try:
        yield nodes
    finally:
        _NODES.reset(token)


def record_unresponsive(node: str) -> None:
    if (nodes := _NODES.get()) is not None:
        nodes.add(node)
