"""`maxwell kill`: terminates processes on a node."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from maxwell.cli.daemon_connection import (
    connect,
    for_each,
    json_option,
    names_argument,
    node_option,
    print_names,
)
from maxwell.cli.options.output_flags import common_options
from maxwell.cli.ui.console import print_note

if TYPE_CHECKING:
    from maxwell.records.api.models import Process


@click.command()
@names_argument
@click.option("--reason", metavar="TEXT", help="Exit reason to record, shown by `maxwell why`.")
@json_option
@node_option
@common_options
def command(*, names: tuple[str, ...], reason: str | None, json: bool, node: str | None) -> int:
    """Kill jobs or batches, and refund their remaining balances.

    The name of a batch kills its running jobs and cancels the queued ones. A VM copies its files
    back before it ends; a second kill interrupts that and keeps its disk for `maxwell recover`.

    A job with model calls in flight stops at once, but is listed until their replies are billed.
    """
    with connect(node) as client:
        killed, code = for_each(names, lambda name: client.process(name).kill(reason))
    print_names(killed, json=json)
    if not json and (callers := [job.name for job in killed if _may_await_replies(job)]):
        print_note(
            "maxwell: the replies to any model calls in flight are awaited, to bill their true "
            f"cost; `maxwell wait {' '.join(callers)}` returns after that"
        )
    return code


def _may_await_replies(job: Process) -> bool:
    if job.outcome is not None:
        return False
    if job.batch:  # Its jobs may be on nodes that have yet to learn of the kill.
        return bool(job.models or job.spend_max_microusd or job.batch.total_spend_max_microusd)
    return job.kind == "command" and job.state != "pending" and bool(job.reason) and not job.paused
