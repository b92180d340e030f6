"""Renders models and proofs as HTML tables in notebooks."""

from __future__ import annotations

from html import escape


def html_table(rows: list[tuple[str, str]]) -> str:
    cells = "".join(
        f"<tr><th style='text-align:left'>{escape(key)}</th><td>{escape(value)}</td></tr>"
        for key, value in rows
    )
    return f"<table>{cells}</table>"
