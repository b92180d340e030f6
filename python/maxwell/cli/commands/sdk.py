"""`maxwell sdk`: prints the directory of the guest C headers."""

from __future__ import annotations

from importlib.resources import files

import click

from maxwell.cli.options.output_flags import common_options


@click.command()
@common_options
def command() -> int:
    """Print the directory of the C headers for Wasm guests.

    Add this directory to the include path to compile a guest that uses "maxwell.h". See `maxwell
    docs wasm-guests`.

    \b
    Examples:
      python -m ziglang cc -target wasm32-wasi -I "$(maxwell sdk)" a.c -o a.wasm
    """  # noqa: D301 - click's no-rewrap marker needs a non-raw string
    click.echo(str(files("maxwell").joinpath("sdk")))
    return 0
