"""Parses the price that a job pays for models without a known price."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.units import parse_cost_microusd

if TYPE_CHECKING:
    from maxwell.config.table_reader import Table


def read_fallback_price(table: Table, key: str) -> tuple[int, int] | None:
    """Returns the micro-dollars per million input and output tokens; None after an error."""
    parts = table.text(key, default="").split(",")
    if len(parts) != 2:
        table.reject(
            key,
            "expected two prices, for a million input and a million output tokens",
            code="MX1004",
            hint='use a value such as "15USD,75USD"',
        )
        return None
    with table.collecting_at(key):
        input_price, output_price = (parse_cost_microusd(part.strip(), what=key) for part in parts)
        return input_price, output_price
    return None
