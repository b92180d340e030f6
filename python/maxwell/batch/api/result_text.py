"""Formats a batch's result for a Python prompt and for a notebook."""

from __future__ import annotations

import html
from typing import TYPE_CHECKING

import msgspec

from maxwell.batch.comparison.text_format import SUMMARY_GROUPS_MAX, comparison_lines
from maxwell.batch.runs.advice import completed_advice
from maxwell.batch.views.advice import ending_hint
from maxwell.batch.views.explanation import progress_line
from maxwell.batch.views.summary import short_bill
from maxwell.records.comparison import Comparison
from maxwell.util.printable_text import escaped

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell.records.api.models import Process


class ShownComparison(Comparison, frozen=True, kw_only=True):
    """A comparison that prints as the table of `maxwell report --by`."""

    @classmethod
    def of(cls, comparison: Comparison) -> ShownComparison:
        return cls(**msgspec.structs.asdict(comparison))

    def __str__(self) -> str:
        return "\n".join(comparison_lines(self))

    def _repr_html_(self) -> str:
        return preformatted(str(self))


def result_text(path: Path, status: Process, comparison: Comparison | None) -> str:
    """Returns the outcome, score, bill and comparison, without control characters."""
    lines = short_bill(status) if status.outcome else [progress_line(status)]
    if status.outcome and (hint := ending_hint(status)):
        lines.append(hint)
    if comparison is not None:
        lines += comparison_lines(comparison, SUMMARY_GROUPS_MAX)
    lines = [completed_advice(line, (), ["--run", str(path)]) for line in lines]
    return "\n".join(map(escaped, [*lines, f"results are in {path}"]))


def preformatted(text: str) -> str:
    """Returns HTML in which markup stays text. The classes keep MathJax from reading formulas."""
    return f'<pre class="tex2jax_ignore mathjax_ignore">{html.escape(text)}</pre>'
