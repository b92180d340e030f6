"""Prepares a job's output for an export, so that it stays text wherever the file is shown."""

from __future__ import annotations

import re
from typing import Final

from maxwell.records.api.output_text import shortened
from maxwell.util.inert_json import HIGH_CONTROLS

CELL_LENGTH_MAX: Final = 1_000
"""Even if every character is escaped, a cell stays below a spreadsheet's limit of 32,767."""
_CONTROL_IN_CELL: Final = re.compile(rf"[\x00-\x08\x0b\x0c\x0e-\x1f{HIGH_CONTROLS}]|\r(?!\n)")


def spreadsheet_text(output: str) -> str:
    r"""Returns an output's two ends, without its last line break and with controls spelt out.

    >>> spreadsheet_text("a\x1b[2J\0\nb\n")
    'a\\x1b[2J\\x00\nb'
    """
    text = shortened(output, CELL_LENGTH_MAX)
    if text.endswith("\n"):
        text = text[:-1].removesuffix("\r")
    return _CONTROL_IN_CELL.sub(lambda match: match[0].encode("unicode_escape").decode(), text)
