"""`maxwell retry`: runs a batch's failed and cancelled tasks again."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from maxwell.cli.daemon_connection import (
    batch_name,
    batch_run,
    batch_run_option,
    connect,
    json_option,
    node_option,
)
from maxwell.cli.options.help_layout import Command, Option
from maxwell.cli.options.image_cache import image_cache_option
from maxwell.cli.options.job import job_flags
from maxwell.cli.options.output_flags import Settings, common_options
from maxwell.cli.run_starter import (
    RunStarter,
    new_agent_option,
    reject_image_cache_max,
    wait_option,
)
from maxwell.cli.ui.console import print_json, print_lines
from maxwell.config.job_options import BATCHES, HEADINGS

if TYPE_CHECKING:
    from pathlib import Path


@click.command(cls=Command, headings=HEADINGS)
@click.argument("name", metavar="[BATCH]", required=False)
@click.option(
    "--task",
    cls=Option,
    heading=BATCHES,
    metavar="ID",
    multiple=True,
    help="Run only this task, from the first step: its ID as the summary shows it, or else its "
    "index or job name. Repeatable.",
)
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
    name: str | None,
    task: tuple[str, ...],
    image_cache_max: str | None,
    wait: bool,
    json: bool,
    run: Path | None,
    node: str | None,
    **options: Any,  # noqa: ANN401 - `RetryTerms` has the types
) -> int:
    """Run the failed and cancelled tasks of a batch again.

    A failed task gets an extra try. To continue a batch without any, use `maxwell resume`.

    Tasks that have succeeded are never repeated. The batch keeps its name and every option that
    you omit, whatever default is shown below. --total-spend-max includes what it has already spent.

    A node does not keep keys for a retry, so they come from this shell, as for `maxwell submit`.
    With --run, the batch runs in the foreground, on a private node, and BATCH is optional.

    \b
    Examples:
      maxwell retry eval
      maxwell retry eval --total-spend-max 100USD --wait
    """  # noqa: D301 - click's no-rewrap marker needs a non-raw string
    if wait and json:
        raise click.UsageError(
            "--wait and --json are mutually exclusive; use `maxwell wait --json` afterwards"
        )
    if name is None:
        name = batch_name(run, node)
    waits = wait or run is not None
    starter = RunStarter("retry", options | {"task": task or None}, settings, wait=waits)
    # A finished run with nothing left to do is reported without starting its private node.
    may_be_idle = node is None and image_cache_max is None
    if run is not None and may_be_idle and (idle := starter.finish_if_idle(run, name)):
        if json:
            print_json({"processes": []})
        return idle[1]
    if run is None:
        reject_image_cache_max(image_cache_max)
        connection = connect(node)
    else:
        connection = batch_run(run, node, settings).running(image_cache_max=image_cache_max)
    with connection as client:
        code = starter.start(client, client.process(name).info())
    if json:
        print_json({"processes": starter.started})
    elif not waits:
        print_lines(starter.started)
    return code
