"""`maxwell docs`: displays the bundled manual."""

from __future__ import annotations

from importlib.resources import files
from pathlib import Path
from typing import Final

import click

from maxwell.cli.options.output_flags import Settings, common_options
from maxwell.cli.ui.console import print_data, stdout_console
from maxwell.errors import ConfigError, choices_hint

SECTIONS: Final = (
    "tutorial", "how-to", "reference", "concepts", "operations", "measurements", "experiments",
)  # fmt: skip
"""User-facing sections in display order. Contributor pages are listed last."""

MOVED: Final = {
    "audit-a-run": ("how-to/read-and-audit-a-run", "Audit"),
    "read-a-run": ("how-to/read-and-audit-a-run", ""),
    "follow-a-temperature": ("operations/running", "Let prices follow a temperature"),
    "run-heat-nodes": ("operations/running", "Run heat nodes on this machine"),
    "auction": ("concepts/economy", "The auction"),
    "rent-and-death": ("concepts/economy", "Rent and death"),
    "erasure": ("concepts/economy", "Erasing memory"),
    "conservation": ("concepts/economy", "Conservation"),
    "proof-of-inference": ("concepts/proofs", ""),
    "report": ("reference/run-files", "report.json"),
    "events": ("reference/run-files", "events.jsonl"),
    "exit-codes": ("reference/command-line", "Exit codes"),
    "error-codes": ("reference/command-line", "Error codes"),
}
"""Redirects from old page names to their current page and section."""


@click.command()
@click.argument("page", required=False)
@click.option("--path", is_flag=True, help="Print where the page is; without PAGE, the folder.")
@common_options
@click.pass_obj
def command(settings: Settings, *, page: str | None, path: bool) -> int:
    """Show a PAGE of the manual, such as fleet-file; without one, list all."""
    del settings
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
    from maxwell.cli.manual_sections import page_text

    text = section(page_text(file), MOVED.get(_base_name(page), ("", ""))[1])
    if stdout_console().is_terminal:
        from rich.markdown import Markdown

        print_data(Markdown(text))
    else:
        click.echo(text, nl=False)
    return 0


def pages(root: Path) -> dict[str, Path]:
    """Maps page names such as `reference/fleet-file` to their files, in display order."""
    found = {file.relative_to(root).with_suffix("").as_posix(): file for file in root.rglob("*.md")}
    order = {section: index for index, section in enumerate(SECTIONS)}
    names = [name for name in found if name.count("/") <= 1 and not name.endswith("index")]
    names.sort(key=lambda name: (order.get(name.partition("/")[0], len(order)), name))
    return {name: found[name] for name in names}


def title(file: Path) -> str:
    """Returns a page's heading."""
    with file.open(encoding="utf-8") as lines:
        return next((line[2:].strip() for line in lines if line.startswith("# ")), file.stem)


def find(query: str, root: Path) -> Path:
    """Finds a page by path or base name; `docs/` and `.md` are optional.

    Raises:
        ConfigError: MX1019 if the name is unknown or ambiguous.
    """
    known = pages(root)
    name = query.removeprefix("docs/").removesuffix(".md")
    if name in known:
        return known[name]
    if _base_name(query) in MOVED:
        return known[MOVED[_base_name(query)][0]]
    matches = [candidate for candidate in known if candidate.rpartition("/")[2] == name]
    if len(matches) == 1:
        return known[matches[0]]
    raise ConfigError(
        f"several pages are named {name!r}" if matches else f"no such page: {query!r}",
        code="MX1019",
        hint="choose one: " + ", ".join(matches)
        if matches
        else choices_hint(name, [candidate.rpartition("/")[2] for candidate in known]),
    )


def section(text: str, heading: str) -> str:
    """Extracts a level-2 section, or returns the whole page if `heading` is empty."""
    if not heading:
        return text
    start = text.index(f"\n## {heading}\n") + 1
    end = text.find("\n## ", start)
    return text[start:] if end < 0 else text[start : end + 1]


def _base_name(query: str) -> str:
    """Returns a page name without its directory and `.md` suffix."""
    return query.removesuffix(".md").rpartition("/")[2]
