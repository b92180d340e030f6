"""Walks the tree of subcommands."""

from collections.abc import Iterator

import click


def walk_commands(path: str, command: click.Command) -> Iterator[tuple[str, click.Command]]:
    """Yields a command and all that are nested in it, each with its command line."""
    yield path, command
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from walk_commands(f"{path} {name}", command.get_command(context, name))
