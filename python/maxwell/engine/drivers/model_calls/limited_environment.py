"""Finds what a command must not get because a dollar limit covers its model calls."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from maxwell.engine.drivers.process.launch_setup import launch_config

if TYPE_CHECKING:
    from collections.abc import Mapping

    from maxwell.config import AssignedJob
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.gateway.engine.bypass.withholding import Withholding
    from maxwell.market.ledger import Ledger


def is_payer_limited(ledger: Ledger, config: AssignedJob) -> bool:
    """Returns whether a job's grant or account has a dollar limit, on any node."""
    return config.has_home_limit if config.home_account else ledger.limits_dollars(config.account)


def withholding_of(
    entry: ProcessEntry, ledger: Ledger, environ: Mapping[str, str]
) -> Withholding | None:
    """Returns None if no dollar limit applies to a command or its judge.

    Raises:
        ConfigError: MX1050 if its calls would avoid the limit all the same.
    """
    job = entry.config
    if job.is_key or not (job.limits_cost or is_payer_limited(ledger, job)):
        return None
    from maxwell.gateway.engine.bypass.unlimitable_commands import check_limitable
    from maxwell.gateway.engine.bypass.withholding import Withholding

    if job.confine:
        return Withholding(environ, None, ())
    config = launch_config(entry)
    cwd = config.folder or Path()
    project = [str(job.judge_folder)] if job.judge_folder else []  # A task may run outside it.
    withholding = Withholding(environ, cwd, config.command, project)
    check_limitable(environ, config.command, withholding)
    return withholding
