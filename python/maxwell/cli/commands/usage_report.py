"""`maxwell report`: shows daily usage per account."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import urlencode

import click

from maxwell.cli.daemon_connection import connect, json_option, node_option, print_json
from maxwell.cli.options.dates import parse_days
from maxwell.cli.options.output_flags import common_options
from maxwell.cli.ui.console import terminal_width
from maxwell.errors import ConfigError, NodeError

if TYPE_CHECKING:
    from datetime import date

    from maxwell.api.daily_usage import AccountDay


@click.command()
@click.option(
    "--since",
    default="30d",
    show_default=True,
    metavar="DAY",
    help="First day to include, such as 2026-11-02, 2026-11, monday or 7d.",
)
@click.option(
    "--until", default="today", metavar="DAY", help="Last day to include.  [default: today]"
)
@click.option("--csv", is_flag=True, help="Print as CSV, with exact values.")
@click.option(
    "--local",
    is_flag=True,
    help="In a cluster, show only this node, including the jobs that it ran for other nodes.",
)
@json_option
@node_option
@common_options
def command(*, since: str, until: str, csv: bool, local: bool, json: bool, node: str | None) -> int:
    """Show daily usage per account: energy, cost, results and model calls.

    In a cluster, covers all nodes and lists each job under the account or grant that paid for it.
    Dates are in UTC. If the node is stopped, reads its state database directly. For a single run,
    see `report.json` in the run directory or use `maxwell why`.

    \b
    Examples:
      maxwell report --since 2026-11 --until 2026-11 --csv > november.csv
    """  # noqa: D301 - click's no-rewrap marker needs a non-raw string
    if csv and json:
        raise click.UsageError("--csv and --json are mutually exclusive")
    first, last = parse_days(since, what="--since")[0], parse_days(until, what="--until")[1]
    if first > last:
        raise ConfigError(
            f"--since {first} is after --until {last}", code="MX1006", hint="swap the two dates"
        )
    days = _days(node, first, last, local=local)
    if json:
        print_json(days)
    elif csv:
        from maxwell.observe.daily_usage_report import csv_text

        sys.stdout.write(csv_text(days))
    elif days:
        from maxwell.observe.daily_usage_report import usage_lines

        sys.stdout.writelines(f"{line}\n" for line in usage_lines(days, terminal_width(sys.stdout)))
    else:
        sys.stderr.write(f"maxwell: no usage recorded from {first} to {last}\n")
    return 0


def _days(node: str | None, since: date, until: date, *, local: bool) -> list[AccountDay]:
    """Fetches usage from the daemon, or from its database if it is stopped."""
    from maxwell.api.daily_usage import AccountDay, read_daily_usage
    from maxwell.api.missing_nodes import MISSING_NODES_HEADER
    from maxwell.api.models import API
    from maxwell.api.state_dir import DATABASE_FILE
    from maxwell.client.requests import decoder_of

    query = urlencode({"since": since.isoformat(), "until": until.isoformat()})
    if local:
        query += "&local=1"
    with connect(node) as client:
        try:
            with client.opened("GET", f"{API}/usage?{query}") as response:
                if missing := response.getheader(MISSING_NODES_HEADER):
                    sys.stderr.write(
                        "maxwell: warning: the report omits the accounts of nodes that did not "
                        f"respond: {missing}\n"
                    )
                return decoder_of(list[AccountDay]).decode(response.read())
        except NodeError as error:
            database = Path(client.address.socket).parent / DATABASE_FILE
            if error.code != "MX2001" or not client.address.socket or not database.exists():
                raise
    return read_daily_usage(database, since, until)
