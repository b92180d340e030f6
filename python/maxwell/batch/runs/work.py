"""Builds submissions as the command line means them: a job gets its caller's environment."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Any, cast

from maxwell.client.submission import submission, with_caller_environment
from maxwell.config.env_file import files_to_mask
from maxwell.config.job_rules import is_enabled, requests_vm
from maxwell.errors import ConfigError
from maxwell.records.api.node_address import PRIVATE_NODE
from maxwell.units import format_count

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence

    from maxwell.client.submission import Terms
    from maxwell.client.sync import SyncNode
    from maxwell.records.api.models import Process, Submission
    from maxwell.records.api.node_address import Address
    from maxwell.records.task_results import Command, TaskList


def with_task_list(
    target: str, terms: Terms, assigned: Iterable[str], on_warning: Callable[[str], None]
) -> tuple[str, Terms]:
    """Reads the `tasks` of a job. Only the variables that are `assigned` can have placeholders."""
    from maxwell.client.task_lists.reader import judge_only_files, read_task_list, respelled_job

    words = [target, *terms.get("args", ())]
    hidden = terms.get("judge_only", ())
    terms["judge_only"] = (*hidden, *_split_columns(hidden, ()))  # The columns are unknown yet.
    terms["judge_only_files"] = judge_only_files(terms)
    tasks = read_task_list(words, terms, on_warning, assigned)
    (target, *args), terms = respelled_job(words, terms, tasks)
    terms.update({"tasks": tasks, "args": args})
    terms["judge_only"] = _split_columns(hidden, tasks.columns)
    terms["reveal"] = _split_columns(terms.get("reveal", ()), tasks.columns)
    return target, terms


def _split_columns(texts: Sequence[str], columns: Sequence[str]) -> tuple[str, ...]:
    """Splits `a,b` into two names, unless a column has that name."""
    names: list[str] = []
    for text in texts:
        names += [text] if text in columns else map(str.strip, text.split(","))
    return tuple(names)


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


def command_submission(
    words: list[str],
    terms: Terms,
    env_files: Sequence[str],
    address: Address,
    on_note: Callable[[str], None],
) -> Submission:
    """Checks a command, and gives it the caller's environment. `env_files` are hidden from it."""
    from maxwell.config.schema import ENTRY_POINT

    terms["confine"] = is_enabled(terms, "confine")
    directory = os.fspath(terms.get("cwd") or "") or None
    if address.socket:  # A remote node has other programs and files.
        from maxwell.runtimes.command.program_check import check_program

        is_known = not requests_vm(terms)  # A VM looks the program up in its image.
        if (tasks := cast("TaskList | None", terms.get("tasks"))) is not None:
            from maxwell.client.task_lists.reader import make_base_directory
            from maxwell.config.tasks import task_template

            template = task_template(tasks.columns, terms.get("escalate"))
            is_relative = "/" in words[0] and not os.path.isabs(words[0])
            is_known &= not template.is_in(f"{directory}/{words[0]}" if is_relative else words[0])
            directory = make_base_directory(tasks, terms) or None
        if directory is not None and not os.path.isdir(directory):
            raise ConfigError(f"--workdir: no such directory: {directory}", code="MX1015")
        if is_known:
            check_program(words[0], {**os.environ, **(terms.get("env") or {})}, directory)
        if terms["confine"]:
            terms["masked_files"] = files_to_mask(env_files, directory or ".")
    # A loopback port can be a tunnel, so a sandbox's provider keys go only through a socket.
    if address.socket or not terms["confine"]:
        # A private node inherits the keys anyway, but a resume requires only those submitted.
        is_private_batch = address == PRIVATE_NODE and terms.get("tasks") is not None
        terms = with_caller_environment(terms, address, sends_keys=is_private_batch)
    if terms.get("image") and (*words, *terms.get("args", ())) == ENTRY_POINT:
        words = []  # The node names the job after its image.
    work = submission(words, terms, is_away=address.is_remote)
    venv = os.environ.get("VIRTUAL_ENV")
    if venv and work.carry and not (requests_vm(terms) or (work.carried and work.carried.venv)):
        on_note(f"{venv} is not carried, so jobs use each node's Python packages")
    return work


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
