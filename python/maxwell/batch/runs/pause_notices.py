"""Reports the pauses, waits and new warnings of the jobs that the user is waiting for."""

from __future__ import annotations

import threading
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Final

from maxwell.batch.runs.live_warnings import LiveWarnings
from maxwell.client.sync import SyncNode
from maxwell.errors import MaxwellError
from maxwell.views.status_text import wait_notices

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Generator, Mapping, Sequence

    from maxwell.batch.runs.readers import NodeReader
    from maxwell.records.api.models import Process

POLL_INTERVAL_S: Final = 1.0
POLL_INTERVAL_MAX_S: Final = 5.0


@contextmanager
def warn_while_waiting(
    node: SyncNode,
    names: Sequence[str],
    announced: Mapping[str, Collection[str]],
    warn: Callable[[str], None],
) -> Generator[LiveWarnings]:
    """Polls the named jobs and batches in a background thread, and warns once per pause.

    Also reports each reason for which they wait, and the warnings of running jobs, except those
    that `announced` has for their names.
    """
    done, printing = threading.Event(), threading.Lock()
    live = LiveWarnings(warn)

    def poll() -> None:
        interval_s = POLL_INTERVAL_S
        previous: set[tuple[str, bool, int]] = set()  # The last poll's paused jobs and energies.
        reported: set[tuple[str, bool, int]] = set()  # Those of them that were reported.
        waits: set[str] = set()
        with SyncNode(node.address) as client:
            while not done.wait(interval_s):
                interval_s = min(interval_s * 1.2, POLL_INTERVAL_MAX_S)
                with suppress(MaxwellError, OSError):  # The main thread reports failures.
                    jobs = active_jobs(client, names)
                    # A job whose model calls are held has a reason, and a warning of its own.
                    current = {
                        (job.name, job.paused_by_user, job.energy_uj)
                        for job in jobs
                        if job.paused and (job.paused_by_user or not job.reason)
                    }
                    # A job that income refills pauses briefly, so its energy differs between polls.
                    stalled = current & previous
                    with printing:
                        if stalled - reported and not done.is_set():
                            name = min(stalled - reported)[0]
                            job = next(job for job in jobs if job.name == name)
                            warn(_pause_text(job, len(stalled)))
                        for reason, notice in wait_notices(() if done.is_set() else jobs).items():
                            if reason not in waits:
                                waits.add(reason)
                                warn(notice)
                        for job in () if done.is_set() else jobs:
                            known = (*announced.get(job.name, ()), *job.fleet_warnings)
                            for text in (text for text in job.warnings if text not in known):
                                live.report(job.name, text)
                    previous, reported = current, stalled

    threading.Thread(target=poll, daemon=True).start()
    try:
        yield live
    finally:
        with printing:
            done.set()


def active_jobs(node: NodeReader, names: Sequence[str]) -> list[Process]:
    """Returns those of the named jobs and batches that are active, with the batches' jobs."""
    from maxwell.config.batches import split_member_name

    if len(names) == 1 and not (job := node.process(names[0]).info()).batch:
        return [job] if job.outcome is None else []
    wanted = set(names)
    return [
        job
        for job in node.processes()
        if wanted & {job.name, job.qualified_name, split_member_name(job.name)[0]}
    ]


def _pause_text(job: Process, paused_count: int) -> str:
    from maxwell.views.limit_advice import fund_command

    name, command = job.name, fund_command(job.name, job.pause_reserve_credits)
    total = f" ({paused_count:,} jobs are paused)" if paused_count > 1 else ""
    if job.paused_by_user:
        return f"{name} is paused; resume it with `maxwell resume {name}`{total}"
    return f"{name} ran out of credits and is paused; resume it with `{command}`{total}"
