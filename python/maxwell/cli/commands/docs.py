"""`maxwell docs`: displays the bundled manual."""

from __future__ import annotations

import re
from importlib.resources import files
from pathlib import Path

import click

from maxwell.cli.options.output_flags import common_options
from maxwell.cli.ui.console import print_data, stdout_console
from maxwell.errors import ConfigError, choices_hint


@click.command()
@click.argument("page", required=False)
@click.option("--path", is_flag=True, help="Print the path of PAGE, or of the manual's directory.")
@common_options
def command(*, page: str | None, path: bool) -> int:
    """Show a page of the manual, such as fleet-file. Without PAGE, list all pages."""
    root = Path(str(files("maxwell"))).joinpath("docs")
    if page is None:
        if path:
            click.echo(str(root))
            return 0
        for name, file in pages(root).items():
            click.echo(f"{name:36} {title(file)}")
        return 0
    file = find(page, root)
    if path:
        click.echo(str(file))
        return 0
    text = file.read_text(encoding="utf-8")
    if stdout_console().is_terminal:
        from rich.markdown import Markdown

        print_data(Markdown(text))
    else:
        click.echo(text, nl=False)
    return 0


def pages(root: Path) -> dict[str, Path]:
    """Maps page names such as `reference/fleet-file` to their files, in the order of index.md."""
    index = (root / "index.md").read_text(encoding="utf-8")
    return {name: root / f"{name}.md" for name in re.findall(r"\]\(([\w/-]+)\.md\)", index)}


def title(file: Path) -> str:
    """Returns a page's heading."""
    with file.open(encoding="utf-8") as lines:
        return next((line[2:].strip() for line in lines if line.startswith("# ")), file.stem)


def find(query: str, root: Path) -> Path:
    """Returns the file of a manual page.

    The name may omit the `docs/` prefix, the subdirectory and the `.md` suffix.

    Raises:
        ConfigError: MX1019 if the name is unknown or ambiguous.
    """
    known = pages(root)
    name = query.removeprefix("docs/").removesuffix(".md")
    if name not in known:
        base = _base_name(name)
        matches = [page for page in known if _base_name(page) == base]
        if not matches:
            hint = choices_hint(name, list(dict.fromkeys(map(_base_name, known))))
            raise ConfigError(f"unknown manual page: {query!r}", code="MX1019", hint=hint)
        if len(matches) > 1:
            hint = f"use one of: {', '.join(matches)}"
            raise ConfigError(f"ambiguous page name: {query!r}", code="MX1019", hint=hint)
        name = matches[0]
    return known[name]


def _base_name(page: str) -> str:
    return page.rpartition("/")[2]
