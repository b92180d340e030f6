"""Finds and renders the generated sections of Markdown pages.

A section starts with a `<!-- generated: NAME ARGUMENT... -->` line and ends with
`<!-- end generated -->`. NAME is a key of `GENERATORS`.

An `include` section holds the table of a long experiment. The experiment writes a file, which
`update_pages` moves into the page. Without that file, the section stays as it is.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from docgen import DOCS, REPOSITORY
from docgen.benchmark_tables import render_benchmark
from docgen.cli_reference import error_codes, subcommands
from docgen.escalation_table import solved_within_budget
from docgen.headline_figures import headline_figures
from docgen.pick_table import pick_costs
from docgen.python_reference import python_api
from docgen.report_schema import report_schema

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping
    from pathlib import Path

_START: Final = "<!-- generated: "
_END: Final = "<!-- end generated -->"
_SECTION: Final = re.compile(rf"^{_START}(.*?)-->\n.*?^{_END}$", re.MULTILINE | re.DOTALL)


def include(path: str) -> list[str]:
    """Returns the lines of a file, given relative to the manual's directory."""
    return (DOCS / path).read_text(encoding="utf-8").splitlines()


def benchmark(name: str) -> Iterable[str]:
    """Returns a benchmark's table. That of `pick` has several figures in each row."""
    return pick_costs() if name == "pick" else render_benchmark(name)


GENERATORS: Final[Mapping[str, Callable[..., Iterable[str]]]] = {
    "bench": benchmark,
    "error-codes": error_codes,
    "headline-figures": headline_figures,
    "include": include,
    "python": python_api,
    "report-schema": report_schema,
    "solved-within-budget": solved_within_budget,
    "subcommands": subcommands,
}


def regenerate(text: str) -> str:
    """Returns a page's text with every generated section rendered again.

    Raises:
        ValueError: A section has no end marker. Rendering it would delete handwritten text.
    """
    if len(_SECTION.findall(text)) != len(re.findall(f"^{_START}", text, re.MULTILINE)):
        raise ValueError(f"a generated section is missing its {_END} line")
    return _SECTION.sub(_render, text)


def _render(section: re.Match[str]) -> str:
    name, *arguments = section[1].split()
    if name == "include" and not (DOCS / arguments[0]).exists():
        return section[0]
    content = "\n".join(line.rstrip() for line in GENERATORS[name](*arguments)).strip()
    return f"{_START}{section[1]}-->\n\n{content}\n\n{_END}"


def _pages() -> list[Path]:
    return sorted([REPOSITORY / "README.md", *DOCS.glob("*.md"), *DOCS.glob("*/*.md")])


def stale_pages() -> dict[Path, str]:
    """Returns the up-to-date text of each page whose generated sections have changed."""
    stale: dict[Path, str] = {}
    for page in _pages():
        committed = page.read_text(encoding="utf-8")
        if (current := regenerate(committed)) != committed:
            stale[page] = current
    return stale


def update_pages() -> list[Path]:
    """Rewrites and returns the stale pages, and deletes the files that pages have included."""
    stale = stale_pages()
    for page, text in stale.items():
        page.write_text(text, encoding="utf-8")
    for page in _pages():
        for path in re.findall(rf"{_START}include (\S+)", page.read_text(encoding="utf-8")):
            (DOCS / path).unlink(missing_ok=True)
    return list(stale)
