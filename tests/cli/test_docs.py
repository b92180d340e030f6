"""Checks the manual's links, Markdown rendering and fleet file examples."""

from __future__ import annotations

import re
import tomllib
from decimal import Decimal
from pathlib import Path

import pytest

from docgen.sections import regenerate, stale_pages, update_pages
from maxwell.cli.commands.docs import pages
from maxwell.config import parse_fleet
from maxwell.config.table_reader import Source
from support.cli.shell import blocks
from support.guests import REPOSITORY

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


def test_link_anchors_name_existing_headings() -> None:
    for page in PAGES:
        for target, anchor in re.findall(r"\]\(([\w./-]*)#([^)]+)\)", page.read_text("utf-8")):
            text = (page.parent / target if target else page).read_text("utf-8")
            headings = re.findall(r"^#+ (.*)", text, re.MULTILINE)
            anchors = {re.sub(r"[^\w -]", "", one.lower()).replace(" ", "-") for one in headings}
            assert anchor in anchors, (page, target)


def test_pages_use_no_sphinx_directives() -> None:
    assert [page for page in PAGES if re.search(r"(```|:::)\{", page.read_text("utf-8"))] == []


def test_index_lists_every_page() -> None:
    on_disk = {*DOCS.glob("*.md"), *DOCS.glob("*/*.md")} - {DOCS / "index.md"}
    assert set(pages(DOCS).values()) == on_disk


def test_generated_sections_are_current() -> None:
    assert list(stale_pages()) == [], "run `make docs-generate`"


def test_regeneration_replaces_only_generated_text() -> None:
    text = regenerate("before\n<!-- generated: error-codes -->\nOLD\n<!-- end generated -->\nafter")
    assert text.startswith("before\n<!-- generated: error-codes -->\n\n| Code |")
    assert text.endswith("|\n\n<!-- end generated -->\nafter")
    assert "OLD" not in text
    with pytest.raises(ValueError, match="missing"):
        regenerate(f"<!-- generated: error-codes -->\nhandwritten\n{text}")


def test_included_table_moves_into_its_page(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("docgen.sections.REPOSITORY", tmp_path)
    monkeypatch.setattr("docgen.sections.DOCS", tmp_path / "docs")
    page, table = tmp_path / "README.md", tmp_path / "docs/a/b/table.md"
    page.write_text("<!-- generated: include a/b/table.md -->\nOLD\n<!-- end generated -->")
    assert update_pages() == []
    table.parent.mkdir(parents=True)
    table.write_text("NEW")
    assert update_pages() == [page]
    assert "NEW" in page.read_text()
    assert not table.exists()


def test_no_formula_is_broken_into_a_list() -> None:
    """A wrapped line that begins with a plus sign is a list item to Markdown."""
    for page in PAGES:
        text = re.sub(r"```.*?```", "", page.read_text(encoding="utf-8"), flags=re.DOTALL)
        assert re.findall(r"^\s*\+ .*", text, re.MULTILINE) == [], page


def test_fleet_how_to_examples_parse(tmp_path: Path) -> None:
    first, power, *_ = blocks("guides/fleets.md", "toml")
    sponsor, *_ = blocks("guides/rewards.md", "toml")
    (tmp_path / "data").mkdir()
    for text in (
        first,
        first + 'rewards = ["primes"]\n' + sponsor,
        power + first.partition("\n\n")[2],
    ):
        tables = tomllib.loads(text, parse_float=Decimal)
        fleet = parse_fleet(tables, tmp_path, source=Source("page", text))
        assert fleet.processes
