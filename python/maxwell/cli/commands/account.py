"""`maxwell account`: manages the accounts that fund a node's processes."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

import click

from maxwell.cli.cluster_status import printing_unreached, warn_if_incomplete, warn_of_unreached
from maxwell.cli.daemon_connection import connect, json_option, node_option
from maxwell.cli.options.output_flags import common_options
from maxwell.cli.ui.console import print_json, print_lines, print_warning, terminal_width

if TYPE_CHECKING:
    from maxwell.records.api.models import Account


@click.group(subcommand_metavar="new|ls|fund|limit|close|supply ...")
@common_options
def command() -> None:
    """Manage the accounts that pay for a node's jobs.

    The `default` account receives all income that is not assigned to another account, and pays for
    processes that do not specify an account. In a cluster, NAME@NODE selects the account on a node.
    """


@command.command()
@click.argument("name")
@click.option(
    "--share",
    default="0%",
    metavar="SHARE",
    help="Share of the node's income that the account receives, such as 20%.",
)
@click.option(
    "--funds",
    default="0J",
    metavar="ENERGY",
    help="Initial balance, transferred from the `default` account.",
)
@click.option(
    "--spend-max",
    metavar="COST/day",
    help="Daily limit on the cost of the account's model calls, such as 5USD/day.",
)
@json_option
@node_option
@common_options
def new(
    *, name: str, share: str, funds: str, spend_max: str | None, json: bool, node: str | None
) -> int:
    """Open an account.

    With only --spend-max, the `default` account pays for a fair share of CPU time and memory.
    """
    from maxwell.records.limit_pairs import mismatch_warnings

    with connect(node) as client:
        opened = client.open_account(name, share=share, funds=funds, spend_max=spend_max)
        limits = opened.balance_credits, opened.daily_spend_max_microusd
        for warning in mismatch_warnings("--funds", *limits):
            # Accounts pay for the energy of model calls only on a node without income.
            if not any(one.share_ppm for one in client.accounts() if one.node == opened.node):
                print_warning(warning)
    _show([opened], json=json)
    return 0


@command.command()
@json_option
@node_option
@common_options
def ls(*, json: bool, node: str | None) -> int:
    """List the accounts, with the cost of today's model calls."""
    with connect(node) as client:
        accounts = client.accounts()
        warn_if_incomplete(client)
    if json:
        print_json(accounts)
    else:
        _show(accounts, json=False)
    return 0


@command.command()
@click.argument("name")
@click.argument("energy")
@json_option
@node_option
@common_options
def fund(*, name: str, energy: str, json: bool, node: str | None) -> int:
    """Transfer energy from the `default` account to another account.

    An account that had only a dollar limit is limited to this energy from then on.
    """
    with connect(node) as client:
        _show([client.fund_account(name, energy)], json=json)
    return 0


@command.command()
@click.argument("name")
@click.argument("spend_max", metavar="COST/day|none")
@json_option
@node_option
@common_options
def limit(*, name: str, spend_max: str, json: bool, node: str | None) -> int:
    """Set an account's daily dollar limit, such as 5USD/day or `none`.

    All jobs of the account and of its grants share the limit, which resets at 00:00 UTC.
    """
    with connect(node) as client, printing_unreached(json=json):
        limited = client.limit_account(name, None if spend_max == "none" else spend_max)
    warn_of_unreached(limited)
    _show([limited], json=json)
    return 0


@command.command()
@click.argument("names", nargs=-1, required=True, metavar="NAME...")
@json_option
@node_option
@common_options
def close(*, names: tuple[str, ...], json: bool, node: str | None) -> int:
    """Close accounts that have no running processes.

    Their balances return to the `default` account.
    """
    with connect(node) as client:
        for name in names:
            _show([client.close_account(name)], json=json)
    return 0


@command.command("supply")
@json_option
@node_option
@common_options
def show_supply(*, json: bool, node: str | None) -> int:
    """Compare the credits a node issued with its power cap.

    Totals include earlier runs of the daemon. One credit pays for one microjoule. Credits issued
    outside the cap, such as initial funds or a budget, are listed separately.
    """
    with connect(node) as client:
        supply = client.supply()
    if json:
        print_json(supply)
        return 0
    from maxwell.views.credit_supply_format import supply_lines

    print_lines(supply_lines(supply))
    return 0


def _show(accounts: list[Account], *, json: bool) -> None:
    if json:
        print_json(accounts[0])
        return
    from maxwell.views.process_list_format import account_lines

    print_lines(account_lines(accounts, terminal_width(sys.stdout)))
