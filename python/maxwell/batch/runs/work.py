"""What the command line and the Python API share in reading inputs and continuing a batch."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Any

from maxwell.config.env_file import files_to_mask
from maxwell.config.job_rules import is_enabled
from maxwell.errors import ConfigError
from maxwell.units import format_count

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from maxwell.client.sync import SyncNode
    from maxwell.records.api.models import Process, Submission
    from maxwell.records.task_results import Command


def split_inputs(texts: Sequence[str]) -> tuple[str | None, dict[str, str]]:
    """Parses the `--input` options.

    Returns the file to use as stdin, if any, and a map from each path inside the job to the local
    file that provides it.
    """
    files: dict[str, str] = {}
    streams: list[str] = []
    for text in texts:
        file, colon, guest = text.rpartition(":")
        if colon and guest.startswith("/"):
            if guest in files:
                raise ConfigError(f"--input: duplicate guest path {guest}", code="MX1019")
            files[guest] = file
        else:
            streams.append(text if text.startswith("cache:") else os.path.abspath(text))
    if len(streams) > 1:
        raise ConfigError(
            "--input: only one file can be standard input; pass other files as FILE:/guest/path",
            code="MX1019",
        )
    return (streams[0] if streams else None), files


def next_submission(
    node: SyncNode,
    command: Command,
    status: Process,
    terms: Mapping[str, Any],
    env_files: Sequence[str],
    *,
    on_warning: Callable[[str], None],
) -> Submission | None:
    """Returns a finished batch's next run, or None if its status shows that nothing would run."""
    from maxwell.client.next_run import NextRunRequest

    request = NextRunRequest(command, status, terms)
    if not request.may_have_work():
        return None
    kept = node.ask(request.kept_submission())
    work = request.submission(kept, node.address, on_warning, inherits=True)
    process = work.process or {}
    if node.address.socket and is_enabled(process, "confine"):
        directory = os.path.join(work.folder, str(process.get("folder")))
        masks = files_to_mask(env_files, directory)
        work.masked_files = list(dict.fromkeys([*work.masked_files, *masks]))
    return work


def describe_idle(command: Command, status: Process) -> str:
    """Explains why a `resume` or a `retry` has nothing to run."""
    from maxwell.batch.views.advice import row_noun
    from maxwell.views.pilot_limit import pilot_option

    name, batch = status.name, status.batch
    assert batch, "BUG: not a batch"
    nothing = f"nothing to {command}"
    is_decided = batch.pick is not None and batch.pick.is_decided
    if batch.succeeded == batch.count:
        text = f"every task of {name} is solved; {nothing}"
    elif (batch.skipped and not batch.omitted) or (batch.omitted and is_decided):
        text = f"{name} has made its pick, and has {nothing}"
        if batch.skipped:
            text += (
                f"; `maxwell resume {name} --pick none{pilot_option(batch)}` completes the table"
            )
    elif batch.omitted:
        text = f"the pilot of {name} has {nothing}; `maxwell resume {name}` runs the rest"
    else:
        rows = format_count(batch.count, row_noun(batch))
        text = f"{name} has {nothing}; {batch.succeeded:,} of {rows} are solved"
    if batch.has_judge:
        text += f"; to judge it again, run `maxwell resume {name} --judge COMMAND`"
    return text
