"""Rewords audit checks for display. The text in `maxwell audit --json` does not change."""

from __future__ import annotations

from typing import Final

_PHRASES: Final = {
    "the one that was given": "matches --key",
    "found in the folder": "read from the directory",
    "sums hold": "totals are valid",
    "heads, counts and sums agree": "matches the receipts",
    "sums agree": "totals match",
    "is the one that was signed": "matches its signature",
    "the run kept none": "the run has no event log",
    "jsonl agree": "jsonl match the receipts",
    "that follow each other": "consecutive",
    "older ones are gone": "older segments were deleted",
    " stand and ": " active and ",
    " have ended: none was overspent": " closed; none is overspent",
    "stated by the node": "reported by the node",
}
"""Replacements, applied in order."""


def check_text(name: str, detail: str) -> tuple[str, str]:
    """Returns the label and description of a passed check.

    >>> check_text("books", "sums agree; 5 credits minted are conserved")
    ('ledger', 'totals match; 5 credits minted are conserved')
    >>> check_text("grants", "1 stand and 0 have ended: none was overspent")
    ('grants', '1 active and 0 closed; none is overspent')
    """
    for stored, shown in _PHRASES.items():
        detail = detail.replace(stored, shown)
    return ("ledger" if name == "books" else name), detail
