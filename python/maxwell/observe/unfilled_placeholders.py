"""A placeholder without a value is refused at submission, so no batch has one to report."""

from __future__ import annotations


def unfilled_text(_batch: object) -> str:
    return ""
