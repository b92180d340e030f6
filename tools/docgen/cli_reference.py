"""Renders subcommand help and error codes as Markdown."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import click

from maxwell.cli.app import SUBCOMMAND_GROUPS, program
from maxwell.error_catalog import EXPLANATIONS

if TYPE_CHECKING:
    from collections.abc import Iterator

HELP_WIDTH: Final = 100
"""A fixed width keeps the output independent of the terminal."""


def error_codes() -> Iterator[str]:
    """Yields a table of every error code."""
    yield "| Code | Meaning |"
    yield "|---|---|"
    for code, text in EXPLANATIONS.items():
        yield "| `{}` | {} |".format(code, " ".join(text.split()).replace("|", "\\|"))


def subcommands() -> Iterator[str]:
    """Yields an index of the subcommands by task, followed by the help of each."""
    yield "| Task | Subcommands |"
    yield "|---|---|"
    root = click.Context(program, info_name="maxwell", terminal_width=HELP_WIDTH, show_default=True)
    listed = program.list_commands(root)
    for heading, group in SUBCOMMAND_GROUPS.items():
        names = [name for name in group if name in listed]
        yield f"| {heading} | {', '.join(f'[{name}](#maxwell-{name})' for name in names)} |"
    for name in listed:
        yield from _help(program, name, root)


def _help(group: click.Group, name: str, parent: click.Context) -> Iterator[str]:
    """Yields the help of a subcommand and of the subcommands nested in it."""
    command = group.get_command(parent, name)
    assert command is not None
    if command.hidden:
        return
    context = click.Context(command, info_name=name, parent=parent, help_option_names=[])
    level = "###" if group is program else "####"
    yield from ("", f"{level} {context.command_path}", "", "```text")
    yield from command.get_help(context).splitlines()
    yield "```"
    if isinstance(command, click.Group):
        for child in command.list_commands(context):
            yield from _help(command, child, context)
