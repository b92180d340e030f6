"""Finds leaked descriptors in a worker whose earlier tests may close their own at any time."""

import os
from contextlib import suppress
from pathlib import Path


def descriptors_in(directory: Path) -> int:
    """Counts this process's open files in `directory`, including deleted ones."""
    found = 0
    for descriptor in os.listdir("/proc/self/fd"):
        with suppress(OSError):
            found += Path(os.readlink(f"/proc/self/fd/{descriptor}")).is_relative_to(directory)
    return found
