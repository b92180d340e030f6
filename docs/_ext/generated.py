"""Directives that write reference pages from the code, so that they cannot differ from it.

`maxwell.cli.manual_sections` writes the text, for `maxwell docs` too.
"""

from __future__ import annotations

from docutils import nodes
from docutils.statemachine import StringList
from sphinx.application import Sphinx
from sphinx.util.docutils import SphinxDirective

from maxwell.cli.benchmark_tables import RESULTS_FILE
from maxwell.cli.manual_sections import GENERATED, SCHEMA


class Generated(SphinxDirective):
    """A directive whose content is Markdown that the code writes."""

    has_content = False
    optional_arguments = 1

    def run(self) -> list[nodes.Node]:
        """Parses the text in place of the directive."""
        if self.name == "maxwell-schema":
            self.env.note_dependency(str(SCHEMA.resolve()))
        if self.name == "maxwell-bench":
            self.env.note_dependency(str(RESULTS_FILE.resolve()))
        parent = nodes.section()
        parent.document = self.state.document
        text = list(GENERATED[self.name](*self.arguments))
        self.state.nested_parse(StringList(text, source=self.name), 0, parent)
        return parent.children


def show_examples(
    app: Sphinx, what: str, name: str, item: object, options: object, lines: list[str]
) -> None:
    """Renders indented docstring lines as a code block instead of a block quote."""
    del app, what, name, item, options
    marked: list[str] = []
    text = ""  # the last non-empty line
    for line in lines:
        example = line[:1].isspace() and not text[:1].isspace() and not text.endswith("::")
        if line and example and marked and not marked[-1]:
            marked += [".. code-block:: python", ""]
        marked.append(line)
        text = line or text
    lines[:] = marked


def setup(app: Sphinx) -> dict[str, bool]:
    """Registers the directives."""
    for name in GENERATED:
        app.add_directive(name, Generated)
    app.connect(
        "autodoc-process-docstring", show_examples, priority=400
    )  # before sections are read
    return {"parallel_read_safe": True, "parallel_write_safe": True}
