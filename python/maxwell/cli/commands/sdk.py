"""`maxwell sdk`: prints the directory of the guest C headers."""

from __future__ import annotations

from importlib.resources import files

import click

from maxwell.cli.options.output_flags import Settings, common_options


@click.command()
@common_options
@click.pass_obj
def command(settings: Settings) -> int:
    """Print the folder of the C headers for guests.

    `python -m ziglang cc -target wasm32-wasi -I "$(maxwell sdk)" agent.c -o agent.wasm` compiles a
    guest that includes "maxwell.h". `maxwell docs write-a-guest-in-c` says more.
    """
    del settings
    click.echo(str(files("maxwell").joinpath("sdk")))
    return 0
