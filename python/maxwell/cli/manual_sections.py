"""Expands generated sections in manual pages, for Sphinx and `maxwell docs`.

The directives are `{maxwell-errors}` (error codes), `{maxwell-cli}` (subcommand help),
`{maxwell-schema}` (report.json keys) and `{maxwell-bench} NAME` (benchmark results).
"""

from __future__ import annotations

import json
import re
from importlib.resources import files
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, cast

import click

from maxwell.cli.benchmark_tables import render_benchmark

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

SCHEMA: Final = Path(str(files("maxwell"))).joinpath("docs/reference/report.schema.json")
_DIRECTIVE: Final = re.compile(r"^```\{([a-z-]+)\}[ ]?(.*?)\n(.*?)^```$", re.MULTILINE | re.DOTALL)


def page_text(file: Path) -> str:
    """Returns a manual page as plain Markdown, with Sphinx directives expanded."""

    def plain(match: re.Match[str]) -> str:
        name, argument, body = match.groups()
        if name in GENERATED:
            return "\n".join(GENERATED[name](*argument.split())).rstrip()
        if name == "include":
            return page_text(file.parent / argument).rstrip()
        if name == "image":
            caption = re.search(r"^:alt: (.*)$", body, re.MULTILINE)
            return f"![{caption[1] if caption else argument}]({argument})"
        return body.rstrip() if name == "note" else match[0]

    return _DIRECTIVE.sub(plain, file.read_text(encoding="utf-8"))


def error_codes() -> Iterator[str]:
    """Yields a definition list of every error code."""
    from maxwell.error_catalog import EXPLANATIONS

    for code, text in EXPLANATIONS.items():
        yield f"`{code}`"
        yield f": {text}"
        yield ""


def command_line() -> Iterator[str]:
    """Yields the help text of every subcommand."""
    from maxwell.cli.app import SUBCOMMANDS, program

    for name in SUBCOMMANDS:
        context = click.Context(program, info_name="maxwell")
        command = program.get_command(context, name)
        assert command is not None
        yield from _help(command, name, context)


def _help(command: click.Command, name: str, parent: click.Context) -> Iterator[str]:
    """Yields the help text of a command and its subcommands."""
    context = click.Context(command, info_name=name, parent=parent)
    yield f"**{context.command_path}**"
    yield ""
    yield "```text"
    yield from command.get_help(context).splitlines()
    yield "```"
    yield ""
    if isinstance(command, click.Group):
        for child_name, subcommand in command.commands.items():
            yield from _help(subcommand, child_name, context)


def report_schema() -> Iterator[str]:
    """Yields a table of keys for each object of report.json."""
    schema = cast("dict[str, Any]", json.loads(SCHEMA.read_text(encoding="utf-8")))
    yield from _keys("The report", schema)
    for key in ("energy_uj", "setup_uj", "credits", "model"):
        yield from _keys(f"`{key}`", schema["properties"][key])
    yield from _keys("One of `cells`", schema["$defs"]["cell"])
    yield from _keys("One of `processes`", schema["$defs"]["process"])
    yield from _keys("One of their `models`", schema["$defs"]["model_calls"])


def _keys(title: str, schema: Mapping[str, Any]) -> Iterator[str]:
    """Yields a Markdown table of a JSON Schema object's properties."""
    yield f"**{title}**"
    yield ""
    yield "| key | type | meaning |"
    yield "|---|---|---|"
    for key, value in schema["properties"].items():
        yield f"| `{key}` | {_type(value)} | {value.get('description', '')} |"
    yield ""


def _type(value: Mapping[str, Any]) -> str:
    """Returns a readable name for a JSON Schema property's type."""
    reference = str(value.get("$ref", ""))
    if reference.endswith("decimal"):
        return "decimal string"
    if "const" in value or "enum" in value:
        return "text"
    kind = value.get("type", "")
    names = {"string": "text", "integer": "count", "boolean": "true/false", "array": "list"}
    kinds = cast("list[str]", kind) if isinstance(kind, list) else [str(kind)]
    return " or ".join(names.get(one, one) for one in kinds)


GENERATED: Final[Mapping[str, Callable[..., Iterator[str]]]] = {
    "maxwell-bench": render_benchmark,
    "maxwell-errors": error_codes,
    "maxwell-cli": command_line,
    "maxwell-schema": report_schema,
}
"""Maps each directive to a generator that takes the directive's arguments."""
