"""Caches the results of slow build stages in the VM data directory."""

from __future__ import annotations

import hashlib
import os
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from maxwell.runtimes.vm.images.staging import locked, staging_directory, subdirectory
from maxwell.util.file_trees.archive.directory_walk import remove_tree

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from pathlib import Path

    from maxwell.runtimes.vm.spec import Progress

UNUSED_S_MAX: Final = 24 * 3600
"""A new result replaces the results of the same stage that have been unused for this long."""


def cached_stage(
    name: str,
    inputs: Iterable[str],
    build: Callable[[Path], None],
    progress: Progress,
    *,
    refresh: bool = False,
) -> Path:
    """Returns the directory that `build` filled for these inputs. Callers must not modify it.

    The directory's name is unique to one run of `build`, so later stages can use it as an input.

    Args:
        refresh: whether to ignore a cached result. Concurrent builds can continue to use it.
    """
    key = hashlib.sha256("\0".join(inputs).encode()).hexdigest()[:16]
    directory = subdirectory("node-cache")
    with locked(f"node-{name}", lambda: progress("waiting for another build of a node image")):
        results = sorted(directory.glob(f"{name}-{key}-*"))
        if results and not refresh:
            os.utime(results[-1])
            return results[-1]
        with staging_directory() as staging:
            (staging / "result").mkdir()
            build(staging / "result")
            result = (staging / "result").rename(directory / f"{name}-{key}-{time.time_ns()}")
            os.utime(result)
            # Renaming first keeps a partly deleted result from being used.
            for path in directory.glob(f"{name}-*"):
                with suppress(OSError):
                    if time.time() - path.stat().st_mtime > UNUSED_S_MAX:
                        remove_tree(path.rename(staging / path.name))
        return result
