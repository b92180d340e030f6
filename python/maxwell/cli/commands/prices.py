"""`maxwell prices`: shows and updates the published prices of models."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from maxwell.cli.daemon_connection import json_option, node_option
from maxwell.cli.options.output_flags import common_options
from maxwell.cli.price_targets import Outcome, ask_nodes
from maxwell.cli.ui.console import print_hint, print_json, print_warning, printable
from maxwell.errors import ConfigError, MaxwellError

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.gateway.shared.price_list.status import PriceChanges, PriceListStatus

_HERE: Final = "this user"
_NAMES_SHOWN: Final = 3


@click.group(subcommand_metavar="show|update|reset ...")
@common_options
def command() -> None:
    """Show or update the published prices of models.

    Each command applies to your own `maxwell run`, to the selected node if there is one, and to
    every node of its cluster. It exits with 1 if it missed any of them.
    """


@command.command()
@json_option
@node_option
@common_options
def show(*, json: bool, node: str | None) -> int:
    """Show which price list is in use, and its date."""
    from maxwell.gateway.shared.price_list.updates import current_status

    return _report([_here(current_status), *ask_nodes(node, "GET")], json=json)


@command.command()
@click.argument("source", metavar="[FILE|URL]", required=False)
@json_option
@node_option
@common_options
def update(*, source: str | None, json: bool, node: str | None) -> int:
    """Download the current price list, or take it from FILE or URL.

    The list is that of genai-prices. Running jobs use it from their next call, and calls in
    progress keep their prices. A damaged list is refused, and the old one stays in use.
    """
    from maxwell.gateway.shared.price_list.download import download, publisher_url
    from maxwell.gateway.shared.price_list.updates import check_published, store_list

    source = publisher_url() if source is None else source
    data = download(source) if source.startswith(("http://", "https://")) else _read(Path(source))
    is_fresh = source == publisher_url()
    checked = check_published(data, is_fresh=is_fresh)
    outcomes = [
        _here(lambda: store_list(checked)),
        *ask_nodes(node, "PUT", data, is_fresh=is_fresh),
    ]
    return _report(outcomes, json=json)


@command.command()
@json_option
@node_option
@common_options
def reset(*, json: bool, node: str | None) -> int:
    """Return to the price list inside the installed genai-prices."""
    from maxwell.gateway.shared.price_list.updates import remove_list

    return _report([_here(remove_list), *ask_nodes(node, "DELETE")], json=json)


def _read(path: Path) -> bytes:
    from maxwell.gateway.shared.price_list.storage import LIST_BYTES_MAX
    from maxwell.util.user_file_io import read_stream

    try:
        return read_stream(Path("/dev/stdin") if os.fspath(path) == "-" else path, LIST_BYTES_MAX)
    except OSError as error:
        raise ConfigError(
            f"failed to read the price list {path}: {error.strerror}", code="MX1002"
        ) from error


def _here(action: Callable[[], PriceListStatus]) -> Outcome:
    """Runs an action for this user. A failure must not keep it from the nodes."""
    try:
        return Outcome(_HERE, action())
    except MaxwellError as error:
        return Outcome(_HERE, error=error.message)


def _report(outcomes: list[Outcome], *, json: bool) -> int:
    if json:
        print_json(outcomes)
    for outcome in outcomes:
        if outcome.prices is None:
            print_warning(f"failed for {outcome.target}: {outcome.error}")
            continue
        if not json:
            sys.stdout.write(f"{printable(f'{outcome.target}: {_summary(outcome.prices)}')}\n")
        if outcome.prices.warning:
            print_warning(f"{outcome.target}: {outcome.prices.warning}")
    if len(outcomes) == 1 and not json:
        print_hint("you run no node; to reach that of another user or machine, pass --node")
    if all(outcome.prices for outcome in outcomes):
        return 0
    print_hint("the old prices stay in use there; remove the cause and repeat the command")
    return 1


def _summary(prices: PriceListStatus) -> str:
    parts = [prices.source, f"{prices.models:,} models"]
    if prices.changes is not None:
        parts += _changes(prices.changes)
    elif prices.path:
        parts.append(f"stored in {prices.path}")
    return "; ".join(parts)


def _changes(changes: PriceChanges) -> list[str]:
    parts: list[str] = []
    kinds = {"added": changes.added, "repriced": changes.changed, "removed": changes.removed}
    for kind, names in kinds.items():
        if names:
            shown = ", ".join(names[:_NAMES_SHOWN]) + ", …" * (len(names) > _NAMES_SHOWN)
            parts.append(f"{len(names):,} {kind} ({shown})")
    return parts
