"""Sphinx configuration for `make docs`. The pages themselves are plain Markdown."""

from __future__ import annotations

import re
import sys
from pathlib import Path

from sphinx.application import Sphinx

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "python"))

from maxwell.version import __version__

project = "Maxwell"
author = "The Maxwell authors"
copyright = "The Maxwell authors"
version = release = __version__

extensions = ["myst_parser"]
myst_enable_extensions = ["dollarmath"]
myst_heading_anchors = 4
exclude_patterns = ["_build", "images", "**/table.md"]

html_theme = "furo"
html_title = f"Maxwell {__version__}"
html_static_path = ["_static"]
html_css_files = ["manual.css"]
html_show_sphinx = False
html_copy_source = False
html_extra_path = [
    "reference/report.schema.json",
    "reference/scientist-vs-leech.schema.json",
    "reference/thinker-vs-miner.schema.json",
]


def add_sidebar(_app: Sphinx, name: str, source: list[str]) -> None:
    """Builds the sidebar from the lists of pages in index.md."""
    if name != "index":
        return
    for section in source[0].split("\n## ")[1:]:
        caption = section.partition("\n")[0]
        if pages := "\n".join(re.findall(r"^- \[.*?\]\((.*?)\.md\)", section, re.MULTILINE)):
            source[0] += f"\n```{{toctree}}\n:hidden:\n:caption: {caption}\n\n{pages}\n```\n"


def setup(app: Sphinx) -> None:
    app.connect("source-read", add_sidebar)
