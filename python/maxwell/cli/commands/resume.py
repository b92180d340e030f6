"""`maxwell resume`: lets paused jobs continue, and runs whatever is unfinished of a batch.

A single job, or a batch that is still running, is only unpaused. A batch that has ended gets a
*next run*, a new submission that `RunStarter` builds. Only then can its options change.

Without `--run`, the node is the daemon. With it, the node is the run directory's private one. This
command starts that node, unless another command is running it already (`is_shared`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from maxwell.cli import EXIT_INTERRUPTED
from maxwell.cli.daemon_connection import (
    batch_name,
    batch_run,
    batch_run_option,
    complete_node_process,
    connect,
    for_each,
    json_option,
    node_option,
    print_names,
)
from maxwell.cli.options.help_layout import Command, Option
from maxwell.cli.options.image_cache import image_cache_option
from maxwell.cli.options.job import (
    given_flags,
    job_flags,
    pick_options,
    solved_min_option,
    tasks_max_option,
)
from maxwell.cli.options.output_flags import Settings, common_options
from maxwell.cli.run_starter import (
    RunStarter,
    new_agent_option,
    reject_image_cache_max,
    wait_option,
)
from maxwell.config.job_options import BATCHES, HEADINGS

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell.client.sync import SyncNode
    from maxwell.records.api.models import Process


@click.command(cls=Command, headings=HEADINGS)
@click.argument("names", metavar="[NAME]...", nargs=-1, shell_complete=complete_node_process)
@click.option(
    "--tasks",
    cls=Option,
    heading=BATCHES,
    metavar="FILE",
    help="Add the new rows of this task list to the batch. Earlier rows may change only in "
    "judge-only columns, and with --judge.",
)
@tasks_max_option
@solved_min_option
@pick_options
@new_agent_option
@job_flags("retry")
@image_cache_option
@wait_option
@json_option
@batch_run_option
@node_option
@common_options
@click.pass_obj
def command(
    settings: Settings,
    *,
    names: tuple[str, ...],
    image_cache_max: str | None,
    wait: bool,
    json: bool,
    run: Path | None,
    node: str | None,
    **options: Any,  # noqa: ANN401 - `ResumeTerms` has the types
) -> int:
    """Continue a batch, replace its judge, or resume paused jobs.

    For a job, returns once it can run. One that is out of credits or at a limit needs `maxwell
    fund`. The options of limits, variables and tasks apply only to batches.

    A batch gives no failed or rejected attempt another try. With --judge, or if the judge's code
    has changed, it first judges the kept attempts again. It keeps every option that you omit, but
    --tasks-max only with --judge, and takes keys from this shell. --total-spend-max includes what
    it has already spent. --run implies --wait, and needs no NAME.

    \b
    Examples:
      maxwell resume eval --total-spend-max 100USD --wait
      maxwell resume eval --judge 'grep -qxF -- {answer}'
      maxwell resume eval --run runs/eval --tasks more.csv
    """  # noqa: D301 - click's no-rewrap marker needs a non-raw string
    from maxwell.batch.views.threshold import check_takes_threshold
    from maxwell.client.next_run import check_takes_options

    names = names or (batch_name(run, node),)
    waits = wait or run is not None
    starter = RunStarter("resume", options, settings, wait=waits)
    flags = given_flags(click.get_current_context(), options)
    codes: list[int] = []  # The exit code of each batch so far. Ctrl-C in one skips the others.

    def resume(name: str) -> Process:
        if EXIT_INTERRUPTED in codes:
            raise KeyboardInterrupt
        status = client.process(name).info()
        # When we wait, `--solved-min` only decides our exit code, so a running batch accepts it.
        applies_threshold = bool(status.batch) and waits
        changes = [flag for flag in flags if not (applies_threshold and flag == "--solved-min")]
        check_takes_options(status, client.address, changes)
        if not status.batch:
            check_takes_options(status, client.address, ["--wait"] if wait else [])
            return client.process(name).resume()
        if options["solved_min"] is not None and options["pick"] is None:
            check_takes_threshold(status)
        codes.append(_resume_batch(client, status, starter, may_submit=not is_shared))
        return client.process(name).info() if json else status

    # A finished run with nothing left to do is reported without starting its private node.
    may_be_idle = node is None and image_cache_max is None and len(names) == 1
    if run is not None and may_be_idle and (idle := starter.finish_if_idle(run, names[0])):
        status, code = idle
        if json:
            print_names([status], json=True)
        return code
    saved = None if run is None else batch_run(run, node, settings)
    is_shared = saved is not None and saved.is_running()
    if saved is None or is_shared:
        reject_image_cache_max(image_cache_max)
    if saved is None:
        connection = connect(node)
    elif is_shared:
        connection = saved.connect()
    else:
        connection = saved.running(image_cache_max=image_cache_max)
    with connection as client:
        resumed, code = for_each(names, resume)
    if json or not waits:
        print_names(resumed, json=json)
    return code or max(codes, default=0)


def _resume_batch(
    client: SyncNode, status: Process, starter: RunStarter, *, may_submit: bool
) -> int:
    """Unpauses a batch, or submits its next run if it has ended. Returns the exit code.

    If a grant pays for the batch and this client lacks its token, the batch is only unpaused.
    `may_submit` is False for another command's private node, which stops when its batch ends.
    """
    from maxwell.client import requests
    from maxwell.client.next_run import lacks_grant
    from maxwell.errors import NodeError

    name = status.name
    is_foreign = lacks_grant(status, client.address)
    note = f"{name} continues" if status.paused_by_user else f"{name} is still running"
    if status.outcome is None or is_foreign:
        status = client.ask(requests.resume(name, only_unpause=True))
    if status.outcome is None:
        return starter.follow(client, status, note)
    if is_foreign:
        note = f"{name} belongs to a grant, and can now be resumed with that in MAXWELL_GRANT"
        return starter.follow(client, status, note)
    if not may_submit:
        raise NodeError(f"batch {name!r} is being saved", code="MX2005", hint="try again shortly")
    return starter.start(client, status)
