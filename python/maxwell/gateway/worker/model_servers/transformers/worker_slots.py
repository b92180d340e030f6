"""Limits the number of transformer workers across all the jobs of a node.

Workers can outlive a gateway that crashes, so the limit uses `flock` on files in one directory.
A worker inherits the lock on one slot file, which the kernel releases when the worker exits. The
job that is next in line locks the queue file, which tells the others to evict idle workers.
"""

from __future__ import annotations

import asyncio
import fcntl
import os
import time
from pathlib import Path
from typing import TYPE_CHECKING, Final

from maxwell.gateway.shared.error_responses import Refusal

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.gateway.shared.billing_ipc import ServedTransformer

WAIT_TIMEOUT_S: Final = 300.0
"""Half the OpenAI SDK's request timeout, which leaves time for the call itself."""
_RETRY_S: Final = 0.05
_QUEUE_FILE: Final = "queue"


async def acquire_slot(model: ServedTransformer) -> int | None:
    """Waits for a free slot and returns its locked descriptor, or None if there is no limit.

    Raises:
        Refusal: no slot became free in time.
        OSError: a lock file cannot be opened.
    """
    if not model.slots_directory:
        return None
    directory, deadline = Path(model.slots_directory), time.monotonic() + WAIT_TIMEOUT_S
    slots = [directory / str(number) for number in range(model.slot_count)]

    async def lock_any(paths: Sequence[Path]) -> int:
        while True:
            for path in paths:
                if (descriptor := _try_lock(path)) is not None:
                    return descriptor
            if time.monotonic() >= deadline:
                raise Refusal("busy", f"all {len(slots)} workers for registered models are in use")
            await asyncio.sleep(_RETRY_S)

    queue = await lock_any([directory / _QUEUE_FILE])
    try:
        return await lock_any(slots)
    finally:
        os.close(queue)


def is_slot_wanted(model: ServedTransformer) -> bool:
    """Returns whether any job is waiting for a slot."""
    if not model.slots_directory:
        return False
    try:
        descriptor = _try_lock(Path(model.slots_directory) / _QUEUE_FILE)
    except OSError:
        return False
    if descriptor is not None:
        os.close(descriptor)
    return descriptor is None


def _try_lock(path: Path) -> int | None:
    descriptor = os.open(path, os.O_RDONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        os.close(descriptor)
        if isinstance(error, BlockingIOError):
            return None
        raise
    return descriptor
