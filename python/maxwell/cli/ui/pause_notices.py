"""Warns when a job that the user is waiting for pauses for lack of credits."""

from __future__ import annotations

import threading
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Final

from maxwell.cli.ui.console import print_warning
from maxwell.client import requests
from maxwell.client.sync import SyncNode
from maxwell.errors import MaxwellError

if TYPE_CHECKING:
    from collections.abc import Generator, Sequence

    from maxwell.api.models import Process

POLL_INTERVAL_S: Final = 1.0
POLL_INTERVAL_MAX_S: Final = 5.0


@contextmanager
def warn_when_paused(node: SyncNode, names: Sequence[str]) -> Generator[None]:
    """Polls the named jobs and batches in a background thread, and warns once per pause."""
    done, printing = threading.Event(), threading.Lock()

    def poll() -> None:
        interval_s = POLL_INTERVAL_S
        previous: set[tuple[str, int]] = set()
        reported: set[tuple[str, int]] = set()
        with SyncNode(node.address) as client:
            while not done.wait(interval_s):
                interval_s = min(interval_s * 1.2, POLL_INTERVAL_MAX_S)
                with suppress(MaxwellError, OSError):  # The main thread reports failures.
                    current = {(job.name, job.energy_uj) for job in _paused_jobs(client, names)}
                    # Ignore the short pauses of a job that is refilled from income.
                    stalled = current & previous
                    with printing:
                        if stalled - reported and not done.is_set():
                            _warn(min(stalled - reported)[0], len(stalled))
                    previous, reported = current, stalled

    threading.Thread(target=poll, daemon=True).start()
    try:
        yield
    finally:
        with printing:
            done.set()


def _paused_jobs(node: SyncNode, names: Sequence[str]) -> list[Process]:
    from maxwell.config.batches import split_member_name

    if len(names) == 1 and not (job := node.ask(requests.process(names[0]))).batch:
        return [job] if job.paused else []
    wanted = set(names)
    return [
        job
        for job in node.processes()
        if job.paused and wanted & {job.name, job.qualified_name, split_member_name(job.name)[0]}
    ]


def _warn(name: str, paused_count: int) -> None:
    total = f" ({paused_count:,} jobs are paused)" if paused_count > 1 else ""
    print_warning(
        f"{name} ran out of credits and is paused; resume it with `maxwell fund {name} ENERGY`"
        + total
    )
