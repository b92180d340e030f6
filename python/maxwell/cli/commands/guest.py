"""`maxwell guest`: runs the agent, which implements it in `crates/agent/src/guest_cli.rs`."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path
from typing import Final

import click

from maxwell.cli.options.output_flags import Settings, common_options
from maxwell.errors import NodeError
from maxwell.runtimes.command.guest_environment import AGENT_PROGRAM

_HELP: Final = Path(__file__).with_name("guest_help.txt").read_text("utf-8")
"""The agent is compiled with the same text."""


@click.command(
    # Click does not wrap a paragraph whose first line is a backspace.
    help=_HELP.replace("\n\n", "\n\n\b\n"),
    context_settings={"ignore_unknown_options": True, "allow_interspersed_args": False},
)
@click.argument("words", metavar="COMMAND [ARGS]...", nargs=-1, type=click.UNPROCESSED)
@common_options
@click.pass_obj
def command(settings: Settings, *, words: tuple[str, ...]) -> int:
    argv = ["maxwell", "guest", *words]
    try:
        if settings.is_program:
            os.execv(AGENT_PROGRAM, argv)  # noqa: S606 - Maxwell's own program
        return subprocess.call(argv, executable=AGENT_PROGRAM)  # noqa: S603 - the same
    except OSError as error:
        raise NodeError(
            f"failed to run {AGENT_PROGRAM}: {error.strerror}",
            code="MX2006",
            hint="reinstall Maxwell, or run `make build` in a checkout",
        ) from error
