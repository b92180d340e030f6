"""Explains why a daemon's job waits for credits, and what to change.

Jobs in the same situation get the same text, so that clients can group them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.engine.core.driver import CAPABILITIES, driver_name
from maxwell.units import format_energy

if TYPE_CHECKING:
    from maxwell.config import AssignedJob, ProcessConfig
    from maxwell.engine.core.economy import Economy


def start_wait(economy: Economy, config: ProcessConfig, credits: int) -> str:
    """Describes a job that starts once its account has `credits`."""
    text = f"waiting for credits until {_payer(economy, config)} has {format_energy(credits)}; "
    if not config.funding.has_working_balance:
        has_default_budget = not CAPABILITIES[driver_name(config)].deterministic
        change = "omit --funds" if has_default_budget else "use --energy-max without --funds"
        text += f"{change} to start with less, or "
    return text + _remedy(economy, config.account)


def refill_wait(economy: Economy, config: AssignedJob) -> str:
    """Describes a running job that its account cannot keep up with."""
    return (
        f"waiting for credits, because {_payer(economy, config)} spends more than its income; "
        + _remedy(economy, config.account)
    )


def _payer(economy: Economy, config: AssignedJob) -> str:
    if config.account in economy.payers:
        return "the grant"
    where = " of the node that runs the job and advances its funds" if config.home_account else ""
    return f"account {config.account!r}{where}"


def _remedy(economy: Economy, account: str) -> str:
    if account in economy.ledger.dollar_payers:
        return "its jobs divide one share of the node, so run fewer at a time"
    if account in economy.payers:
        return "ask for a larger grant"
    if account != economy.common_account:
        return f"add credits with `maxwell account fund {account} ENERGY`"
    if economy.has_default_cap:
        return "stop other jobs"
    option = "--power" if economy.has_power_cap else "--budget"
    return f"restart the node with a higher {option}, or without it"
