"""Output and verbosity options shared by all subcommands."""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import dataclass

import click


@dataclass
class Settings:
    """Values of the common options for one CLI invocation."""

    quiet: bool = False
    """Whether to print only data, errors and warnings."""
    verbose: int = 0
    """Log verbosity: 1 for INFO, 2 for DEBUG."""
    progress: bool = True
    """Whether to show live progress."""
    debug: bool = False
    """Whether to print tracebacks for errors."""
    is_program: bool = False
    """Whether the CLI has the interpreter to itself, rather than being called from Python."""
    on_interrupt: Callable[[], None] | None = None
    """Called from the signal handler when the command begins to kill the jobs that it awaits."""

    @classmethod
    def from_environment(cls) -> Settings:
        """Reads the settings from `MAXWELL_DEBUG`, `MAXWELL_QUIET` and `MAXWELL_NO_PROGRESS`.

        Any non-empty value counts as true.
        """
        return cls(
            quiet=bool(os.environ.get("MAXWELL_QUIET")),
            progress=not os.environ.get("MAXWELL_NO_PROGRESS"),
            debug=bool(os.environ.get("MAXWELL_DEBUG")),
        )


def common_options[Command: Callable[..., object]](command: Command) -> Command:
    """Adds the `Settings` options to a click command."""
    for option in (
        click.option(
            "--debug", is_flag=True, expose_value=False, callback=_set("debug", True),
            help="Show the traceback of an error.",
        ),
        click.option(
            "--no-progress", is_flag=True, expose_value=False, callback=_set("progress", False),
            help="Hide progress output.",
        ),
        click.option(
            "-v", "--verbose", count=True, expose_value=False, callback=_add_verbosity,
            help="Show details and logs; -vv adds debug logs.", show_default=False,
        ),
        click.option(
            "-q", "--quiet", is_flag=True, expose_value=False, callback=_set("quiet", True),
            help="Print only data, warnings and errors.",
        ),
    ):  # fmt: skip
        command = option(command)
    return command


def _set(name: str, value: bool) -> Callable[[click.Context, click.Parameter, bool], None]:
    """Returns a click callback that sets a `Settings` attribute if its flag is given."""

    def callback(context: click.Context, parameter: click.Parameter, is_set: bool) -> None:
        del parameter
        if is_set:
            setattr(context.ensure_object(Settings), name, value)

    return callback


def _add_verbosity(context: click.Context, parameter: click.Parameter, count: int) -> None:
    """Sums `-v` flags given before and after the subcommand."""
    del parameter
    context.ensure_object(Settings).verbose += count
