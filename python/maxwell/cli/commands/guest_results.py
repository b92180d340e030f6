"""`maxwell guest`: lets a running job report results to its node."""

from __future__ import annotations

import os
import socket
import sys
from typing import TYPE_CHECKING

import click

from maxwell.cli.options.output_flags import Settings, common_options
from maxwell.errors import NodeError

if TYPE_CHECKING:
    from collections.abc import Iterable


@click.group()
@common_options
def command() -> None:
    """Report results to the node from inside a running command."""


@command.command()
@click.argument("lines", metavar="[LINE]...", nargs=-1)
@common_options
@click.pass_obj
def report(settings: Settings, *, lines: tuple[str, ...]) -> int:
    """Report results to earn a reward.

    Each LINE is one result. Without arguments, reads results from standard input.

    \b
    Examples:
      maxwell guest report 2000000000003
      python search.py | maxwell guest report
    """  # noqa: D301 - click's no-rewrap marker needs a non-raw string
    del settings
    # The variable name and size limit are duplicated from the node's result listener, which is slow
    # to import.
    path = os.environ.get("MAXWELL_GUEST")
    if path is None:
        raise NodeError(
            "cannot report results: MAXWELL_GUEST is not set",
            code="MX2006",
            hint="report from a command that has `rewards = [...]` in its fleet file, or that "
            "was submitted with --reward",
        )
    results: Iterable[bytes] = [os.fsencode(line) for line in lines] if lines else sys.stdin.buffer
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as node:
        try:
            node.connect(path)
            for line in results:
                node.send(line.rstrip(b"\r\n")[:_SENT_BYTES_MAX])
        except OSError as error:
            raise NodeError(
                f"failed to send results to the node: {error.strerror}",
                code="MX2006",
                hint="report results before the submitted command exits",
            ) from error
    return 0


_SENT_BYTES_MAX = 4_097
"""The line limit plus one byte, so that the node can detect oversized lines."""
