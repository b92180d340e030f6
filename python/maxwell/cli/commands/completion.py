"""`maxwell completion`: prints shell completion scripts."""

from __future__ import annotations

import click
from click.shell_completion import get_completion_class

from maxwell.cli.options.output_flags import common_options


@click.command()
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
@common_options
def command(*, shell: str) -> int:
    """Print a shell completion script.

    \b
      bash   eval "$(maxwell completion bash)"     in ~/.bashrc
      zsh    eval "$(maxwell completion zsh)"      in ~/.zshrc
      fish   maxwell completion fish > ~/.config/fish/completions/maxwell.fish
    """  # noqa: D301 - click's no-rewrap marker needs a non-raw string
    from maxwell.cli.app import program

    kind = get_completion_class(shell)
    assert kind is not None
    click.echo(kind(program, {}, "maxwell", "_MAXWELL_COMPLETE").source())
    return 0
