"""Checks the manual's links, Markdown rendering and fleet file examples."""

from __future__ import annotations

import re
import tomllib
from decimal import Decimal
from pathlib import Path

from cli.conftest import REPOSITORY
from cli.shell import blocks
from maxwell.config import parse_fleet
from maxwell.config.table_reader import Source

DOCS = REPOSITORY / "docs"
PAGES = sorted(
    page for page in [*DOCS.rglob("*.md"), *REPOSITORY.glob("*.md")] if "_build" not in page.parts
)


def test_links_are_plain_markdown_and_resolve() -> None:
    links: list[tuple[Path, str]] = []
    for page in PAGES:
        text = re.sub(r"```.*?```", "", page.read_text(encoding="utf-8"), flags=re.DOTALL)
        assert "{doc}" not in text, page
        links += [(page, target) for target in re.findall(r"\]\(([^)#]+)(?:#[^)]*)?\)", text)]
    local = [(page, target) for page, target in links if not target.startswith("http")]
    assert len(local) > 20
    assert [(p.name, target) for p, target in local if not (p.parent / target).exists()] == []


def test_no_formula_is_broken_into_a_list() -> None:
    """A wrapped line that begins with a plus sign is a list item to Markdown."""
    for page in PAGES:
        text = re.sub(r"```.*?```", "", page.read_text(encoding="utf-8"), flags=re.DOTALL)
        assert re.findall(r"^\s*\+ .*", text, re.MULTILINE) == [], page


def test_fleet_how_to_examples_parse(tmp_path: Path) -> None:
    """Steps 1 to 3 combine into a valid fleet file; step 4 is a separate one."""
    first, rivals, sponsor, power, *_ = blocks("how-to/write-a-fleet-file.md", "toml")
    (tmp_path / "data").mkdir()
    # The rivals example is parsed separately: the page's budget does not cover its funds.
    for text in (first, first + sponsor, rivals, power + first.partition("\n\n")[2]):
        tables = tomllib.loads(text, parse_float=Decimal)
        fleet = parse_fleet(tables, tmp_path, source=Source("page", text))
        assert fleet.processes
