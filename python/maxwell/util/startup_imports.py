"""Keeps the garbage collector away from the modules that a process imports when it starts."""

from __future__ import annotations

import gc
from contextlib import contextmanager
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Generator


@contextmanager
def startup_imports() -> Generator[None]:
    """Exempts the objects that exist after the block from collection, including at exit.

    They live until the process ends, and scanning them takes a quarter of its start-up CPU time.
    """
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()
