"""Describes how a job or batch has ended, and what it cost."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from maxwell.client import requests
from maxwell.config.account_names import join_account
from maxwell.errors import MaxwellError
from maxwell.units import format_cost, format_daily_cost
from maxwell.views.unconfirmed_format import unconfirmed_suffix

if TYPE_CHECKING:
    from maxwell.client.sync import SyncNode
    from maxwell.records.api.models import Process


def bill_lines(node: SyncNode, process: Process, verbose: int = 0) -> list[str]:
    """Returns the outcome and bill of an exited job or batch, without its warnings."""
    from maxwell.batch.views.advice import ending_hint, is_clean_pilot
    from maxwell.batch.views.explanation import step_lines
    from maxwell.batch.views.summary import explain_batch, short_bill
    from maxwell.views.status_text import shown_lines

    is_pilot_done = is_clean_pilot(process.batch) if process.batch else False
    if process.batch and (process.models or is_pilot_done) and not verbose:
        lines = short_bill(process) + step_lines(process.batch) + _daily_lines(node, process)
        return [*lines, *filter(None, [ending_hint(process)])]
    if process.batch:
        text = explain_batch(process, has_warnings=False)
    else:
        try:
            text = node.ask(requests.bill(process.name))
        except MaxwellError:  # The node has stopped or is unreachable.
            return short_bill(process)
    return shown_lines(text.splitlines(), verbose) + _daily_lines(node, process)


def _daily_lines(node: SyncNode, process: Process) -> list[str]:
    """Names the account's daily limit, for a job that called models without a limit of its own."""
    if process.models and process.spend_max_microusd is None:
        with suppress(MaxwellError):
            return [
                f"account {account.name!r} has spent {format_cost(account.spent_today_microusd)} "
                f"of {format_daily_cost(account.daily_spend_max_microusd)}"
                + unconfirmed_suffix(account.unconfirmed_today_microusd)
                for account in node.accounts()
                if process.account in (account.name, join_account(account.name, account.node or ""))
                and account.daily_spend_max_microusd is not None
            ]
    return []
