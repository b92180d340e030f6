"""`maxwell.run`: a command as `subprocess.run` runs it, on a budget."""

from __future__ import annotations

import asyncio
import os
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, Final, TypeAlias

from maxwell.command import launch
from maxwell.errors import ConfigError
from maxwell.records.folder import RunFolder

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from maxwell.command.confine import Confinement
    from maxwell.observe.report import Report
    from maxwell.records.run import ProcessRecord

Stream: TypeAlias = "int | IO[Any] | None"
"""As `subprocess` takes it: None, a descriptor, a file, `PIPE`, `DEVNULL` or `STDOUT`."""


class CompletedCommand(subprocess.CompletedProcess[Any]):
    """What became of a command: `args`, `returncode`, `stdout` and `stderr` as of `subprocess.run`.

    Attributes:
        bill: what it used and paid, how it ended and why.
        report: the whole run's.
    """

    def __init__(
        self, args: Sequence[str], returncode: int, stdout: object, stderr: object, report: Report
    ) -> None:
        super().__init__(args, returncode, stdout, stderr)
        self.report: Final = report
        self.bill: Final[ProcessRecord] = report.record.processes[0]


def run(
    args: Sequence[str | os.PathLike[str]],
    *,
    budget: str | None = None,
    power: str | None = None,
    duration: str | None = None,
    cells: int | None = None,
    memory_max: str | None = None,
    spend_max: str | None = None,
    energy_max: str | None = None,
    confine: bool = False,
    name: str | None = None,
    out: str | os.PathLike[str] | None = None,
    stdin: Stream = None,
    stdout: Stream = None,
    stderr: Stream = None,
    input: str | bytes | None = None,  # noqa: A002 - as subprocess calls it
    capture_output: bool = False,
    text: bool | None = None,
    encoding: str | None = None,
    errors: str | None = None,
    cwd: str | os.PathLike[str] | None = None,
    env: Mapping[str, str] | None = None,
    check: bool = False,
    _cancelled: threading.Event | None = None,
) -> CompletedCommand:
    """Runs a command with all that it starts, and pays for it from a budget.

        done = maxwell.run(["python", "agent.py"], budget="50 J", capture_output=True, text=True)
        done.stdout, done.returncode, done.bill.energy_uj

    Args:
        args: the program and its arguments; there is no shell.
        budget: energy that it may use, such as `"50 J"`. Without `power` it defaults to
            `energy_max`, else to 10 kJ with `spend_max`, else to 10 J.
        power: power that it may draw instead, such as `"10 W"`.
        duration: when it is ended at the latest, such as `"75 s"`.
        cells: how many cores it may use; all when None.
        memory_max: memory that all of it may hold together.
        spend_max: what its model calls may cost, such as `"0.50 USD"`; no limit when None. Their
            joules are paid from `budget` if one is given.
        energy_max: limit on everything it pays for, model calls included, also under `power`.
        confine: whether it sees no more than its working folder and the system, and has no
            network but model calls: for code that somebody else, or a model, wrote. Of the
            environment it gets all of `env`, so that `{**os.environ}` hands over every secret of
            yours, or without `env` PATH, LANG and TERM.
        name: of the process in the report.
        out: folder for the run's report, events and receipts.
        stdin: as of `subprocess.run`, and so are those that follow.
        stdout: see there.
        stderr: see there.
        input: see there.
        capture_output: see there.
        text: see there.
        encoding: see there.
        errors: see there.
        cwd: see there.
        env: see there.
        check: see there.

    Returns:
        What became of it. The return code is its own, negative for a signal; 120 when it was broke,
        124 at the end of `duration`, 137 when it held too much memory.

    Raises:
        ConfigError: an argument makes no sense, or the command cannot be executed.
        subprocess.CalledProcessError: with `check`, when the return code is not 0.
    """
    argv = tuple(os.fspath(word) for word in ([args] if isinstance(args, str) else args))
    if not argv:
        raise ConfigError("no command", hint='such as maxwell.run(["python", "agent.py"])')
    if capture_output:
        if stdout is not None or stderr is not None:
            raise ConfigError("capture_output goes without stdout and stderr")
        stdout = stderr = subprocess.PIPE
    if input is not None:
        if stdin is not None:
            raise ConfigError("input goes without stdin")
        stdin = subprocess.PIPE
    given = {"budget": budget, "power": power, "duration": duration, "cells": cells}
    codec = (encoding or "utf-8", errors or "strict") if text or encoding or errors else None
    with ExitStack() as stack:
        folder = None
        if out is not None:
            folder = stack.enter_context(RunFolder(Path(out)))
        ended = launch.run_command(
            launch.Command(
                argv=argv,
                node={key: value for key, value in given.items() if value is not None},
                name=name,
                memory_max=memory_max,
                spend_max=spend_max,
                energy_max=energy_max,
                confinement=_confinement(env, out) if confine else None,
                environ=None if env is None else dict(env),
                cwd=None if cwd is None else os.fspath(cwd),
                out=None if folder is None else folder.path,
            ),
            streams=(stdin, stdout, stderr),
            written=_encoded(input, codec),
            cancelled=_cancelled,
            on_start=None if folder is None else folder.clear,
        )
        if folder is not None:
            ended.report.save(folder.path)
    printed, complained = (_decoded(data, codec) for data in ended.output)
    done = CompletedCommand(argv, ended.returncode, printed, complained, ended.report)
    if check:
        done.check_returncode()
    return done


def _confinement(env: Mapping[str, str] | None, out: str | os.PathLike[str] | None) -> Confinement:
    from maxwell.command.confine import Confinement

    kept = () if out is None else (os.path.abspath(out),)
    return Confinement(env=tuple(env or ()), kept=kept)


def _encoded(data: str | bytes | None, codec: tuple[str, str] | None) -> bytes | None:
    return data.encode(*(codec or ("utf-8", "strict"))) if isinstance(data, str) else data


def _decoded(data: bytes | None, codec: tuple[str, str] | None) -> str | bytes | None:
    """Returns what was read as `subprocess` does: with `text`, lines end in a line feed."""
    if data is None or codec is None:
        return data
    return data.decode(*codec).replace("\r\n", "\n").replace("\r", "\n")


async def run_async(args: Sequence[str | os.PathLike[str]], **options: Any) -> CompletedCommand:  # noqa: ANN401
    """Does what `run` does without blocking the event loop; cancelling it ends the command.

    Args:
        args: the program and its arguments.
        options: as of `run`.
    """
    cancelled = threading.Event()
    # A thread of its own: many agents at once do not wait for each other.
    pool = ThreadPoolExecutor(1, thread_name_prefix="maxwell-run")
    call = partial(run, args, _cancelled=cancelled, **options)
    running = asyncio.get_running_loop().run_in_executor(pool, call)
    pool.shutdown(wait=False)
    try:
        return await asyncio.shield(running)
    except asyncio.CancelledError:
        cancelled.set()
        await asyncio.wait({running})
        running.exception()
        raise
