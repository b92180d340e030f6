"""Finds what a command must not get because a dollar limit covers its model calls."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING

from maxwell.engine.drivers.process.launch_setup import launch_config
from maxwell.records.function_command import function_of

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
    from maxwell.runtimes.command.named_code import named_code

    if job.confine:
        return Withholding(environ, None, ())
    config = launch_config(entry)
    cwd = config.folder or Path()
    project = [str(job.judge_folder)] if job.judge_folder else []  # A task may run outside it.
    function = function_of(job.command if entry.job.judged_exit is None else job.judge)
    code = (
        map(Path, function.sources().files)
        if function
        else named_code(config.command, cwd, environ)
    )
    project += _env_directories(tuple(code), cwd)
    withholding = Withholding(environ, cwd, config.command, project)
    check_limitable(environ, config.command, withholding)
    return withholding


def _env_directories(code: tuple[Path, ...], cwd: Path) -> list[str]:
    """Returns the directories above a command's code that have a `.env` file, apart from `cwd`'s.

    A loader searches upwards from the module that calls it, which the command need not name.
    """
    from maxwell.gateway.engine.bypass.bypass_detection import COMMON_ENV_FILES
    from maxwell.runtimes.command.own_files.file_sets import with_parents

    return sorted(
        str(directory)
        for directory in with_parents(code).difference(code, (cwd, *cwd.parents))
        if any(os.access(f"{directory}/{name}", os.F_OK) for name in COMMON_ENV_FILES)
    )
