"""Renders the JSON Schema of `report.json` as Markdown tables."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

from docgen import DOCS

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping


def report_schema() -> Iterator[str]:
    """Yields a table of keys for each object in the report."""
    schema = json.loads((DOCS / "reference/report.schema.json").read_text(encoding="utf-8"))
    yield from _keys("Top level", schema)
    for key in ("energy_uj", "setup_uj", "credits", "model"):
        yield from _keys(f"`{key}`", schema["properties"][key])
    yield from _keys("Each item of `cells`", schema["$defs"]["cell"])
    yield from _keys("Each item of `processes`", schema["$defs"]["process"])
    yield from _keys("Each item of a process's `models`", schema["$defs"]["model_calls"])


def _keys(title: str, schema: Mapping[str, Any]) -> Iterator[str]:
    yield from (f"**{title}**", "", "| Key | Type | Meaning |", "|---|---|---|")
    for key, value in schema["properties"].items():
        yield f"| `{key}` | {_type(value)} | {value.get('description', '')} |"
    yield ""


def _type(value: Mapping[str, Any]) -> str:
    """Returns a readable name for a property's type."""
    if value.get("$ref", "").endswith("decimal"):
        return "decimal string"
    if "const" in value or "enum" in value:
        return "string"
    kind = value.get("type", "")
    return " or ".join(kind) if isinstance(kind, list) else kind
