"""Asks the node for what a killed race did not save: exits, charges and the end of the output.

`--resume` asks a shared node. A temporary node is gone by then, so its watchdog runs this module.
"""

from __future__ import annotations

import asyncio
import fcntl
import os
import shlex
import sys
from contextlib import asynccontextmanager, closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.client.aio import connect
from maxwell.client.temporary_node import stop_orphan
from maxwell.errors import ConfigError, NodeError
from maxwell.race.cleanup import clean_up_after
from maxwell.race.journal import Ended, Reported
from maxwell.race.result import RaceResult
from maxwell.race.store import STREAMS, SavedRace, output_sizes
from maxwell.records.api.abridged_text import ELLIPSIS
from maxwell.records.log_files import STDERR, STDOUT
from maxwell.records.output_file_writer import OutputFiles
from maxwell.records.run_directory import RunDirectory
from maxwell.views.status_text import exit_text

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator

    from maxwell.client.aio import AsyncNode
    from maxwell.race.journal import Started
    from maxwell.records.api.models import Process

TIMEOUT_S: Final = 60
_POLL_INTERVAL_S: Final = 0.1


@asynccontextmanager
async def recovery_lock(directory: RunDirectory) -> AsyncGenerator[int]:
    """Waits for the watchdog of a killed race, and yields the lock for the next watchdog to hold.

    The directory's own lock would reject a race that is resumed immediately.
    """
    directory.output.mkdir(exist_ok=True)
    descriptor = os.open(directory.output, os.O_RDONLY | os.O_DIRECTORY)
    try:
        for _ in range(round(2 * TIMEOUT_S / _POLL_INTERVAL_S)):
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                await asyncio.sleep(_POLL_INTERVAL_S)
                continue
            except OSError:
                pass  # The file system has no locks.
            break
        else:
            raise ConfigError(f"another run is writing to {directory.path}", code="MX1018")
        yield descriptor
    finally:
        os.close(descriptor)
        if not directory.earlier_run_ns():
            with suppress(OSError):
                directory.output.rmdir()


async def recover(node: AsyncNode, race: SavedRace) -> str | None:
    """Stops a killed race's jobs and completes its journal; returns a warning, if any."""
    if (footprint := race.result.footprint) is None:
        return None
    problem = await clean_up_after(node, footprint)
    jobs = [job for job in await node.processes(ended=True) if footprint.includes(job)]
    for name, saved in race.trials.items():
        if (attempt := saved.open_attempt) is None:
            continue
        _bill_judges(race, attempt, jobs)
        job = node.process(name)
        try:
            status = await job.info()
            if not (footprint.includes(status) and _ran(status, attempt)):
                continue
            output = [frame async for frame in job.output(follow=False)]
        except NodeError as error:
            if error.code not in ("MX2002", "MX2030", "MX2031"):  # The job or its node is gone.
                raise
            continue
        output = [frame for frame in output if frame[0] in (STDOUT, STDERR)]
        _complete_output(race.directory, attempt, output)
        _end_attempt(race, attempt, status, output)
    race.journal.sync()
    return problem


def _bill_judges(race: SavedRace, attempt: Started, jobs: list[Process]) -> None:
    """Saves the cost of a judged attempt: its command, the judge before that, and later judges."""
    name = attempt.trial.name
    own = sorted((job for job in jobs if job.name in (name, f"{name}-judge")), key=lambda j: j.pid)
    if attempt.trial.judge is None or not own:
        return
    command = max((index for index, job in enumerate(own) if job.name == name), default=len(own))
    bills = (bill for job in own[max(0, command - 1) :] for bill in job.models)
    cost_microusd = attempt.trial.cost_microusd + sum(bill.cost_microusd for bill in bills)
    if cost_microusd > (trial := race.trials[name].result).cost_microusd:
        race.add(Ended(replace(trial, cost_microusd=cost_microusd), needs_score=True))


def _ran(job: Process, attempt: Started) -> bool:
    """Returns False if another command has since used the trial's name and account."""
    trial = attempt.trial
    command = "true" if trial.state == "finished" else trial.command  # Only its judge was due.
    expected = (command, shlex.join(["sh", "-c", command]))
    if job.quoted.endswith(ELLIPSIS):  # An argument that was cut is quoted, even if it was not.
        kept = job.quoted.removesuffix(ELLIPSIS).replace("'", "")
        return any(text.replace("'", "").startswith(kept) for text in expected)
    return job.quoted in ("", *expected)


def _complete_output(
    directory: RunDirectory, attempt: Started, output: list[tuple[int, bytes]]
) -> None:
    name = attempt.trial.name
    sizes = output_sizes(directory, name)
    with closing(OutputFiles(directory)) as files:
        for index, stream in enumerate((STDOUT, STDERR)):
            data = b"".join(data for source, data in output if source == stream)
            stored = max(0, sizes[index] - attempt.output_bytes[index])
            files.write(name, STREAMS[index], data[stored:])


def _end_attempt(
    race: SavedRace, attempt: Started, status: Process, output: list[tuple[int, bytes]]
) -> None:
    before, saved = attempt.trial, race.trials[attempt.trial.name]
    cost_microusd = before.cost_microusd + sum(model.cost_microusd for model in status.models)
    trial = replace(
        saved.result,
        energy_uj=max(saved.result.energy_uj, before.energy_uj + status.used_uj),
        rent_uj=max(saved.result.rent_uj or 0, (before.rent_uj or 0) + status.rent_credits),
        cost_microusd=max(saved.result.cost_microusd, cost_microusd),
        exit_code=status.exit_code,
        cause=status.cause,
        node=status.node or None,
    )
    if status.outcome == "finished" and status.exit_code:
        trial = replace(trial, state="failed", reason=exit_text(status))
    elif status.outcome == "finished":
        trial = replace(trial, state="finished", reason="")
    if trial.judge is None and (values := race.read_values(output)[len(saved.curve) :]):
        race.add(Reported(trial.name, trial.energy_uj, status.energy_uj, values))
    race.add(Ended(trial, needs_score=trial.judge is not None))


async def _rescue(account: str, records: Path, state: Path) -> None:
    """Saves what a temporary node knows, if its race got as far as writing `race.json`."""
    has_started = False
    try:
        directory = RunDirectory(records.parent)
        footprint = RaceResult.load(directory.race).footprint
        if has_started := footprint is not None and footprint.account == account:
            async with asyncio.timeout(TIMEOUT_S), connect(state) as node:
                await recover(node, SavedRace(directory))
    finally:
        stop_orphan(state, records if has_started else None)


def rescue_command(account: str, records: Path) -> list[str]:
    """Returns the command for `LocalNode` to run if the race is killed."""
    return [sys.executable, "-P", "-m", __name__, account, str(records.absolute())]


if __name__ == "__main__":
    asyncio.run(_rescue(sys.argv[1], Path(sys.argv[2]), Path(sys.argv[3])))
