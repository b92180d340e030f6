"""Tests options that accept a bare number or a quantity with a unit."""

from __future__ import annotations

import click
import pytest

from maxwell.cli.options.quantities import JOULES, SECONDS, WATTS, Quantity


@pytest.mark.parametrize(
    ("kind", "text", "expected"),
    [
        (SECONDS, "5", 5.0),
        (SECONDS, "0.5", 0.5),
        (SECONDS, "5m", 300.0),
        (SECONDS, "1h30m", 5_400.0),
        (WATTS, "160", 160.0),
        (WATTS, "0.16 kW", 160.0),
        (JOULES, "3 Wh", 10_800.0),
    ],
)
def test_quantities(kind: Quantity, text: str, expected: float) -> None:
    assert kind.convert(text, None, None) == expected


@pytest.mark.parametrize("text", ["1,5", "5 W", "", "nan", "inf", "five"])
def test_invalid_quantity_is_rejected(text: str) -> None:
    with pytest.raises(click.BadParameter) as caught:
        SECONDS.convert(text, None, None)
    assert text in caught.value.message
