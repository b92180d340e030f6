"""Options that the experiments of `maxwell lab` share."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import click

from maxwell.errors import ConfigError


def _integers(_context: click.Context, option: click.Parameter, text: str) -> list[int]:
    """Parses a comma-separated list of integers, such as `0,1,3`."""
    words = [word.strip() for word in text.split(",") if word.strip()]
    if not words or not all(
        word.isascii() and word.isdigit() and len(word) <= 20 for word in words
    ):
        raise ConfigError(
            f"{option.opts[0]}: invalid list of integers {text[:80]!r}",
            code="MX1006",
            hint="separate the values with commas, such as 1,2,3",
        )
    return [int(word) for word in words]


list_option = partial(click.option, callback=_integers)
seeds_option = partial(
    list_option, "--seeds", metavar="S,S,…", help="Comma-separated random seeds."
)
out_option = partial(
    click.option, "--out", type=click.Path(path_type=Path, file_okay=False), metavar="DIR"
)
json_option = click.option("--json", is_flag=True, help="Print the results as JSON.")
